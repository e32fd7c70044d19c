"""Enters the commands that manage a partition into its books: options, subscriptions, purges and the like.

Most of them only permit later changes, which `ending_checks` checks. A refused command permits nothing.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from raftq.base import levels
from raftq.base.endings import FILTERED, FOREIGN, KEY_DELETED, LOST, SETTLED_BEFORE
from raftq.broker.queue.commands import layout, subscription_commands
from raftq.broker.queue.commands.core import EARLIEST, LATEST
from raftq.broker.queue.commands.lease_commands import LeaseChange
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.queue.effects import MessageChange
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import Busy, RaftqError
from raftq.past.accounting import seek_checks
from raftq.past.accounting.books import (
    EXPIRED_ALREADY,
    Account,
    Broker,
    Order,
    PartitionBooks,
    StoredFilter,
    uses_sizes,
)
from raftq.past.accounting.checked_command import BALANCE, RULES, Duty, Step, Violation
from raftq.past.accounting.range_map import RangeMap


def _is_refused(step: Step) -> bool:
    return isinstance(step.reply, RaftqError)


def _configure(step: Step, books: PartitionBooks, broker: Broker) -> None:
    command = step.command
    if _is_refused(step) or command.version <= books.version:
        return
    old = books.config
    books.configure(command.version, command.config)
    books.is_sealed = command.sealed
    books.keep_an_account()
    if not (books.config.is_log or levels.LASTING_FLOORS.at(step.level)):
        books.floor = books.trimmed = 0
    if not uses_sizes(old):  # A snapshot may have only estimates of the backlog's sizes, and the limit counts those.
        books.sizes.add(broker.sizes(books.key, 0, books.next_offset))
    if _retimes_backlog(old, books.config):
        # The new times count from each message's arrival, which a snapshot need not have. So the books
        # cannot work them out in every interval, and take them from the state.
        live = books.live()
        books.facts.dues = RangeMap()
        # A message that has expired in flight or as a dead letter may end in this very command.
        expired = [run for run in books.facts.expiries if run[2] <= step.now]
        books.facts.expiries = RangeMap(expired)
        broker.add_facts(books, live)
        for start, stop, expiry in books.facts.expiries:
            if expiry <= step.now:  # A receive may come before the next tick.
                books.facts.spared.include(start, stop)


def _retimes_backlog(old: QueueConfig, new: QueueConfig) -> bool:
    """Whether the change applies to stored messages, as a new retention or delay does in SQS."""
    if old.is_sqs != new.is_sqs:
        return new.is_sqs
    has_new_delay = new.is_sqs_fifo and new.delay_us != old.delay_us
    return new.is_sqs and (has_new_delay or new.message_ttl_us != old.message_ttl_us)


def _drop(step: Step, books: PartitionBooks, _: Broker) -> None:
    if step.command.forward and not _is_refused(step):
        books.is_sealed = True


def _subscribe(step: Step, books: PartitionBooks, broker: Broker) -> None:
    command = step.command
    name = command.subscription
    # The reply to a retry may be a stored one, so only the state tells whether this command has created it.
    start = None if name in books.accounts else broker.start_of(books.key, name)
    if start is None:
        return
    if command.start == EARLIEST:
        is_as_asked = start <= books.earliest()
    else:
        is_as_asked = start == (books.next_offset if command.start == LATEST else command.start)
    if not is_as_asked:
        text = f"entry {step.index}: it was to start at {command.start}, but starts here"
        step.violations.append(Violation(BALANCE, *books.key, name, start, text))
    account = Account(name, start, can_expire=command.expires_us > 0)
    account.set_filter(command.filter)
    account.policy = command.policy
    if command.filter:
        account.stored_filter = StoredFilter(step.index, account.filter)
    account.unjoined = union(books.jumps.missing(start, books.next_offset))
    account.ended[SETTLED_BEFORE] = books.jumps.messages_between(start, books.next_offset)
    books.accounts[name] = account


def _unsubscribe(step: Step, books: PartitionBooks, _: Broker) -> None:
    account = books.accounts.get(step.command.subscription)
    if account is not None and (isinstance(step.reply, Busy) or not _is_refused(step)):
        account.is_leaving = True


def _set_filter(step: Step, books: PartitionBooks, _: Broker) -> None:
    spec = step.command.spec
    if spec.name in books.accounts and not _is_refused(step):
        books.accounts[spec.name].set_filter(spec.filter)


def _set_policy(step: Step, books: PartitionBooks, _: Broker) -> None:
    command = step.command
    if command.subscription in books.accounts and not _is_refused(step):
        books.accounts[command.subscription].policy = command.policy


def _purge(_: Step, books: PartitionBooks, broker: Broker) -> None:
    # Such a purge drops the dedup ids, unless it is a retry, which only the state can tell.
    may_forget = books.config.is_sqs_fifo and len(books.accounts) == 1
    if may_forget and not broker.has_dedup_ids(books.key):
        books.dedup.originals.clear()


def _sweep(step: Step, books: PartitionBooks, broker: Broker) -> None:
    command = step.command
    account = books.accounts.get(command.subscription)
    if account is not None and command.phase in subscription_commands.STARTS:
        order = Order(command.action, books.next_offset, command.reason, union(command.ranges))
        account.orders.setdefault(command.request, order)
        if command.action == subscription_commands.PURGE:
            _purge(step, books, broker)


def _set_missing_target(step: Step, books: PartitionBooks, _: Broker) -> None:
    if not _is_refused(step):
        books.missing_target = step.command.name


def _remove(step: Step, books: PartitionBooks, _: Broker) -> None:
    for start, stop in () if _is_refused(step) else step.command.ranges:
        live = list(union(books.not_live(start, stop)).missing(start, stop))
        for account in books.accounts.values():
            for part in live:
                _expect_removed(step, books, account, *part)
        for part in live:
            books.facts.removed.include(*part)


def _expect_removed(step: Step, books: PartitionBooks, account: Account, start: int, stop: int) -> None:
    """Note the messages that a removal must end: at once, or when they return from their delivery.

    It ignores what retention has passed, and what was removed before, unless it deletes the key of a redriven message.
    """
    is_deletion = step.command.reason == KEY_DELETED
    first = max(start, books.trimmed if is_deletion else books.floor)
    if first >= stop or not account.waiting.overlaps(first, stop):
        return
    redriven = account.redriven.covered(first, stop) if is_deletion else ()
    ending = union((*books.facts.removed.missing(first, stop), *redriven))
    for low, high, _ in account.held.within(first, stop):
        for part in ending.take(low, high):
            account.removed_in_flight.include(*part)
    step.duties.append(Duty(BALANCE, books, account, ending, "were removed, but still wait"))


def _only_permits(_step: Step, _books: PartitionBooks, _broker: Broker) -> None:
    """The command changes nothing before the state machine's changes are checked."""


