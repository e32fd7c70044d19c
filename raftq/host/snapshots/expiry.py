"""Expires the oldest messages of log queues that exceed their limit of age or size.

The state machine does not know when each message was published or how large it is. So the leader
looks that up in its log, and proposes the lowest offset that each partition retains (its *floor*).
Age is measured in log time, so that a leader with a wrong clock expires nothing early.
"""

from collections.abc import Iterator
from typing import Final

from raftq.host.history import log_time
from raftq.host.snapshots.proposer import Proposer
from raftq.host.view import ReplicaView
from raftq.ids import Micros, Offset
from raftq.machine import Bound, Kept, Retaining

_PARTITIONS_PER_STEP: Final = 50
"""Each partition costs a search of the log on disk."""


def expire(group: ReplicaView, machine: Retaining, proposer: Proposer) -> Iterator[bool]:
    """Run one round over all partitions that have a limit. Yield True after each step but the last."""
    floors: list[Bound] = []
    for visited, needs in enumerate(machine.expiring(), 1):
        floor = _floor(group, needs)
        if floor > needs.needed_from:
            floors.append(Bound(needs.queue, needs.partition, floor))
        if visited % _PARTITIONS_PER_STEP == 0:
            _propose(machine, proposer, floors)
            floors = []
            yield True
            while proposer.is_in_flight("expire"):
                yield True
    _propose(machine, proposer, floors)


def _floor(group: ReplicaView, needs: Kept) -> Offset:
    """Return the first offset that is within both of a partition's limits."""
    log = group.log
    floor = Offset(0)
    if needs.expire_micros is not None:
        oldest_time = Micros(log_time(group) - needs.expire_micros)
        # The result is None if this replica cannot tell, and has no offset if every message is older.
        since = log.extent.first_offset_since(needs.queue, needs.partition, oldest_time)
        if since is not None:
            stored = log.offsets(needs.queue, needs.partition)
            if since.offset is not None:
                floor = since.offset
            elif stored is not None:
                _, floor = stored
    if needs.expire_bytes is not None:
        by_bytes = log.extent.begin_of_newest(needs.queue, needs.partition, needs.expire_bytes)
        floor = max(floor, by_bytes)
    return floor


def _propose(machine: Retaining, proposer: Proposer, floors: list[Bound]) -> None:
    # While an earlier round's command is in flight, these floors are dropped, so that commands do not
    # pile up in a group that cannot commit. The next round finds them again.
    if floors and not proposer.is_in_flight("expire"):
        proposer.propose(machine.expire_command(tuple(floors)), "expire")
