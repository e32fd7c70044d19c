"""Follows one Raft group's log, and checks what the state machine does with each command against the books.

For each command, the bookkeeper

1. enters what the command itself settles, such as a new batch or new options;
2. checks each change that the state machine reports, and enters it; and
3. checks that what had to follow has followed, such as the discard of a message that the filter does not want.

In the middle of a log, and when a partition arrives from another group, the books are opened from the state.
That trusts nothing new. The books before them were reconciled with the same state, which the audits `machine`
and `moves` show to be the same.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Literal

from raftq.base import endings, levels
from raftq.base.batch import DEDUP, HEADERS, PUBLISH, Batch, Buffer, column, decode_headers, read_header, read_stamp
from raftq.base.endings import FILTERED, FOREIGN, LATE, REPEATED
from raftq.base.ids import GENERATION_OFFSETS
from raftq.broker.queue.commands import layout, lease_commands, move_commands
from raftq.broker.queue.commands.core import Configure
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.recovery_commands import RestartPartition
from raftq.broker.queue.effects import WAITING, MessageChange
from raftq.broker.queue.replies import Committed, PartlySettled, Published, Settled
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import ProtocolError, RaftqError
from raftq.log.log_replay import AppliedCommand
from raftq.past.accounting import admin_commands, delivery_checks, ending_checks, reconcile, seek_checks
from raftq.past.accounting.books import (
    EXPIRED_ALREADY,
    UNEXPLAINED,
    Account,
    Broker,
    GroupBooks,
    PartitionBooks,
    Sessions,
    sized_runs,
    sizes_in,
    uses_keys,
    uses_sizes,
)
from raftq.past.accounting.checked_command import BALANCE, DELIVERIES, RULES, SETTLED, CaughtUp, Duty, Step, Violation
from raftq.past.accounting.queue_rules import NEVER, NO_KEY, StoredBatch, addressees, wants
from raftq.past.accounting.seek_checks import WANTED, Verdicts
from raftq.past.accounting.stretches import History, Stretch

_IF_THEY_WAIT = {
    REPEATED: "are duplicates by their dedup id, but were not discarded",
    FILTERED: "do not match the filter, but were not discarded",
    FOREIGN: "have returned to another subscription, but were not discarded",
    LATE: "missed the reorder window, but did not become dead letters",
}

_MOVED_AWAY: Final = "moved"
"""The reason of the messages that were unfinished when their partition left for another cluster."""
_CHECKS: Final[dict[str, Callable[[Step, PartitionBooks, Account, MessageChange], None]]] = {
    "acked": ending_checks.acknowledge,
    "dead": ending_checks.end,
    "discarded": ending_checks.end,
    "redriven": ending_checks.redrive,
    **dict.fromkeys(delivery_checks.ATTEMPT_ENDS, delivery_checks.end_attempt),
}
_LEAVES_DELIVERY: Final = frozenset(("acked", *delivery_checks.ATTEMPT_ENDS))
_WITHOUT_FIELDS: Final = frozenset((PUBLISH, layout.TICK))
"""The frequent commands whose checks need no decoding."""


def publish(step: Step, books: PartitionBooks, batch: StoredBatch, level: int, *, has_markers: bool) -> None:
    """Enters a stored batch into the books, and works out which of its messages must end at once.

    Deduplication comes first, then filters and markers, then lateness and expiry. A batch's keys and headers are read
    only if a rule needs them.
    """
    config = books.config
    base = books.next_offset
    end = books.next_offset = base + batch.header.count
    _add_facts(books, batch, base, level)
    for account in books.accounts.values():
        books.enqueue(account, base, end)
    late = batch.late(config)
    repeated: Mapping[int, int] = {}
    if batch.header.flags & DEDUP:
        repeated = books.dedup.publish(batch, base, window=config.dedup_window_us, level=level)
    has_filters = any(account.filter for account in books.accounts.values())
    by_headers = _positions_by_headers(batch) if has_filters else {}
    groups = [(_decoded_headers(encoded), positions) for encoded, positions in by_headers.items()]
    returned = addressees(Batch(batch.body, batch.header), books.accounts) if has_markers else {}
    for name, account in books.accounts.items():
        if foreign := [position for position, addressee in returned.items() if addressee != name]:
            _must_end(step, books, account, FOREIGN, _offsets(base, foreign))
        if repeated:
            _must_end(step, books, account, REPEATED, _offsets(base, repeated))
        if late and levels.OVERTAKEN_ONLY.at(level):  # The books do not follow the order of deliveries.
            step.permitted[account, LATE] = _offsets(base, late)
        elif late:
            _must_end(step, books, account, LATE, _offsets(base, late))
        if account.filter:
            unwanted = [
                position
                for headers, positions in groups
                if not wants(account.filter, headers)
                for position in positions
            ]
            if unwanted:
                _must_end(step, books, account, FILTERED, _offsets(base, unwanted))


def _add_facts(books: PartitionBooks, batch: StoredBatch, base: int, level: int) -> None:
    config = books.config
    facts = books.facts
    for start, stop, due in batch.dues(config):
        if due > batch.now:
            facts.dues.put(base + start, base + stop, due)
    for start, stop, expiry in batch.expiries(config):
        if expiry <= batch.now and levels.EXPIRY_ON_ARRIVAL.at(level):
            facts.expiries.put(base + start, base + stop, EXPIRED_ALREADY)
        elif expiry < NEVER:
            facts.expiries.put(base + start, base + stop, expiry)
            if expiry <= batch.now:  # At the old level, a receive may come before the next tick.
                facts.spared.add(base + start, base + stop)
    if uses_sizes(config):
        books.sizes.add(sized_runs(sizes_in(batch), base))
    if uses_keys(config):
        keys = column(batch.body, batch.header, "key_hash") or [NO_KEY] * batch.header.count
        facts.keys.update(enumerate(keys, base))


def _must_end(step: Step, books: PartitionBooks, account: Account, reason: str, offsets: RangeSet) -> None:
    step.permitted[account, reason] = offsets
    step.duties.append(Duty(BALANCE, books, account, offsets, _IF_THEY_WAIT[reason]))


def _offsets(base: int, positions: Iterable[int]) -> RangeSet:
    return union((base + position, base + position + 1) for position in positions)


def _positions_by_headers(batch: StoredBatch) -> dict[bytes, list[int]]:
    """Group the messages by their encoded headers, so that equal ones are matched once."""
    without_headers = {b"": list(range(batch.header.count))}
    if not batch.header.flags & HEADERS:
        return without_headers
    try:
        all_encoded = Batch(batch.body, batch.header).encoded_headers()
    except ProtocolError:
        return without_headers
    positions: dict[bytes, list[int]] = {}
    for position, encoded in enumerate(all_encoded):
        positions.setdefault(encoded, []).append(position)
    return positions


def _decoded_headers(encoded: bytes) -> Mapping[str, object]:
    """Headers that cannot be read count as none, because a stored batch is never refused."""
    try:
        return decode_headers(encoded)
    except ProtocolError:
        return {}


class Bookkeeper:
    """The books of a group's partitions. It can be pickled, so each call is given the state machine."""

    def __init__(self, broker: Broker) -> None:
        self.history = History()
        """The stretches that have ended."""
        self.violations: list[Violation] = []
        """The caller takes them after each command."""
        self.checked = Counter[str]()
        """By audit, the stored, the delivered and the settled messages of all subscriptions."""
        self.verdicts: dict[tuple[Account, int], Verdicts] = {}
        """What filtered subscriptions have got of the stored messages. The caller takes them, and checks them."""
        self._level = broker.level
        self._lead = broker.lead
        self._jump_floor = broker.jump_floor
        self._ticks = 0
        self._ticked = 0
        self._caught_up = CaughtUp()
        self._partitions = GroupBooks()
        self._sessions = Sessions(broker.sessions())
        self._sweeping: dict[Account, PartitionBooks] = {}
        """The subscriptions with work that ticks continue."""
        for key in broker.partitions():
            self._open(broker.books(key))

    def follow(self, broker: Broker, applied: AppliedCommand, changes: Sequence[MessageChange]) -> None:
        """Check the next command, which the state machine has just applied."""
        meta, header = applied.meta, applied.header
        kind = header[0] if header else 0
        command = None if kind in _WITHOUT_FIELDS else _decoded_command(header)
        step = Step(
            meta.index,
            meta.log_time,
            kind,
            command,
            applied.applied.reply,
            self.violations,
            self._caught_up,
            self._level,
            self._sessions,
        )
        addressed = None
        if kind == PUBLISH:
            self._publish(step, header, applied.body)
        elif kind == layout.TICK:
            self._tick(step, broker)
        elif not header:
            delivery_checks.enter_new_leader(step, self._partitions, broker, applied.gap)
        elif command is not None:
            addressed = self._enter(step, broker)
        # The changes of a move belong to the partition that arrives, whose books are opened afterwards.
        for change, books, account in self._partitions.accounts(changes) if changes and kind != layout.MOVE else ():
            self._check(step, books, account, change, broker)
        if step.retimed or step.lease_timeouts:
            delivery_checks.check_retimed(step, broker)
        if step.ahead_of_tick:
            delivery_checks.check_timers(step, broker)
        for audit, books, account, ranges, text in step.duties:
            for part in (part for each in ranges for part in account.waiting.covered(*each)):
                step.report(audit, books, account, *part, text)
        if step.coming_again or step.coming_if_wanted:
            seek_checks.check_coming_again(step)
        if step.skipped:
            seek_checks.check_skipped(step)
        if step.nacked:
            delivery_checks.check_successors(step)
        self._conclude(step, addressed, broker)
        if step.verdicts:
            self._note_verdicts(step, broker)

    def close(self, broker: Broker | None, now: int) -> tuple[list[Stretch], list[Violation]]:
        """The current stretches, and where the state disagrees. The books stay as they are, and can go on.

        Without `broker`, the replay has failed, and what still waits is unchecked.
        """
        stretches: list[Stretch] = []
        violations: list[Violation] = []
        state_sessions = Sessions({} if broker is None else broker.sessions())
        for books in self._partitions.values():
            if broker is None:
                stretches += _stretches(books, "interrupted")
            else:
                if (self._level, self._lead, self._jump_floor) != (broker.level, broker.lead, broker.jump_floor):
                    text = "the log gives its group another feature level, clock lead or jump"
                    violations.append(Violation(BALANCE, *books.key, None, None, text))
                stretches += _reconciled(books, (self._sessions, state_sessions), broker, now, violations)
        return stretches, violations

    # --- Before the changes -------------------------------------------------------------------

    def _publish(self, step: Step, stamp: bytes, body: Buffer) -> None:
        if not isinstance(step.reply, Published):  # A move's copy of a batch publishes nothing.
            return
        header = read_header(body)
        books = self._partitions.serving((header.queue, header.partition))
        if books is not None:
            batch = StoredBatch(header, body, step.now, self._lead)
            publish(step, books, batch, step.level, has_markers=read_stamp(stamp).has_markers)
            self.checked[BALANCE] += header.count * len(books.accounts)

    def _tick(self, step: Step, broker: Broker) -> None:
        if isinstance(step.reply, RaftqError):
            return
        self._ticks += 1
        self._ticked = step.now
        # A false claim of overdue timers can only let a late cancel pass.
        if not broker.has_overdue_timers:
            self._caught_up = CaughtUp(self._ticks, step.now)

    def _enter(self, step: Step, broker: Broker) -> PartitionBooks | None:
        """Enter a decoded command. Returns the books of the partition that it addresses, if it is one."""
        command = step.command
        if step.kind in admin_commands.ON_ONE_PARTITION:
            books = self._partitions.serving((command.queue, command.partition))
            if books is not None:
                admin_commands.ON_ONE_PARTITION[step.kind](step, books, broker)
                if isinstance(command, Configure):
                    books.configured_at_tick = self._ticks
            return books
        if isinstance(step.reply, RaftqError):
            return None
        self._enter_consumption(step)
        if step.kind == layout.ACTIVATE_LEVEL:
            self._level = max(self._level, command.level)
        elif step.kind == layout.SET_LEAD:
            self._lead = command.lead
        elif step.kind == layout.JUMP:
            self._jump(command.floor)
        elif step.kind == layout.RENEW_SUBSCRIPTION:
            self._renew(command.queue, command.subscription, broker)
        elif step.kind in admin_commands.ON_ROWS:
            rows_of, enter = admin_commands.ON_ROWS[step.kind]
            for queue, row in rows_of(command):
                if (books := self._partitions.serving((queue, row.partition))) is not None:
                    enter(step, books, row, broker)
        return None

    def _enter_consumption(self, step: Step) -> None:
        """Enter what a command that was not refused says about deliveries."""
        if step.kind == layout.DELIVER:
            delivery_checks.enter_deliver(step, self._partitions)
        elif isinstance(step.reply, (Settled, PartlySettled)):
            delivery_checks.enter_items(step, self._partitions)
        elif step.kind == layout.LEASE:
            delivery_checks.enter_lease(step, self._partitions)
        elif step.kind == layout.SETTLE_LEASES:
            delivery_checks.enter_lease_changes(step, self._partitions)
        elif step.kind == layout.RELEASE:
            delivery_checks.enter_release(step)
        elif step.kind in {layout.ATTACH, layout.OPEN_GUEST}:
            delivery_checks.enter_attachment(step, step.reply.session)

    def _jump(self, floor: int) -> None:
        if floor == self._jump_floor:
            return
        self._jump_floor = floor
        for books in self._partitions.in_service():
            books.jump(floor)

    def _renew(self, queue: int, name: str, broker: Broker) -> None:
        for key in broker.partitions_of(queue):
            books = self._partitions.serving(key)
            if books is not None and name in books.accounts:
                books.accounts[name].is_asked_for = True

    # --- The changes --------------------------------------------------------------------------

    def _check(
        self, step: Step, books: PartitionBooks, account: Account, change: MessageChange, broker: Broker
    ) -> None:
        if change.kind in _LEAVES_DELIVERY:
            delivery_checks.check_holder(step, books, account, change)
            self.checked[SETTLED] += change.stop - change.start
        if change.kind == "delivered":
            account.is_asked_for = True
            # A tick in the partition's former group says nothing about its timers here.
            has_had_tick = self._ticks > books.opened_at_tick
            delivery_checks.deliver(step, books, account, change, self._ticked if has_had_tick else EXPIRED_ALREADY)
            self.checked[DELIVERIES] += change.stop - change.start
            self.checked[RULES] += change.stop - change.start
        elif change.kind == "redriven" and change.reason:
            seek_checks.reopen(step, books, account, change, broker)
        elif change.kind == "discarded" and admin_commands.pass_over(account, change):
            step.verdicts.append((books, account, change.reason, change.start, change.stop))
        elif change.kind == "discarded" and change.reason == endings.FILTERED and step.kind != PUBLISH:
            seek_checks.drop_unwanted(step, books, account, change)
            ending_checks.end(step, books, account, change)
        elif change.kind in _CHECKS:
            _CHECKS[change.kind](step, books, account, change)
        elif change.kind == WAITING:
            if account.unjoined is not None and account.unjoined.overlaps(change.start, change.stop):
                step.verdicts.append((books, account, WANTED, change.start, change.stop))
            admin_commands.begin_waiting(step, books, account, change, broker)
        elif change.kind == "unsubscribed":
            self._unsubscribe(step, books, account)
        if change.kind in {"redriven", WAITING}:
            # While a message does not wait, the state may replace its size by an estimate, which then counts.
            books.sizes.add(broker.sizes(books.key, change.start, change.stop))

    def _note_verdicts(self, step: Step, broker: Broker) -> None:
        for books, account, verdict, start, stop in step.verdicts:
            if account.stored_filter is None or not broker.has(books.key):
                continue
            index, values = account.stored_filter
            if (account, index) not in self.verdicts:
                self.verdicts[account, index] = Verdicts(*books.key, broker.arrival(books.key), account.name, values)
            self.verdicts[account, index].add(verdict, start, stop)

    def _unsubscribe(self, step: Step, books: PartitionBooks, account: Account) -> None:
        is_asked = step.kind == layout.UNSUBSCRIBE or not account.can_expire
        reason = endings.UNSUBSCRIBED if is_asked else endings.SUBSCRIPTION_EXPIRED
        if not (account.is_leaving or account.can_expire):
            reason = UNEXPLAINED
            text = f"entry {step.index}: it was deleted, but no command asks for that"
            step.violations.append(Violation(BALANCE, *books.key, account.name, None, text))
        self.history.extend([_deleted(books, account, reason)])
        books.remove(account)
        books.keep_an_account()
        self._sweeping.pop(account, None)

    # --- After the changes --------------------------------------------------------------------

    def _conclude(self, step: Step, addressed: PartitionBooks | None, broker: Broker) -> None:
        command = step.command
        if isinstance(step.reply, (Settled, Committed)):
            if step.kind in {layout.ACK, layout.COMMIT, layout.NACK}:
                delivery_checks.check_settled(step, self._partitions)
            return
        if isinstance(step.reply, RaftqError) and addressed is None:
            return
        if step.kind == layout.DELIVER:
            delivery_checks.check_received(step, self._partitions)
        elif step.kind == layout.SETTLE_LEASES:
            self._check_leases_settled(step)
        elif step.kind == layout.MOVE:
            self._move(step, broker)
        elif step.kind == layout.DROP:
            self._drop(step, broker)
        elif isinstance(command, RestartPartition):
            self._create(command.partition, command.generation, broker)
        elif isinstance(command, Configure):
            self._create(command, 0, broker)
        elif addressed is not None:
            admin_commands.conclude(step, addressed)
            self._watch(addressed)
        if self._sweeping and (step.kind == layout.TICK or addressed is not None):
            for account, books in list(self._sweeping.items()):
                if not admin_commands.follow_sweeps(step, books, account, broker):
                    del self._sweeping[account]

    def _check_leases_settled(self, step: Step) -> None:
        command = step.command
        for change, result in zip(command.changes, step.reply.results, strict=False):
            books = self._partitions.serving((command.queue, change.partition))
            account = books.accounts.get(command.subscription) if books else None
            is_confirmed = change.action == lease_commands.ACK and result in {"ok", endings.ACKED_LATE}
            if books is not None and account is not None and is_confirmed:
                for part in account.waiting.covered(change.offset, change.offset + 1):
                    step.report(BALANCE, books, account, *part, "were acknowledged, but still wait")

    # --- Partitions that begin and end --------------------------------------------------------

    def _open(self, books: PartitionBooks) -> None:
        books.opened_at_tick = books.configured_at_tick = self._ticks
        self._partitions[books.key] = books
        if not books.is_fenced:
            self._watch(books)

    def _watch(self, books: PartitionBooks) -> None:
        for account in books.accounts.values():
            if account.orders or account.unjoined is not None or account.is_seeking:
                self._sweeping[account] = books

    def _remove(self, books: PartitionBooks, stretches: Iterable[Stretch]) -> None:
        self.history.extend(stretches)
        del self._partitions[books.key]
        for account in books.accounts.values():
            self._sweeping.pop(account, None)

    def _create(self, command: Configure, generation: int, broker: Broker) -> None:
        key = (command.queue, command.partition)
        if key in self._partitions or not broker.has(key):
            return
        first_offset = 0 if command.floor else generation * GENERATION_OFFSETS
        books = PartitionBooks(key, command.version, command.config, first_offset)
        books.is_sealed = command.sealed
        books.move = broker.books(key).move if generation else 0
        for spec in command.subscriptions:
            books.accounts[spec.name] = Account(spec.name, first_offset, can_expire=spec.expires_us > 0)
            books.accounts[spec.name].set_filter(spec.filter)
            books.accounts[spec.name].policy = spec.policy
        floor = max(command.floor, self._jump_floor)
        if first_offset < floor:
            books.jump(floor)
        self._open(books)

    def _drop(self, step: Step, broker: Broker) -> None:
        command = step.command
        books = self._partitions.get((command.queue, command.partition))
        if books is None or broker.has(books.key):
            return
        is_forced = books.is_fenced or (command.force and not command.forward)
        for account in () if is_forced else books.accounts.values():
            for part in account.live():
                text = "were deleted with their queue, but the command does not allow that"
                step.report(BALANCE, books, account, *part, text)
        reason = endings.QUEUE_DELETED if is_forced else UNEXPLAINED
        self._remove(books, [_deleted(books, each, reason) for each in books.accounts.values()])

    def _move(self, step: Step, broker: Broker) -> None:
        """Follow a partition that is fenced, opened or gone. A retry or a late command changes none of that."""
        command = step.command
        key = command.key
        books = self._partitions.get(key)
        is_here = broker.has(key)
        if books is not None and is_here and books.is_fenced == broker.is_fenced(key):
            return
        if books is not None:
            if not books.is_fenced:
                found: list[Violation] = []
                # An import may replace an unused partition, which then is not in the state.
                was_used = books.jumps.skip(0) < books.next_offset
                stretches = _reconciled(books, None, broker, step.now, found) if is_here or was_used else []
                prefix = f"entry {step.index}: "
                step.violations += [each._replace(text=prefix + each.text) for each in found]
            elif command.action == move_commands.DEPART and command.destination:
                stretches = [_deleted(books, each, _MOVED_AWAY) for each in books.accounts.values()]
            else:
                stretches = _stretches(books, "interrupted")
            self._remove(books, stretches)
        if is_here:
            self._open(broker.books(key))
            self._sessions.update(broker.sessions(guests_of=key))