ON_ONE_PARTITION: Final[dict[int, Callable[[Step, PartitionBooks, Broker], None]]] = {
    layout.CONFIGURE: _configure,
    layout.ADD_PARTITION: _configure,
    layout.DROP: _drop,
    layout.SUBSCRIBE: _subscribe,
    layout.SUBSCRIBE_FILTERED: _subscribe,
    layout.SUBSCRIBE_STORED: _subscribe,
    layout.UNSUBSCRIBE: _unsubscribe,
    layout.EXPIRE_SUBSCRIPTION: _unsubscribe,
    layout.SET_FILTER: _set_filter,
    layout.SET_POLICY: _set_policy,
    layout.SUBSCRIBE_WITH_POLICY: _subscribe,
    layout.SEEK: seek_checks.enter_seek,
    layout.SKIP: seek_checks.enter_skip,
    layout.REDELIVER: seek_checks.enter_redelivery,
    layout.PURGE: _purge,
    layout.SWEEP: _sweep,
    layout.SET_MISSING_TARGET: _set_missing_target,
    layout.REMOVE_MESSAGES: _remove,
    layout.FORWARD: _only_permits,
}


def _raise_floor(_: Step, books: PartitionBooks, bound: Any, _broker: Broker) -> None:
    if books.config.is_log:
        books.floor = max(books.floor, min(bound.offset, books.next_offset))
        books.trimmed = max(books.trimmed, min(bound.offset, books.next_offset))


def _age_out(step: Step, books: PartitionBooks, bound: Any, broker: Broker) -> None:
    if books.config.is_log:
        books.floor = max(books.floor, min(bound.offset, books.next_offset))
        _discard_unasked(step, books, bound, broker)


def _discard_unasked(_: Step, books: PartitionBooks, bound: Any, _broker: Broker) -> None:
    default = books.accounts.get(DEFAULT_SUBSCRIPTION)
    if default is not None and not default.is_asked_for:
        default.unasked_below = max(default.unasked_below, min(bound.offset, books.floor))


def _give_up(step: Step, books: PartitionBooks, lost: Any, broker: Broker) -> None:
    """A lost message that is in flight ends like one that has expired there."""
    if levels.LOST_DEDUP_IDS.at(step.level) and books.dedup.originals:
        live = union(books.not_live(lost.start, lost.stop)).missing(lost.start, lost.stop)
        # The books have forgotten a message that only a log has kept.
        given_up = union((*live, *broker.lost(books.key, lost.start, lost.stop)))
        for hashed, original in list(books.dedup.originals.items()):
            if given_up.overlaps(original.offset, original.offset + 1):
                del books.dedup.originals[hashed]
    for account in books.accounts.values():
        step.permitted.setdefault((account, LOST), RangeSet()).include(lost.start, lost.stop)
    for part in union(books.not_live(lost.start, lost.stop)).missing(lost.start, lost.stop):
        books.facts.expiries.put(*part, EXPIRED_ALREADY)


