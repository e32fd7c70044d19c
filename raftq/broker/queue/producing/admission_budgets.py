"""The two budgets within which a leader admits commands: the time to apply them, and the size of the state.

An entry is applied in one step, and its size says little about how long that takes: a few kilobytes
of nacks, receives or delayed sends can touch thousands of ranges. When many workers fail or retry their jobs
at once, such commands would share an entry and stop the event loop for seconds. So each gets an
estimated cost, and once the unapplied ones reach `APPLY_BUDGET_US`, the next waits for them (`ApplyBudget`).

`StateBudget` keeps a group's in-memory state and its snapshots small, by refusing sends.

Only the leader's admission uses these estimates, so they can change without a feature level.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftq.base.batch import DEDUP, DUE, EXPIRE, TIMES, Header
from raftq.base.ids import Index, QueueId
from raftq.base.limits import APPLY_BUDGET_US, MAX_STATE_BYTES, MIB, STATE_CEILING_BYTES
from raftq.broker.queue.commands import Deliver, DeliverRequest, layout
from raftq.broker.queue.commands.core import Release
from raftq.broker.queue.commands.decoding import Command, decode
from raftq.broker.queue.commands.lease_commands import SettleLeases, TakeLeases
from raftq.broker.queue.commands.offset_commands import Redeliver, Skip, Wake
from raftq.broker.queue.commands.retention_commands import ForgetKeys, RemoveMessages
from raftq.broker.queue.consuming.session_commands import REQUEUE_WORK
from raftq.broker.queue.ordering.traits import SCAN_WORK
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import TransitRecord
from raftq.broker.queue.structures.spans import ROWS_PER_SPAN
from raftq.errors import QueueFull, RaftqError
from raftq.log.machine import Later

_COMMAND_US: Final = 20
_SETTLED_RANGE_US: Final = 2
_REQUEUED_US: Final = 25
"""Per message, because adjacent messages can differ in their keys or their earlier attempts."""
_DELIVERED_RANGE_US: Final = 8
_DELIVERED_PRIORITY_US: Final = 1
_LISTED_US: Final = 1
"""Per published message and subscription of a fair queue."""
_SCANNED_US: Final = 4
"""Per published message and subscription of a queue with priorities and order by key."""
_VERSION_US: Final = 2
"""Per published message of a queue with `index_keys`, and per forgotten key."""
_REMOVED_RANGE_US: Final = 15
"""Per removed range and subscription."""
_OPTION_US: Final = 6
"""Per published message, for each of a due time, an expiry, a dedup id and a timestamp to sort by."""

_Key = tuple[int, int]

_RANGE_BYTES: Final = 16
_TIMER_BYTES: Final = 20
_DELIVERY_BYTES: Final = 40
_MESSAGE_BYTES_MAX: Final = 256
"""What a message is assumed to add until its partition is measured."""
_EMPTY_BYTES: Final = 64
"""An allowance for each subscription, which exceeds the state of a drained partition."""
_MEASURED_TOGETHER: Final = 16
_PAUSE_ENTRIES: Final = 1_024
"""Failures add state too, so a round of measuring also begins after this many entries."""
_PAUSE_PER_PARTITION: Final = 8


def delivery_us(state: QueueGroupState, queue: QueueId, subscription: str, messages: int) -> int:
    """The estimated time to deliver up to `messages`. A run of new messages costs almost nothing."""
    ranges = with_priorities = 0
    for partition in state.queues.get(queue, ()):
        if (found := partition.subscriptions.get(subscription)) is not None:
            ready, traits = found.ready_queue, partition.traits
            # It is fair, or ordered by key or timestamp.
            if traits.keys is not None or traits.times is not None:
                ranges += ready.messages
            else:
                ranges += ready.encoding_cost * ROWS_PER_SPAN  # About its number of ranges.
            if traits.levels is not None:
                with_priorities += ready.messages
    return min(messages, ranges) * _DELIVERED_RANGE_US + min(messages, with_priorities) * _DELIVERED_PRIORITY_US


def takers_us(state: QueueGroupState, takers: Sequence[DeliverRequest]) -> int:
    """The estimated time to apply a DELIVER."""
    micros = _COMMAND_US
    for each in takers:
        micros += delivery_us(state, each.queue, each.subscription, each.max_messages)
    return micros


def publish_us(state: QueueGroupState, batch: Header) -> int:
    """The estimated time to apply a publish. It is 0 unless each message needs work of its own."""
    columns = batch.flags & (DUE | EXPIRE | DEDUP | TIMES)
    if not (columns or batch.key_bytes):
        return 0
    partition = state.partitions.get((batch.queue, batch.partition))
    if partition is None or partition.traits.times is None:
        columns &= ~TIMES
    listing = _LISTED_US * len(partition.subscriptions) if partition and partition.is_fair else 0
    if partition and partition.versions is not None and batch.count > 1:
        listing += _VERSION_US
    scanned = 0
    if partition and partition.traits.scan_budget and partition.traits.levels:
        scanned = min(batch.count * len(partition.subscriptions), SCAN_WORK)
    return batch.count * (columns.bit_count() * _OPTION_US + listing) + scanned * _SCANNED_US


def command_us(state: QueueGroupState, header: bytes, command: Command | None) -> int:
    """The estimated time to apply any other command. `command` is the result of `check(header)`."""
    if header[0] == layout.DELIVER:
        with suppress(RaftqError):  # Apply refuses it too.
            command = decode(header)
    if isinstance(command, Deliver):
        return takers_us(state, command.takers)
    if header[0] == layout.NACK:
        micros = layout.peek_nacked_messages(header) * _REQUEUED_US
    elif isinstance(command, Release):  # A session has disconnected.
        micros = _requeued_messages(state, command) * _REQUEUED_US
    elif isinstance(command, TakeLeases):  # A receive without a session, as over HTTP.
        micros = command.max_messages * _REQUEUED_US
    elif isinstance(command, SettleLeases):
        micros = len(command.changes) * _REQUEUED_US
    elif isinstance(command, RemoveMessages):
        partition = state.partitions.get((command.queue, command.partition))
        subscriptions = len(partition.subscriptions) if partition else 0
        micros = len(command.ranges) * subscriptions * _REMOVED_RANGE_US
    elif isinstance(command, Wake):  # Makes delayed messages ready early.
        partition = state.partitions.get((command.queue, command.partition))
        subscriptions = len(partition.subscriptions) if partition else 0
        micros = command.messages * subscriptions * _REQUEUED_US
    elif isinstance(command, (Skip, Redeliver)):
        micros = len(command.offsets) * _REMOVED_RANGE_US
    elif isinstance(command, ForgetKeys):
        micros = len(command.rows) * _VERSION_US
    else:
        micros = len(header) // layout.ITEM_STRUCT.size * _SETTLED_RANGE_US
    return _COMMAND_US + micros


def _requeued_messages(state: QueueGroupState, command: Release) -> int:
    """Count the session's messages in flight, up to the work of one RELEASE."""
    session = state.sessions.get(command.session)
    if session is None:
        return 0
    messages = 0
    for delivery in state.held_from(session, 0):
        found = state.held(session, delivery)
        flight = found[1].in_flight.peek(delivery, 0, 0) if found else None
        messages += flight.messages if flight else 1
        if messages >= REQUEUE_WORK:
            return REQUEUE_WORK
    return messages