def _decoded_command(header: bytes) -> object:
    """The command; None for a no-op, and for bytes that the state machine refuses too."""
    try:
        return decode(header) if header else None
    except RaftqError:
        return None


def _stretch(books: PartitionBooks, account: Account, close: Literal["current", "interrupted", "deleted"]) -> Stretch:
    queue, partition = books.key
    return Stretch(
        queue=queue,
        partition=partition,
        subscription=account.name,
        start=account.start,
        move=books.move,
        ended_before=account.ended_before,
        ended=dict(account.ended),
        waiting=account.waiting.count(),
        dead=account.dead.count,
        close=close,
        origin=books.origin,
    )


def _stretches(books: PartitionBooks, close: Literal["current", "interrupted"]) -> list[Stretch]:
    return [_stretch(books, account, close) for account in books.accounts.values()]


def _without(stretch: Stretch, reason: str, *, waiting: int, dead: int) -> Stretch:
    """The stretch after this many of its waiting messages and dead letters have ended."""
    ended = {**stretch.ended, reason: stretch.ended.get(reason, 0) + waiting + dead}
    return stretch._replace(ended=ended, waiting=stretch.waiting - waiting, dead=stretch.dead - dead)


def _deleted(books: PartitionBooks, account: Account, reason: str) -> Stretch:
    stretch = _stretch(books, account, "deleted")
    # A dead letter that is deleted on purpose still counts as one, as after a purge.
    lost_dead = stretch.dead if reason == UNEXPLAINED else 0
    return _without(stretch, reason, waiting=stretch.waiting, dead=lost_dead)


