"""Keeps a group's in-memory state and its snapshots small, by making the leader's admission refuse sends.

Accepted messages may add state beyond the limits when they fail. Nothing is refused for that, nor does a snapshot fail.

Rules:
1. From `MAX_STATE_BYTES`, a partition takes sends only while its state is below an equal share of what
   is left under `STATE_CEILING_BYTES`. So small queues go on, such as those to which a backlog's consumers send.
2. Transactions that acknowledge messages, and partitions that move into the group, go on up to the ceiling.
3. What a send would remove, such as expired dedup ids, counts for the group and not against its partition.
4. Sizes are estimates, and may differ between replicas. Only admission uses them.
5. Partitions are measured a few at a time, and the more often the less capacity is left.
"""

from typing import Final

from raftq.base.limits import MAX_STATE_BYTES, MIB, STATE_CEILING_BYTES
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import TransitRecord
from raftq.errors import QueueFull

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
    """A leader's running estimate of its group's state."""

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
