"""Checks the commands that make a subscription skip messages or get them again: seeks, skips and redeliveries.

Rules for seeks:
1. While a seek runs, the subscription delivers nothing. It may skip the messages below the target, and get those from
   the target on again. When the seek ends, it must have done both.
2. A delivery from before the seek is *overtaken*. Its messages from the target on wait again when it ends, even with
   an ack. The others are skipped unless they are acknowledged. No failure counts.
3. A message that comes again counts once more as stored, so its earlier end stays in the balance. A dead letter and
   a message that the subscription never had only move to `waiting`.
4. What a subscription with a filter gets or loses by that filter is checked later (`Verdicts`).

Rules for skips and redeliveries of chosen messages:
1. A skip makes each of its waiting messages a dead letter. A redelivery makes each wait that is dead, or that a log
   retains for the subscription.
2. A message in flight is marked instead, and the same happens to it when its delivery ends, even with an ack.
3. A repeated request permits nothing.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftq.base.batch import Batch, decode_headers
from raftq.base.endings import FILTERED, FOREIGN, SETTLED_BEFORE, SKIPPED, SOUGHT_PAST
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.broker.queue.commands import lease_commands
from raftq.broker.queue.commands.offset_commands import Matches
from raftq.broker.queue.effects import AGAIN, MessageChange
from raftq.broker.queue.replies import ChosenOutcomes
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import ProtocolError, RaftqError
from raftq.past.accounting.books import Account, Broker, PartitionBooks, Seeking, StoredFilter
from raftq.past.accounting.checked_command import BALANCE, Duty, Step, Violation
from raftq.past.accounting.queue_rules import ValuesByHeader, wants

WANTED: Final = "wanted"
UNWANTED: Final = "unwanted"
"""Not repeated by a seek, which is right for a filtered message and for a foreign one."""
_IF_WRONG: Final = {
    WANTED: "were taken from the stored ones, but do not match the filter",
    UNWANTED: "are retained and match the filter, but the seek did not repeat them",
    FILTERED: "were passed over among the stored ones, but match the filter",
    FOREIGN: "were passed over among the stored ones, but have not returned to another subscription",
}

REDRIVE: Final = ""
"""The reason of the change that a redrive reports."""
_KNOWN_REQUESTS: Final = 128
"""The state machine remembers at least so many."""


@dataclass(slots=True, eq=False)
class Verdicts:
    """What has become of the stored messages of one partition for one start or seek of a subscription.

    The books have no headers of such messages, and their batches may be in an earlier interval of the log. So the
    books only record the state machine's verdicts, and a second pass compares them with the stored batches.
    """

    queue: int
    partition: int
    arrival: int
    """Tells the partition's batches from those of its earlier times in the group."""
    subscription: str
    filter: ValuesByHeader
    offsets: dict[str, RangeSet] = field(default_factory=dict)
    """By `WANTED`, `UNWANTED`, "filtered" or "foreign"."""

    def add(self, verdict: str, start: int, stop: int) -> None:
        self.offsets.setdefault(verdict, RangeSet()).include(start, stop)

    @property
    def messages(self) -> int:
        return sum(each.count() for each in self.offsets.values())

    def plain(self) -> list[Any]:
        offsets = {verdict: list(each) for verdict, each in self.offsets.items()}
        return [self.queue, self.partition, self.arrival, self.subscription, self.filter, offsets]

    @classmethod
    def from_plain(cls, values: list[Any]) -> "Verdicts":
        *head, offsets = values
        verdicts = cls(*head)
        verdicts.offsets = {verdict: union(ranges) for verdict, ranges in offsets.items()}
        return verdicts

    def concerns(self, start: int, stop: int) -> int:
        """How many messages in the range have a verdict."""
        return sum(each.count_between(start, stop) for each in self.offsets.values())

    def violations(self, base: int, batch: Batch) -> Iterator[Violation]:
        """Compare the verdicts with the stored batch at offset `base`."""
        try:
            encoded = batch.encoded_headers()
        except ProtocolError:
            encoded = [b""] * batch.header.count
        for verdict, offsets in self.offsets.items():
            own = _members(offsets.covered(base, base + len(encoded)))
            wrong = [offset for offset in own if not self._is_right(verdict, encoded[offset - base])]
            for start, stop in union((offset, offset + 1) for offset in wrong):
                text = f"{stop - start} messages {_IF_WRONG[verdict]}"
                yield Violation(BALANCE, self.queue, self.partition, self.subscription, start, text)

    def _is_right(self, verdict: str, encoded: bytes) -> bool:
        try:
            headers = decode_headers(encoded)
        except ProtocolError:
            headers = {}
        marker = headers.get(RETURNED_HEADER)
        is_foreign = isinstance(marker, str) and " ".join(marker.split(" ")[1:-1]) != self.subscription
        if verdict == FOREIGN or (verdict == UNWANTED and is_foreign):
            return is_foreign
        return wants(self.filter, headers) == (verdict == WANTED)