def _reconciled(
    books: PartitionBooks, both: tuple[Sessions, Sessions] | None, broker: Broker, now: int, violations: list[Violation]
) -> list[Stretch]:
    """The current stretches, in which a message waits only if the state has it too. Adds to `violations`.

    `both` has the sessions of the books and of the state. It is None at a fence, which hands deliveries to proxies.
    """
    if not broker.has(books.key):
        text = "it is gone, but no command asks for that"
        violations.append(Violation(BALANCE, *books.key, None, None, text))
        return [_deleted(books, account, UNEXPLAINED) for account in books.accounts.values()]
    state = broker.books(books.key)
    violations += reconcile.disagreements(books, state, partial(broker.queued, books.key), now)
    violations += reconcile.of_deliveries(books, state, None if books.is_fenced else both)
    stretches = []
    for name, account in books.accounts.items():
        found = state.accounts.get(name)
        if found is None:
            stretches.append(_deleted(books, account, UNEXPLAINED))
            continue
        stretch = _stretch(books, account, "current")
        confirmed = sum(found.waiting.count_between(*part) for part in account.waiting)
        lost = stretch.waiting - min(confirmed, max(broker.queued(books.key, name), 0))
        lost_dead = max(stretch.dead - found.dead.count, 0)
        stretches.append(_without(stretch, UNEXPLAINED, waiting=lost, dead=lost_dead))
    return stretches
