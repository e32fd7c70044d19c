"""Chooses the deferred followers, which get new entries slightly later and in bulk.

A quorum is enough to commit. Sending to no more at first ("thrifty" in Moraru, Andersen, Kaminsky:
There Is More Consensus in Egalitarian Parliaments, SOSP 2013) saves the other followers a wake-up, a
write and a sync for each small entry, and saves the leader their responses. The commit rule is unchanged.

1. After an append that brings it up to date, a deferred follower is sent no entries for
   `Replica.defer_us` (0 disables deferring). That bounds the extra latency if another follower stalls.
2. A follower that cannot be sent everything at once is not delayed, so it catches up at full speed.
3. The choice is made at each heartbeat if the log has grown, and whenever a deferred follower's
   response commits an entry, since it then overtook another. A broken link cancels all deferring
   until the next choice.
4. A follower is deferred only if a quorum of other replicas, which may include the leader, has what
   the log held a few heartbeats ago. The target of a leadership transfer is never deferred.
5. At a low rate, rule 1 would still send each entry alone. So a few entries wait for the next
   heartbeat, as long as the others commit each within a third of `defer_us`. Once a second this
   rule is suspended for one entry, so that the follower can overtake another.
6. That heartbeat makes followers write and apply what has waited, which slows an entry in flight. So if
   it is almost due when the last entry commits, it is sent early. The next one is on time again.
"""

from typing import Final

from raftq.base.ids import Micros
from raftq.base.limits import SECOND
from raftq.log.raft.progress import FollowerProgress, ReplicationStage
from raftq.log.raft.replica import Replica

_FEW_ENTRIES: Final = 8
_EARLY_US_MAX: Final = 12_500
_RESPONSE_US: Final = 1_000
"""The early heartbeat of rule 6 waits this long, so that the entry's responses go first."""


def due_at(leader: Replica, progress: FollowerProgress) -> Micros:
    """When a follower that lacks entries may be sent them, unless a heartbeat comes first."""
    last = leader.log.last_index
    if (
        not progress.is_deferred
        or progress.stage is not ReplicationStage.REPLICATE
        or progress.next <= max(leader.recent_ends[-1], last - _FEW_ENTRIES)
    ):
        return progress.deferred_until
    until: int = progress.race_at
    if leader.commit_index < last:
        until = min(until, leader.uncommitted_since + leader.defer_us // 3)
    return Micros(max(until, progress.deferred_until))


def sent_all(leader: Replica, progress: FollowerProgress) -> None:
    """Record that a deferred follower was sent the end of the log, and start its next delay."""
    progress.deferred_until = Micros(leader.now + leader.defer_us)
    if leader.now >= progress.race_at and leader.commit_index < leader.log.last_index:
        progress.race_at = Micros(leader.now + SECOND)


def all_committed(leader: Replica) -> None:
    """Send the next heartbeat early if it is almost due, now that the last entry has committed (rule 6)."""
    soon = Micros(leader.now + _RESPONSE_US)
    if (
        leader.defer_us
        and 0 < leader.heartbeat_at - soon <= min(leader.timing.heartbeat // 4, _EARLY_US_MAX)
        and leader.log.last_index - leader.recent_ends[-1] <= _FEW_ENTRIES
    ):
        leader.replaced_heartbeat_at, leader.heartbeat_at = leader.heartbeat_at, soon


def choose(leader: Replica) -> None:
    """Defer the followers that are furthest behind; in a tie, those that are deferred already."""
    if not leader.defer_us or leader.log.last_index == leader.recent_ends[-1]:
        return
    expected = leader.recent_ends[0]
    relied_on = {replica: match >= expected for replica, match in leader.matches.items()}
    for progress in sorted(leader.progress.values(), key=_usefulness):
        keeps_up = relied_on.pop(progress.replica, False)
        if progress.replica != leader.transfer_to and leader.electorate.has_quorum(relied_on):
            progress.is_deferred = True
        else:
            progress.stop_deferring()
            relied_on[progress.replica] = keeps_up


def _usefulness(progress: FollowerProgress) -> tuple[int, bool]:
    return progress.match, not progress.is_deferred
