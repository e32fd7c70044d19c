"""Leadership transfer: on request, or because the leader was removed from the voters.

Rules:

1. The transferee must be a voter of the current configuration that has reported an intact log; any
   other would not campaign. It is sent TimeoutNow once it has the whole log.
2. The leader accepts proposals until the transferee has everything that was committed when it was
   chosen. Then proposals are blocked, which leaves about one round trip of entries to send.
3. A transfer is aborted an election timeout after the first request, plus the measured time for the
   transferee to catch up and campaign. Another request changes the transferee but not the deadline;
   otherwise a removed leader could stay indefinitely.
4. A removed leader transfers to the voter with the highest match index, preferring undamaged ones.
   It steps down at the deadline even if the transfer fails.
"""

from raftq.base.ids import NEVER, NOBODY, Micros, ReplicaId
from raftq.log.raft.messages import TimeoutNow
from raftq.log.raft.replica import Replica


def begin(leader: Replica, to: ReplicaId) -> bool:
    """Start a transfer to `to`, replacing any current transferee. False if `to` cannot lead."""
    progress = leader.progress.get(to)
    if to not in leader.log.membership.voters or progress is None:
        return False
    if progress.amnesiac or progress.damaged:
        return False
    _begin(leader, to)
    return True


def _begin(leader: Replica, to: ReplicaId) -> None:
    leader.wake()
    if leader.transfer_to == NOBODY:
        leader.transfer_deadline = Micros(leader.now + leader.timing.election_max + _exchanges(leader, to))
    if leader.transfer_to != to:
        leader.transfer_to = to
        leader.transfer_goal = leader.commit_index
        leader.progress[to].stop_deferring()
    maybe_send_timeout_now(leader)


def _exchanges(leader: Replica, to: ReplicaId) -> int:
    """Three exchanges: the transferee reaches its goal, reaches the end of the log, and asks for votes.

    If it has been quick, this leader's own slow disk does not matter.
    """
    delays = leader.delays
    exchange = max(delays.exchange, delays.round_trip_to(to) + 2 * delays.sync)
    return 3 * min(exchange, 2 * max(leader.progress[to].lag.recent, default=NEVER))


def blocks_proposals(leader: Replica) -> bool:
    """Whether the transferee has nearly caught up, so that proposals must wait."""
    progress = leader.progress.get(leader.transfer_to)
    return progress is None or progress.match >= leader.transfer_goal


def maybe_send_timeout_now(leader: Replica) -> None:
    """Tell the transferee to campaign if it has the whole log."""
    progress = leader.progress.get(leader.transfer_to)
    if progress is not None and progress.match == leader.log.last_index:
        leader.transferee, leader.transferee_term = progress.replica, leader.term
        leader.send_now.append(TimeoutNow(leader.replica, progress.replica, leader.term))


def retire(leader: Replica) -> None:
    """This leader's removal is committed: transfer to the most up-to-date voter."""
    if leader.transfer_to == NOBODY:
        matches, progress = leader.matches, leader.progress

        def preference(voter: ReplicaId) -> tuple[bool, int]:
            return not progress[voter].damaged, matches.get(voter, 0)

        _begin(leader, max(leader.log.membership.voters, key=preference))


def abort(leader: Replica) -> None:
    """The transferee did not take over in time."""
    leader.transfer_to = NOBODY
    leader.transfer_deadline = NEVER
    log = leader.log
    retired = not log.membership.is_voter(leader.replica)
    if retired and leader.commit_index >= log.membership_index:
        leader.become_follower(leader.term, NOBODY)
