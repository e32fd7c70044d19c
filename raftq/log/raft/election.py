"""Elections: when to campaign, and how to vote.

    FOLLOWER --- timeout, or link lost + delay ---> PRE_CANDIDATE --- pre-vote won ---> CANDIDATE
        ^                                                |                                  |
        +------ a message from the leader, defeat, or a higher term ------------------------+---> LEADER

Rules:

1. A pre-vote changes no durable state and waits for no sync. A voter grants it only if it has had no
   contact with a leader of its term for the minimum election timeout, or has lost that leader's link.
   A leader that gets a pre-vote request also sends a heartbeat, which ends the campaign.
2. A real vote depends only on term, vote and log, and is sent once it is durable. The candidate's
   requests and its vote for itself wait for the same sync.
3. A replica neither starts a term nor grants a pre-vote while its term and vote are not durable.
   Otherwise a stalled disk would raise the term at every timeout and depose healthy leaders. A
   stalled candidate waits in its term, which costs nothing: its requests have not been sent yet.
4. Only the voters of the candidate's configuration count, once each. Every replica responds, even a
   learner: an entry that it lacks may have made it a voter, and the group may need its vote.
5. Fast failover: a voter that loses the link to its active leader campaigns after
   5 ms + 30 ms * rank + 0..10 ms. The rank is its position among the remaining voters, rotated by the
   term, which avoids split votes. Granting a pre-vote postpones its own campaign by 50 ms. After a
   defeat it retries with the same delay, for one minimum election timeout in all. Then normal timeouts
   apply, so a voter that is alone in having lost the leader does not keep campaigning at that rate.
6. A voter that refuses a pre-vote only because its own log is newer campaigns after 5 ms * rank,
   where neither the requester nor the silent leader has a rank. A pre-candidate whose timeout has
   been stretched repeats its requests, which may have been lost or refused as too early.
7. Two pre-candidates whose requests cross both win the pre-vote and split the vote, and a slow network
   repeats that term after term. So one that was a candidate in its current term withdraws when it
   grants a pre-vote to a lower id.
8. Slow is not dead. A follower waits for its leader as long as that node's recent pauses require. The
   times in rule 5 and the timeout of a campaign grow by the measured round trip and sync time. A voter's
   timeout begins when its vote is durable, because only then is the vote sent. For the measured time
   of one exchange after that, it grants no pre-vote. Pauses delay its campaigns, never its vote.
9. A vote counts however late it comes. A candidate that has timed out, and has since met neither a
   leader nor a higher term, resumes its candidacy. Its log cannot have changed through a leader of that
   term, so the vote is as valid as a prompt one. One slow disk thus costs time, but no further term.
"""

from raftq.base.ids import NEVER, NOBODY, Micros, ReplicaId, Term
from raftq.base.limits import (
    FAST_ELECTION_BASE_US,
    FAST_ELECTION_JITTER_US,
    FAST_ELECTION_RANK_US,
    PREVOTE_GRANTED_PAUSE_US,
)
from raftq.log.raft import follower, replication
from raftq.log.raft.messages import NO_ROUND, Message, TimeoutNow, VoteReply, VoteRequest
from raftq.log.raft.replica import LONG_AGO, Replica, Role


def start(voter: Replica) -> None:
    """Arm the election timer after recovery. A sole voter campaigns at once."""
    voter.draw_election_timeout()
    if voter.may_campaign and voter.electorate.has_quorum({voter.replica: True}):
        voter.election_deadline = voter.now


def tick(voter: Replica) -> None:
    now = voter.now
    if now >= voter.fast_deadline:
        pre_campaign(voter)
    elif now >= voter.election_deadline and not _extends_timeout(voter):
        voter.fast_until = LONG_AGO
        pre_campaign(voter)


