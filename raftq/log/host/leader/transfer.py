"""Chooses the follower to transfer leadership to, and starts a transfer when the leader's disk is in trouble.

A leader whose sync stalls for an election timeout transfers to a follower that is demonstrably faster.
If all disks are slow it keeps leading, because an election would only add syncs. A leader whose disk is full
notifies the server, which looks for a node with free space. Both are rate-limited.
"""

from collections.abc import Callable, Container
from typing import Final

from raftq.base.ids import Micros, ReplicaId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.log.host.view import ReplicaView
from raftq.log.raft import Raft, Role
from raftq.log.raft.progress import LAGS_KEPT
from raftq.log.raft.status import FollowerStatus

_log = logger("raftq.host")

FULL_RETRY_US: Final = 2 * SECOND
"""How often a full disk is reported again while no other node has space."""

_FASTER: Final = 3
"""A transferee must need less than the leader's stalled sync divided by this."""


def _healthy_voters(leader: Raft) -> list[FollowerStatus]:
    """The voters that responded recently and report no damage or lost state."""
    voters = leader.membership.voters
    return [
        each
        for each in leader.status().followers
        if each.replica in voters
        and each.silent < leader.silence_limit(each.replica)
        and not (each.amnesiac or each.damaged)
    ]


def choose_transferee(
    leader: Raft, *, rotation: int = 0, among: Container[ReplicaId] | None = None
) -> ReplicaId | None:
    """A healthy voter that has caught up, or else the one with the highest match index.

    `rotation` picks among those that have caught up, to spread many groups across the nodes.
    """
    followers = [each for each in _healthy_voters(leader) if among is None or each.replica in among]
    complete = [each for each in followers if each.caught_up]
    # In an idle group everyone has caught up, also a replica that took seconds to do so.
    complete = [each for each in complete if _was_quick(leader, each.replica)] or complete
    if complete:
        return complete[rotation % len(complete)].replica
    best = max(followers, key=lambda follower: follower.match_index, default=None)
    return best.replica if best is not None else None


def _was_quick(leader: Raft, follower: ReplicaId) -> bool:
    lags = leader.progress[follower].lag.recent
    return not lags or lags[-1] <= leader.timing.election_min


def _faster_followers(leader: Raft, sync_age: int, *, was_slow: bool) -> set[ReplicaId]:
    """Return the followers that have synced more than the leader, in a fraction of its waiting time.

    After a sudden stall their last entry is proof enough. But if this disk `was_slow` before, all may be
    erratic and the follower merely lucky, so it must have been faster many times in a row.
    """
    needed = LAGS_KEPT if was_slow else 1
    return {
        replica
        for replica, progress in leader.progress.items()
        if progress.match > leader.durable_index
        and len(lags := list(progress.lag.recent)[-needed:]) == needed
        and _FASTER * max(lags) <= sync_age
    }


class LeadershipTransfer:
    """Starts one replica's leadership transfers, on request or because its disk is stalled or full."""

    def __init__(
        self, group: ReplicaView, *, transfer: Callable[[str], None], on_disk_full: Callable[[], None]
    ) -> None:
        self._group = group
        self._transfer = transfer
        self._on_disk_full = on_disk_full
        self._stalled_again_at = Micros(0)
        self._full_again_at = Micros(0)

    def begin(self, *, reachable: Container[str]) -> str | None:
        """Start a transfer to a `reachable` node, and return that. None if none is suitable, or this is no leader."""
        group = self._group
        if group.raft.role is not Role.LEADER:
            return None
        among = {replica for replica, node in group.nodes.items() if node in reachable}
        best = choose_transferee(group.raft, rotation=group.group, among=among)
        if best is None:
            return None
        transferee = group.nodes[best]
        self._transfer(transferee)
        return transferee

    def has_transferee_on(self, node: str) -> bool:
        """Whether the replica on `node` has caught up and could lead at once."""
        group = self._group
        return group.leading and any(
            group.nodes.get(each.replica) == node and each.caught_up for each in _healthy_voters(group.raft)
        )

    def check_disk(self, now: Micros) -> None:
        """Report a full disk, or transfer leadership if a sync stalls. Call it at least once per heartbeat."""
        group = self._group
        if group.log.is_full and now >= self._full_again_at:
            self._full_again_at = Micros(now + FULL_RETRY_US)
            self._on_disk_full()
        sync_age = group.delays.pauses.deduct(group.log.sync_age(now), now)
        shortest = group.raft.timing.election_min
        if sync_age < shortest or now < self._stalled_again_at:
            return
        was_slow = group.delays.syncs.recurring(now) >= shortest
        faster = _faster_followers(group.raft, sync_age, was_slow=was_slow)
        best = choose_transferee(group.raft, rotation=group.group, among=faster)
        if best is not None and best in group.nodes:
            self._stalled_again_at = Micros(now + group.raft.timing.election_max)
            _log.warning("disk stalled, transferring leadership", group=group.group, to=best)
            self._transfer(group.nodes[best])