def _members(ranges: Iterable[tuple[int, int]]) -> Iterator[int]:
    return (offset for start, stop in ranges for offset in range(start, stop))


def enter_seek(step: Step, books: PartitionBooks, broker: Broker) -> None:
    command = step.command
    account = books.accounts.get(command.subscription)
    if account is None or isinstance(step.reply, RaftqError):
        return
    if account.seek is not None and account.seek.revision >= command.revision:
        return
    target = min(command.target, books.next_offset)
    lower_start(step, books, account, broker, lowest=target)
    account.marks = {offset: mark for offset, mark in account.marks.items() if mark == SKIPPED and offset < target}
    overtaken = set(account.flights)
    account.seek = Seeking(command.revision, target, overtaken)
    account.seek.begin(account.waiting, 0, books.next_offset)
    if account.filter:
        account.stored_filter = StoredFilter(step.index, account.filter)


def drop_unwanted(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Permit a seek to discard what the present filter does not match (rule 4)."""
    seek = account.seek
    if seek is None or not account.filter or change.start < seek.target:
        return
    step.permitted.setdefault((account, FILTERED), RangeSet()).include(change.start, change.stop)
    step.verdicts.append((books, account, FILTERED, change.start, change.stop))


def lower_start(step: Step, books: PartitionBooks, account: Account, broker: Broker, *, lowest: int) -> None:
    """Follow a subscription that may now begin as early as `lowest`. Only the state knows what is still stored."""
    start = broker.start_of(books.key, account.name)
    if start is None or start == account.start:
        return
    if not lowest <= start < account.start:
        text = f"entry {step.index}: it was to start at {lowest} at the earliest, but starts here"
        step.violations.append(Violation(BALANCE, *books.key, account.name, start, text))
    account.ended[SETTLED_BEFORE] += books.jumps.messages_between(start, account.start)
    account.start = start


def reopen(step: Step, books: PartitionBooks, account: Account, change: MessageChange, broker: Broker) -> None:
    """Enter finished messages that wait again. `step.permitted` has those that need no running seek."""
    bounds = (change.start, change.stop)
    seek = account.seek
    allowed = union(step.permitted.get((account, AGAIN), RangeSet()).covered(*bounds))
    if seek is not None and seek.is_running:
        allowed.include(max(change.start, seek.target), change.stop)
    for part in allowed.missing(*bounds):
        step.report(BALANCE, books, account, *part, "were given to it again, but no command asks for that")
    for part in account.waiting.covered(*bounds):
        step.report(BALANCE, books, account, *part, "were given to it again, but had not ended")
    for start, stop in list(account.waiting.missing(*bounds)):
        # The books have forgotten a message that only a log has kept.
        broker.add_facts(books, union(books.not_live(start, stop)))
        account.redriven.take(start, stop)
        ended = stop - start
        for low, high, _ in account.dead.take(start, stop):
            ended -= high - low
            account.redriven.include(low, min(high, books.floor))
        account.ended[SETTLED_BEFORE if change.reason == SETTLED_BEFORE else AGAIN] -= ended
        books.enqueue(account, start, stop)


def skippable(step: Step, account: Account) -> list[tuple[int, int]]:
    """The messages that may be discarded as sought past."""
    seek = account.seek
    if seek is not None and seek.is_running:
        return [(0, seek.target)]
    return list(step.permitted.get((account, SOUGHT_PAST), ()))


def expect_again(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> None:
    """Note what an ack must not settle (rule 2). Call it before the ack is entered."""
    seek = account.seek
    if seek is None or change.delivery not in seek.overtaken or change.stop <= seek.target:
        return
    expect_unsettled(step, books, account, max(change.start, seek.target), change.stop)


def expect_unsettled(step: Step, books: PartitionBooks, account: Account, start: int, stop: int) -> None:
    """Note acknowledged messages that must wait again, unless they have expired or were removed meanwhile."""
    step.permitted.setdefault((account, AGAIN), RangeSet()).include(start, stop)
    owed = union([(max(start, books.trimmed), stop)])
    for low, high, expiry in books.facts.expiries.within(start, stop):
        if expiry <= step.now:
            owed.take(low, high)
    for part in books.facts.removed.covered(start, stop):
        owed.take(*part)
    (step.coming_if_wanted if account.filter else step.coming_again).append((books, account, owed))


def check_coming_again(step: Step) -> None:
    for books, account, owed in step.coming_again:
        for part in (part for each in owed for part in account.waiting.missing(*each)):
            step.report(BALANCE, books, account, *part, "were to come again, but do not wait")
    for books, account, owed in step.coming_if_wanted:
        for part in (part for each in owed for part in account.waiting.missing(*each)):
            step.verdicts.append((books, account, UNWANTED, *part))


def end_overtaken(step: Step, books: PartitionBooks, account: Account, start: int, stop: int) -> None:
    """Enter messages that return from an overtaken delivery (rule 2)."""
    assert account.seek is not None, "a seek has overtaken the delivery"
    for key, offset in books.keyed(start, stop):
        account.by_key.enqueue(key, offset)
    account.renew(start, stop)
    skipped = (start, min(stop, account.seek.target))
    if start < account.seek.target:
        step.permitted.setdefault((account, SOUGHT_PAST), RangeSet()).include(*skipped)
        step.duties.append(Duty(BALANCE, books, account, [skipped], "were sought past, but wait again"))


def follow_seek(step: Step, books: PartitionBooks, account: Account, broker: Broker) -> bool:
    """Check a seek that has just ended (rule 1). Returns whether one goes on."""
    seek = account.seek
    if seek is None or not seek.is_running:
        return False
    if broker.is_joining(books.key, account.name):
        return True
    seek.is_running = False
    held = union(run[:2] for run in account.held)
    for waiting in (part for each in seek.to_skip for part in account.waiting.covered(*each)):
        for part in held.missing(*waiting):
            step.report(BALANCE, books, account, *part, "were sought past, but still wait")
    unwanted = union(broker.unwanted(books.key, account.name))
    for retained in (part for each in seek.to_repeat for part in broker.retained(books.key, *each)):
        for part in unwanted.missing(*retained):
            if account.filter:
                step.verdicts.append((books, account, UNWANTED, *part))
            else:
                step.report(BALANCE, books, account, *part, "are retained, but the seek did not repeat them")
    start, stop = seek.visited
    for waiting in account.waiting.covered(min(max(start, books.floor), stop), stop) if account.filter else ():
        for part in (part for each in held.missing(*waiting) for part in account.redriven.missing(*each)):
            step.verdicts.append((books, account, WANTED, *part))
    for part in held.missing(seek.target, books.next_offset):
        account.renew(*part)
    return False


def _account_for_new_request(step: Step, books: PartitionBooks) -> Account | None:
    """The subscription that the command names, unless it was refused or is a repeat (rule 3)."""
    command = step.command
    account = books.accounts.get(command.subscription)
    if account is None or not isinstance(step.reply, ChosenOutcomes):
        return None
    # Only the state machine knows the requests from before the books were opened.
    if step.reply.is_repeat or command.request in account.requests:
        return None
    account.requests = (*account.requests, command.request)[-_KNOWN_REQUESTS:]
    return account


def _permit(step: Step, account: Account, reason: str, offset: int) -> None:
    step.permitted.setdefault((account, reason), RangeSet()).include(offset, offset + 1)


def _expect_dead(step: Step, books: PartitionBooks, account: Account, offset: int) -> None:
    _permit(step, account, SKIPPED, offset)
    if not books.facts.removed.overlaps(offset, offset + 1):  # The message of a deleted key is discarded.
        step.skipped.append((books, account, offset))


def enter_skip(step: Step, books: PartitionBooks, _: Broker) -> None:
    if (account := _account_for_new_request(step, books)) is None:
        return
    for offset in step.command.offsets:
        if account.held.within(offset, offset + 1):
            account.marks[offset] = SKIPPED
        elif account.waiting.overlaps(offset, offset + 1):
            _expect_dead(step, books, account, offset)


def enter_redelivery(step: Step, books: PartitionBooks, broker: Broker) -> None:
    if (account := _account_for_new_request(step, books)) is None:
        return
    command = step.command
    lower_start(step, books, account, broker, lowest=min(command.offsets, default=0))
    owed = RangeSet()
    for offset, outcome in zip(command.offsets, step.reply.outcomes, strict=True):
        bounds = (offset, offset + 1)
        if account.held.within(*bounds):
            if outcome == "after_delivery":
                account.marks[offset] = AGAIN
        elif account.dead.within(*bounds):
            _permit(step, account, REDRIVE, offset)
            if not (account.forwarding.overlaps(*bounds) or books.facts.removed.overlaps(*bounds)):
                owed.include(*bounds)
        elif _is_wanted(command.matches, offset) and _is_retained_for(books, account, offset, broker):
            _permit(step, account, AGAIN, offset)
            owed.include(*bounds)
    step.coming_again.append((books, account, owed))


def _is_wanted(matches: Matches, offset: int) -> bool:
    return offset < matches.end and offset not in matches.unwanted


def _is_retained_for(books: PartitionBooks, account: Account, offset: int, broker: Broker) -> bool:
    bounds = (offset, offset + 1)
    if offset >= books.next_offset or any(broker.lost(books.key, *bounds)):
        return False
    is_foreign = union(broker.unwanted(books.key, account.name)).overlaps(*bounds)
    return not is_foreign and any(broker.retained(books.key, *bounds))


def _take_marks(account: Account, start: int, stop: int) -> dict[int, str]:
    offsets = [offset for offset in account.marks if start <= offset < stop]
    return {offset: account.marks.pop(offset) for offset in offsets}


def acknowledge_chosen(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> bool:
    """Note what must follow an ack of marked messages (rule 2); return whether it has any."""
    marks = _take_marks(account, change.start, change.stop)
    for offset, mark in marks.items():
        if mark == SKIPPED:
            step.acked_skips[account, offset] = account.delivery_counts.pieces(offset, offset + 1, 0)[0][2]
            _permit(step, account, AGAIN, offset)  # The state machine first takes the ack back.
            _expect_dead(step, books, account, offset)
        else:
            expect_unsettled(step, books, account, offset, offset + 1)
    return bool(marks)


def end_chosen_attempt(step: Step, books: PartitionBooks, account: Account, change: MessageChange) -> bool:
    """Enter marked messages that return from a delivery (rule 2); return whether the change has any."""
    marks = _take_marks(account, change.start, change.stop)
    for offset, mark in marks.items():
        bounds = (offset, offset + 1)
        for key, _ in books.keyed(*bounds):
            account.by_key.enqueue(key, offset)
        if mark == AGAIN:
            account.renew(*bounds)
        elif not step.leases(change, lease_commands.PURGE).overlaps(*bounds):
            _expect_dead(step, books, account, offset)
    return bool(marks)


def check_skipped(step: Step) -> None:
    for books, account, offset in step.skipped:
        if not account.dead.within(offset, offset + 1):
            step.report(BALANCE, books, account, offset, offset + 1, "were skipped, but are no dead letters")