class ApplyBudget:
    """The estimated cost of one leader's unapplied commands."""

    __slots__ = ("_charges", "_spent")

    def __init__(self) -> None:
        self._charges: deque[tuple[Index, int]] = deque()
        self._spent = 0

    def wait(self) -> Later | None:
        """Return what the next command must wait for; None if the budget allows it now."""
        return Later(self._charges[0][0]) if self._spent >= APPLY_BUDGET_US else None

    def charge(self, micros: int, index: Index) -> None:
        """Count an admitted command of the entry at `index`."""
        self._charges.append((index, micros))
        self._spent += micros

    def applied(self, index: Index) -> None:
        while self._charges and self._charges[0][0] <= index:
            self._spent -= self._charges.popleft()[1]


def state_bytes(partition: Partition) -> int:
    """Estimate what a partition's messages add to a snapshot."""
    return _lasting_bytes(partition) + _timer_bytes(partition) + partition.dedup.stored_bytes()


def _lasting_bytes(partition: Partition) -> int:
    size = partition.traits.size + (partition.versions.stored_bytes if partition.versions else 0)
    ranges = len(partition.sizes) + partition.bounds.budgeted_ranges
    ranges += sum(map(len, partition.origins.annulled.values()))
    for each in partition.subscriptions.values():
        ranges += sum(map(len, (each.finished, each.folded, each.spared, *each.discarded_ranges.values())))
        size += each.ready_queue.stored_bytes + each.delayed.stored_bytes + each.dead.stored_bytes
        size += _DELIVERY_BYTES * len(each.in_flight)
    return size + _RANGE_BYTES * ranges