def _change_lease(step: Step, books: PartitionBooks, change: LeaseChange, broker: Broker) -> None:
    account = books.accounts.get(step.command.subscription)
    if account is None:
        return
    bounds = (change.offset, change.offset + 1)
    # An old handle of a standard SQS queue may make its message visible.
    is_retry = books.config.is_sqs_standard and account.retries.within(*bounds)
    if is_retry and not broker.awaits_retry(books.key, account.name, change.offset):
        account.retries.take(*bounds)


_Rows = Callable[[Any], Iterable[tuple[int, Any]]]
ON_ROWS: Final[dict[int, tuple[_Rows, Callable[[Step, PartitionBooks, Any, Broker], None]]]] = {
    layout.EXPIRE: (lambda command: ((row.queue, row) for row in command.bounds), _raise_floor),
    layout.AGE_OUT: (lambda command: ((row.queue, row) for row in command.bounds), _age_out),
    layout.DISCARD_UNASKED: (lambda command: ((row.queue, row) for row in command.bounds), _discard_unasked),
    layout.DISCARD_LOST: (lambda command: ((row.queue, row) for row in command.ranges), _give_up),
    layout.SETTLE_LEASES: (lambda command: ((command.queue, row) for row in command.changes), _change_lease),
}
"""For a command on many partitions: what gives its rows with their queue, and what enters one row."""


def begin_waiting(step: Step, books: PartitionBooks, account: Account, change: MessageChange, broker: Broker) -> None:
    """Enter messages that are woken, or that a new subscription gets from the backlog."""
    if step.kind == layout.WAKE:
        command = step.command
        counts = account.delivery_counts.pieces(change.start, change.stop, 0) if command.delivery_count else ()
        for start, stop, count in counts:
            if (account.name, count) != (command.subscription, command.delivery_count):
                step.report(RULES, books, account, start, stop, "were woken, but the command names another retry")
        dues = account.retries if command.delivery_count else books.facts.dues
        for part in step.ranges().covered(change.start, change.stop):
            dues.take(*part)
        for part in step.ranges().missing(change.start, change.stop):
            step.report(RULES, books, account, *part, "were woken, but the command does not name them")
        return
    for start, stop in [] if account.unjoined is None else account.unjoined.take(change.start, change.stop):
        # The books have forgotten a message that only a log has kept.
        broker.add_facts(books, union(books.not_live(start, stop)))
        books.enqueue(account, start, stop)
        account.ended[SETTLED_BEFORE] -= stop - start


def pass_over(account: Account, change: MessageChange) -> bool:
    """Enter stored messages that a new filtered subscription does not want; False for any other change."""
    if account.unjoined is None or account.stored_filter is None or change.reason not in {FILTERED, FOREIGN}:
        return False
    if any(account.unjoined.missing(change.start, change.stop)):
        return False
    account.unjoined.remove(change.start, change.stop)
    account.ended[SETTLED_BEFORE] -= change.stop - change.start
    account.ended[change.reason] += change.stop - change.start
    return True


def conclude(step: Step, books: PartitionBooks) -> None:
    """Enter what a command on one partition permits from the next command on."""
    command = step.command
    if step.kind == layout.FORWARD and not _is_refused(step) and command.subscription in books.accounts:
        account = books.accounts[command.subscription]
        account.forwarding = union(command.ranges)
        account.shipment = command.shipment


def follow_sweeps(step: Step, books: PartitionBooks, account: Account, broker: Broker) -> bool:
    """End the permissions of finished sweeps, and check a finished join. Returns whether any work goes on."""
    if account.orders:
        running = broker.running(books.key, account.name)
        account.orders = {request: order for request, order in account.orders.items() if request in running}
    if account.unjoined is not None and not broker.is_joining(books.key, account.name):
        for part in _owed(step, books, account.unjoined, broker):
            step.report(BALANCE, books, account, *part, "are in the backlog, but the subscription did not get them")
        account.unjoined = None
    return seek_checks.follow_seek(step, books, account, broker) or bool(account.orders) or account.unjoined is not None


def _owed(step: Step, books: PartitionBooks, offsets: RangeSet, broker: Broker) -> RangeSet:
    """Those of the messages that a new subscription must get: another one has them, or a log keeps them."""
    owed = RangeSet()
    for start, stop in offsets:
        finished = books.not_live(start, stop)
        for part in union(finished).missing(start, stop):
            owed.include(*part)
        for part in (kept for each in finished for kept in broker.retained(books.key, *each)):
            owed.include(*part)
        for low, high, expiry in books.facts.expiries.within(start, stop):
            if expiry <= step.now:
                owed.take(low, high)
        for part in books.facts.removed.covered(start, stop):
            owed.take(*part)
    owed.forget_below(books.floor)
    return owed