def _extends_timeout(voter: Replica) -> bool:
    """Give a leader whose node has been pausing more time. False if it has had that time."""
    shortest, limit = voter.timing.election_min, voter.silence_limit(voter.leader)
    until = Micros(voter.contact + voter.election_timeout * limit // shortest)
    if limit == shortest or until <= voter.now:
        return False
    voter.election_deadline = until
    return True


def peer_delayed(voter: Replica, peer: ReplicaId, micros: int) -> None:
    """Messages of `peer` were stuck behind other data for `micros`: that time was no silence.

    The leader cannot tell a slow link from a dead follower either, so it gets a response. That belongs
    to no heartbeat round, and so confirms no read.
    """
    if peer != (voter.leader or voter.vote):
        return
    voter.contact = min(Micros(voter.contact + micros), voter.now)
    latest = voter.now + voter.election_timeout
    voter.election_deadline = max(voter.election_deadline, Micros(min(voter.election_deadline + micros, latest)))
    follower.reply_to_heartbeat(voter, peer, NO_ROUND)


def other_voters(voter: Replica) -> list[ReplicaId]:
    membership = voter.electorate
    return [peer for peer in voter.membership_others if membership.is_voter(peer)]


def pre_campaign(voter: Replica) -> None:
    """Start a pre-vote."""
    voter.wake()
    voter.fast_deadline = NEVER
    voter.draw_election_timeout()
    voter.leader = voter.transferee = NOBODY
    if voter.may_campaign and (voter.vote == NOBODY or _is_durable(voter)):
        _begin_pre_vote(voter)


def _begin_pre_vote(voter: Replica) -> None:
    if voter.role is Role.CANDIDATE:
        voter.earlier_votes = voter.votes
    voter.role = Role.PRE_CANDIDATE
    voter.votes = {voter.replica: True}
    _request_votes(voter, Term(voter.term + 1), pre=True)
    if voter.electorate.has_quorum(voter.votes):
        campaign(voter)


def campaign(voter: Replica) -> None:
    """Become a candidate in the next term, unless the current term and vote are not durable yet."""
    if not _is_durable(voter):
        return
    fast_until = voter.fast_until
    voter.become_follower(Term(voter.term + 1), NOBODY)
    voter.fast_until = fast_until
    voter.draw_election_timeout()
    voter.role = Role.CANDIDATE
    voter.vote = voter.replica
    voter.votes = {}
    _request_votes(voter, voter.term, pre=False)


def _is_durable(voter: Replica) -> bool:
    """Whether the disk has kept up with the term and the vote."""
    persistence = voter.persistence
    return persistence.term == voter.term and persistence.vote == voter.vote


def _request_votes(voter: Replica, term: Term, *, pre: bool) -> None:
    log = voter.log
    out = voter.send_now if pre else voter.send_after
    for peer in other_voters(voter):
        out.append(
            VoteRequest(voter.replica, peer, term, log.last_index, log.last_term, pre, voter.fast_until > voter.now)
        )


def on_vote_request(voter: Replica, message: VoteRequest) -> None:
    if message.pre:
        _on_pre_vote_request(voter, message)
        return
    if message.term > voter.term:
        voter.become_follower(message.term, NOBODY)
    granted = message.term == voter.term and voter.vote in {NOBODY, message.sender} and _may_grant(voter, message)
    if granted:
        voter.vote = message.sender
        voter.await_election()
        voter.fast_deadline = NEVER
        voter.fast_until = LONG_AGO
    out = voter.send_now if message.term < voter.term else voter.send_after
    _reply(voter, message, voter.term, granted=granted, out=out)


def _on_pre_vote_request(voter: Replica, message: VoteRequest) -> None:
    term = message.term
    if message.sender == voter.leader and term > voter.term:
        voter.contact = LONG_AGO  # It has stepped down, however much its node still sends.
    granted = (
        voter.role is not Role.LEADER
        and (term > voter.term or (term == voter.term and voter.vote in {NOBODY, message.sender}))
        and _is_without_leader(voter)
        and _is_durable(voter)
        and _may_grant(voter, message)
    )
    if granted:
        is_retrying = voter.role is Role.PRE_CANDIDATE and voter.vote == voter.replica
        if is_retrying and message.sender < voter.replica:
            voter.become_follower(voter.term, NOBODY)
        pause = voter.timing.scaled(PREVOTE_GRANTED_PAUSE_US) + voter.delays.exchange
        voter.yields_until = later = Micros(voter.now + pause)
        voter.fast_deadline = max(voter.fast_deadline, later)
        voter.election_deadline = max(voter.election_deadline, later)
    elif voter.role is Role.LEADER:
        progress = voter.progress.get(message.sender)
        if progress is not None:
            replication.send_heartbeat(voter, progress)
    elif _is_without_leader(voter) and _has_newer_log(voter, message):
        _campaign_instead(voter, message.sender)
    _reply(voter, message, term if granted else voter.term, granted=granted, out=voter.send_now)


def _is_without_leader(voter: Replica) -> bool:
    return voter.now - voter.contact >= voter.timing.election_min


def _campaign_instead(voter: Replica, requester: ReplicaId) -> None:
    """The requester cannot win, but this voter may. The rank staggers voters that notice together."""
    if not voter.may_campaign or voter.now < voter.yields_until:
        return
    is_stretched = voter.election_deadline > voter.now + voter.timing.election_max
    if voter.role is Role.PRE_CANDIDATE and is_stretched:
        _request_votes(voter, Term(voter.term + 1), pre=True)
    elif voter.role is Role.FOLLOWER:
        step = voter.timing.scaled(FAST_ELECTION_BASE_US) + voter.delays.round_trip
        voter.fast_deadline = Micros(voter.now + step * _rank(voter, requester, voter.leader))


def _may_grant(voter: Replica, message: VoteRequest) -> bool:
    return voter.may_vote and not _has_newer_log(voter, message)


def _has_newer_log(voter: Replica, message: VoteRequest) -> bool:
    """Whether this replica's log is newer than the candidate's."""
    log = voter.log
    return (log.last_term, log.last_index) > (message.last_term, message.last_index)


def _reply(voter: Replica, message: VoteRequest, term: Term, *, granted: bool, out: list[Message]) -> None:
    out.append(VoteReply(voter.replica, message.sender, term, granted, message.pre, voter.wall))


def on_vote_reply(voter: Replica, message: VoteReply) -> None:
    voter.clocks.observe_delayed(message.sender, message.wall - voter.now)
    if message.term > voter.term and not (message.pre and message.granted):
        voter.become_follower(message.term, NOBODY)
        _retry_fast(voter)
        return
    if message.pre:
        counts = voter.role is Role.PRE_CANDIDATE and (
            message.term == voter.term + 1 if message.granted else message.term <= voter.term
        )
    else:
        if message.granted and message.term == voter.term and voter.earlier_votes:
            _resume_candidacy(voter)
        counts = voter.role is Role.CANDIDATE and message.term == voter.term
    if counts:
        _count(voter, message.sender, granted=message.granted)


def _resume_candidacy(voter: Replica) -> None:
    assert voter.vote == voter.replica
    if voter.may_campaign:
        voter.role = Role.CANDIDATE
        voter.votes, voter.earlier_votes = voter.earlier_votes, {}
        voter.fast_deadline = NEVER
        voter.await_election()


def persisted(voter: Replica) -> None:
    """Continue a campaign that was waiting for the term and vote to be synced."""
    if voter.leader != NOBODY or not _is_durable(voter):
        return
    exchange = voter.delays.exchange - voter.delays.own_pause
    if exchange and voter.term > voter.log.last_term:
        # This term's election is still under way, so grant no pre-vote for the next one yet.
        voter.contact = Micros(voter.now + exchange - voter.timing.election_min)
    if voter.role is Role.FOLLOWER and voter.vote != NOBODY:
        voter.await_election()
    elif voter.role is Role.CANDIDATE and not voter.votes.get(voter.replica):
        # The vote requests are sent only now, so restart the timeout.
        voter.draw_election_timeout()
        _count(voter, voter.replica, granted=True)
    elif voter.role is Role.PRE_CANDIDATE and voter.electorate.has_quorum(voter.votes):
        campaign(voter)


def _count(voter: Replica, sender: ReplicaId, *, granted: bool) -> None:
    votes = voter.votes
    # A late rejection of an earlier request does not cancel a granted vote.
    votes[sender] = granted or votes.get(sender, False)
    membership = voter.electorate
    if membership.has_quorum(votes):
        if voter.role is Role.PRE_CANDIDATE:
            campaign(voter)
        else:
            replication.become_leader(voter)
        return
    expected = dict(votes)
    if voter.lost_leader and voter.fast_until > voter.now:
        expected.setdefault(voter.lost_leader, False)
    if membership.is_lost(expected):
        voter.become_follower(voter.term, NOBODY)
        _retry_fast(voter)


def _retry_fast(voter: Replica) -> None:
    """Schedule another campaign after a defeat during fast failover."""
    if voter.fast_until > voter.now and voter.may_campaign:
        voter.fast_deadline = Micros(voter.now + _fast_delay(voter))


def _rank(voter: Replica, *excluded: ReplicaId) -> int:
    """This voter's position among the possible candidates, rotated by the term."""
    candidates = sorted({*other_voters(voter)} - {voter.lost_leader, *excluded} | {voter.replica})
    return (candidates.index(voter.replica) - voter.term) % len(candidates)


def _fast_delay(voter: Replica) -> int:
    rank = _rank(voter)
    return (voter.delays.round_trip + voter.delays.own_pause) * rank + voter.timing.scaled(
        FAST_ELECTION_BASE_US + FAST_ELECTION_RANK_US * rank + voter.draw(FAST_ELECTION_JITTER_US)
    )


def leader_link_lost(voter: Replica, replica: ReplicaId) -> None:
    """Start fast failover. It starts again only after another message from the leader."""
    if voter.role is not Role.FOLLOWER or voter.leader != replica or not voter.leader_link_active:
        return
    voter.wake()
    voter.leader_link_active = False
    voter.contact = LONG_AGO
    voter.lost_leader = replica
    if voter.may_campaign:
        voter.fast_until = Micros(voter.now + voter.timing.election_min + voter.delays.exchange)
        voter.fast_deadline = Micros(voter.now + _fast_delay(voter))


def leader_link_up(voter: Replica, replica: ReplicaId) -> None:
    """The old leader can be reached again, so its vote is worth waiting for."""
    if voter.lost_leader == replica:
        voter.lost_leader = NOBODY


def on_timeout_now(voter: Replica, message: TimeoutNow) -> None:
    """Campaign without a pre-vote. The leader has checked that this log is complete."""
    if message.sender == voter.leader and message.term == voter.term and voter.may_campaign:
        campaign(voter)
