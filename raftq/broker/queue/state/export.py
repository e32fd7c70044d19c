"""A partition's state outside any group: what a move to another group, a backup or a standby copies (`moving`)."""

from typing import NamedTuple

from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.sessions import Session


class DetachedPartition(NamedTuple):
    """Everything that leaves a group with a partition, except its batches."""

    partition: Partition
    guests: list[Session]
    """The proxies of client sessions, which move with the partition; see `moving.guests`."""
    holders: dict[int, int]
    """The guest that takes over the deliveries of each of the group's own sessions."""
    next_delivery: int
    """The group's next delivery id."""
    lease_key: bytes
    """The key with which the group signs the receipt handles of leases."""
    deleted: dict[str, int]
    """The queue's row of `SharedState.deleted`, if this was its last partition in the group."""
    fenced_at: int
    """The log time at which the state was taken."""
    unfinished_tick: int
    """`SharedState.unfinished_tick`. Receives in the next group must still allow for the timers that were overdue."""