def _timer_bytes(partition: Partition) -> int:
    schedules = partition.timers.schedules
    return sum([_TIMER_BYTES * len(s) + _RANGE_BYTES * len(s.waiting) for s in schedules if s])


def _live_bytes(partition: Partition, now: int) -> int:
    """Estimate the partition's state without what a send would remove (rule 3)."""
    timers = min(_timer_bytes(partition), _MESSAGE_BYTES_MAX * partition.backlog.messages)
    ids = partition.dedup.stored_bytes(after=now - partition.config.dedup_window_us)
    return _lasting_bytes(partition) + timers + ids - _EMPTY_BYTES * len(partition.subscriptions)


def _transit_bytes(transit: TransitRecord) -> int:
    size = sum(map(len, transit.parts)) + _RANGE_BYTES * len(transit.offsets)
    if standby := transit.standby:
        size += sum([each.size for each in (*standby.saved, standby.incoming) if each])
    return size + (state_bytes(transit.export.partition) if transit.export else 0)


class StateBudget:
    """A leader's running estimate of its group's state.

    Accepted messages may add state beyond the limits when they fail. Nothing is refused for that, nor does a snapshot
    fail.

    Rules:
    1. From `MAX_STATE_BYTES`, a partition takes sends only while its state is below an equal share of what
       is left under `STATE_CEILING_BYTES`. So small queues go on, such as those to which a backlog's consumers send.
    2. Transactions that acknowledge messages, and partitions that move into the group, go on up to the ceiling.
    3. What a send would remove, such as expired dedup ids, counts for the group and not against its partition.
    4. Sizes are estimates, and may differ between replicas. Only admission uses them.
    5. Partitions are measured a few at a time, and the more often the less capacity is left.
    """

    __slots__ = ("_credit", "_round", "_sizes", "_state", "_total", "_until")

    def __init__(self, state: QueueGroupState) -> None:
        self._state = state
        self._sizes: dict[_Key, int] = {}
        """The estimated bytes of each partition that has any."""
        self._total = 0
        self._round: list[_Key] = []
        """The partitions that this round has yet to measure."""
        self._credit = self._until = 0
        """The next round begins after this many messages, or at this index."""

    def has_room(self, key: _Key, messages: int, index: int) -> bool:
        """Count a send, and return whether the group is below its limit. If not, call `refuse_send`."""
        self._credit -= messages
        if self._credit < 0 or index >= self._until:
            self._measure_some(key, index)
        return self._total < MAX_STATE_BYTES

    def refuse_send(self, partition: Partition, now: int, *, acks: bool) -> QueueFull | None:
        """Return the error for a send to a group at its limit, unless rule 1 or 2 allows the send."""
        capacity, own = max(STATE_CEILING_BYTES - self._total, 0), _live_bytes(partition, now)
        if own * len(self._sizes) <= capacity or (acks and capacity):
            return None
        return QueueFull(
            f"queue {partition.queue}, partition {partition.number} holds {own} bytes of "
            "per-message state (keys, priorities, timers, dedup ids, failures), and its group has "
            f"reached the limit of {MAX_STATE_BYTES // MIB} MiB; consume or purge messages and dead "
            "letters, shorten the retention or dedup_window, or move partitions to another group"
        )

    def refuse_import(self, key: _Key, index: int) -> QueueFull | None:
        """Return the error if the next part of an arriving partition's state does not fit."""
        self._measure_some(key, index)
        if self._total < STATE_CEILING_BYTES:
            return None
        return QueueFull(
            f"the target group would exceed {STATE_CEILING_BYTES // MIB} MiB of per-message state; "
            "choose another group, or consume or purge messages first"
        )

    def _measure_some(self, key: _Key, index: int) -> None:
        state = self._state
        if not self._round:
            self._round = list({**self._sizes, **state.partitions, **state.transits})
        for each in dict.fromkeys([key, *self._round[-_MEASURED_TOGETHER:]]):
            partition, transit = state.partitions.get(each), state.transits.get(each)
            size = _transit_bytes(transit) if transit else 0
            size += state_bytes(partition) if partition and partition.next_offset else 0
            self._total += size - self._sizes.pop(each, 0)
            if size:
                self._sizes[each] = size
        del self._round[-_MEASURED_TOGETHER:]
        self._credit = 0 if self._round else (MAX_STATE_BYTES - self._total) // _MESSAGE_BYTES_MAX
        self._until = index + _PAUSE_ENTRIES + _PAUSE_PER_PARTITION * len(state.partitions)
