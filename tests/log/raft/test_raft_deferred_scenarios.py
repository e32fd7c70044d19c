"""Stories of followers that the others can do without for a moment."""

import pytest
from raft_scenarios import led

from raftq.base.ids import ReplicaId
from raftq.base.limits import DEFERRAL_US, ELECTION_US_MIN, FAST_ELECTION_BASE_US, HEARTBEAT_US
from raftq.log.raft import Role
from raftq.log.raft.messages import Append, Heartbeat, VoteReply, VoteRequest


def resting(size=3):
    """1 leads a group that has had some load, and those who are spare at the moment."""
    cluster = led(size, rest=DEFERRAL_US)
    one_by_one(cluster, 2 * HEARTBEAT_US // 1_000)
    return cluster, spares(cluster)


def spares(cluster):
    return {at for at, progress in cluster.core(1).progress.items() if progress.is_deferred}


def seen(cluster, kind):
    """A list that is filled with messages of that kind as they leave."""
    messages = []

    def drop(message):
        if type(message) is kind:
            messages.append(message)
        return False

    cluster.drop = drop
    return messages


def one_by_one(cluster, count, *, pace=1_000):
    """Whoever proposes waits for the last one first; when each was committed, in microseconds."""
    times = []
    for number in range(count):
        begun, index = cluster.now, cluster.propose(1, b"%d" % number)
        while cluster.core(1).commit_index < index:
            cluster.advance(pace // 2, latency=pace // 4)
        times.append(cluster.now - begun)
    return times


def one_that_rests(cluster):
    """The spare one of two, when it was sent something a moment ago: its rest has hardly begun."""
    for _ in range(100):
        (late,) = spares(cluster)
        if cluster.core(1).progress[late].deferred_until > cluster.now + DEFERRAL_US * 3 // 4:
            return late
        one_by_one(cluster, 1)
    raise AssertionError("nobody rests")


def test_one_of_two_followers_gets_entries_at_once_and_the_other_in_batches():
    cluster, _ = resting()
    one_by_one(cluster, 5)
    (late,), (needed,) = spares(cluster), {2, 3} - spares(cluster)
    sent = seen(cluster, Append)
    one_by_one(cluster, 40)
    assert [len(append.entries) for append in sent if append.to == needed] == [1] * 40
    few = [len(append.entries) for append in sent if append.to == late]
    assert len(few) < 10
    assert max(few) > 5
    cluster.advance(2 * HEARTBEAT_US)
    assert cluster.converged()


def at_a_low_rate(cluster, count):
    """One entry for each period of deferral. Returns how long each took to commit."""
    times = []
    for _ in range(count):
        cluster.advance(DEFERRAL_US, latency=250)
        times += one_by_one(cluster, 1)
    return times


def test_at_a_low_rate_the_deferred_follower_gets_its_entries_with_the_heartbeats():
    cluster, _ = resting()
    at_a_low_rate(cluster, 5)
    (late,), sent, begun = spares(cluster), seen(cluster, Append), cluster.now
    at_a_low_rate(cluster, 40)
    heartbeats = (cluster.now - begun) // HEARTBEAT_US
    assert len([append for append in sent if append.to == late]) <= heartbeats + 2 < 20
    cluster.advance(HEARTBEAT_US + DEFERRAL_US)
    assert cluster.core(late).last_index == cluster.core(1).last_index


def test_at_a_low_rate_an_entry_does_not_wait_for_the_heartbeat_when_a_follower_falls_silent():
    cluster, _ = resting()
    at_a_low_rate(cluster, 5)
    (needed,) = {2, 3} - spares(cluster)
    cluster.isolate(needed)
    first, *others = at_a_low_rate(cluster, 10)
    assert first <= DEFERRAL_US + 1_000
    assert max(others) <= 1_000


def test_a_follower_applies_one_entry_after_its_sync_and_more_at_once():
    cluster, _ = resting()
    cluster.advance(2 * HEARTBEAT_US)
    cluster.propose(1, bytes(5_000))  # Too much to wait for the next heartbeat.
    one_by_one(cluster, 2)
    (needed,) = {2, 3} - spares(cluster)
    follower = cluster.core(needed)
    cluster[needed].auto_sync = False
    one_by_one(cluster, 1, pace=100)
    assert follower.applied_index == follower.commit_index - 1
    one_by_one(cluster, 1)
    cluster.advance(2 * HEARTBEAT_US)
    assert follower.applied_index == follower.commit_index == follower.last_index


def unapplied_after_each(cluster, follower, body, count):
    """Propose at a low rate; how many committed entries the follower holds back each time."""
    counts = []
    for _ in range(count):
        cluster.propose(1, body)
        cluster.advance(DEFERRAL_US, latency=250)
        counts.append(follower.commit_index - follower.applied_index)
    return counts


@pytest.mark.parametrize(("size", "waits"), [(100, True), (5_000, False)])
def test_a_follower_applies_a_few_small_entries_with_the_next_heartbeat(size, waits):
    cluster, _ = resting()
    at_a_low_rate(cluster, 5)
    (needed,) = {2, 3} - spares(cluster)
    follower = cluster.core(needed)
    most = max(unapplied_after_each(cluster, follower, bytes(size), 20))
    assert 2 <= most <= HEARTBEAT_US // DEFERRAL_US if waits else most == 0
    cluster.advance(HEARTBEAT_US + DEFERRAL_US)
    assert follower.applied_index == cluster.core(1).last_index


def test_a_follower_applies_what_it_held_back_when_its_leader_falls_silent():
    cluster, _ = resting()
    at_a_low_rate(cluster, 5)
    (needed,) = {2, 3} - spares(cluster)
    follower = cluster.core(needed)
    assert any(unapplied_after_each(cluster, follower, b"x", 1)[0] for _ in range(10))
    cluster.isolate(needed)
    cluster.advance(2 * ELECTION_US_MIN + HEARTBEAT_US)
    assert follower.applied_index == follower.commit_index


def test_of_four_followers_two_are_needed():
    _, spare = resting(5)
    assert len(spare) == 2


def test_a_message_is_at_most_a_rest_late_when_the_needed_one_falls_silent():
    cluster, _ = resting()
    one_by_one(cluster, 5)
    (needed,) = {2, 3} - spares(cluster)
    cluster.isolate(needed)
    first, *others = one_by_one(cluster, 20)
    assert first <= DEFERRAL_US + 1_000
    assert max(others) <= 1_000, "who answered is not spare any more"
    assert spares(cluster) == {needed}


def test_no_follower_is_deferred_while_the_leaders_disk_lags():
    cluster, _ = resting()
    cluster[1].auto_sync = False
    for _ in range(8):
        cluster.propose(1)
        cluster.advance(HEARTBEAT_US)
    assert spares(cluster) == set()
    assert max(one_by_one(cluster, 20)) <= 1_000
    cluster.sync(1)
    cluster[1].auto_sync = True
    cluster.advance(2 * HEARTBEAT_US)
    assert len(spares(cluster)) == 1


def test_a_chosen_successor_does_not_rest():
    cluster, _ = resting()
    one_by_one(cluster, 5)
    (late,) = spares(cluster)
    cluster.propose(1, b"new")
    assert cluster.core(1).transfer_leadership(ReplicaId(late))
    assert late not in spares(cluster)
    cluster.tick()
    cluster.advance(3_000)
    assert cluster.core(late).role is Role.LEADER


def test_a_chosen_successor_does_not_rest_while_it_catches_up():
    cluster, spare = resting()
    (late,) = spare
    cluster[late].auto_sync = False
    one_by_one(cluster, 20)
    assert cluster.core(1).transfer_leadership(ReplicaId(late))
    one_by_one(cluster, 2 * HEARTBEAT_US // 1_000)
    assert cluster.core(1).transfer_to == late
    assert late not in spares(cluster)


def test_no_follower_is_deferred_when_a_link_breaks():
    cluster, _ = resting()
    (needed,) = {2, 3} - {one_that_rests(cluster)}
    cluster.crash(needed)
    cluster.core(1).link_lost(ReplicaId(needed))
    assert max(one_by_one(cluster, 20)) <= 1_000


def test_a_lost_append_to_a_deferred_follower_is_resent_at_once():
    cluster, spare = resting()
    (late,) = spare
    core = cluster.core(1)
    cluster.drop = lambda message: type(message) is Append and message.to == late
    assert one_that_rests(cluster) == late
    cluster.drop = lambda message: False
    assert cluster.core(late).last_index < core.last_index
    core.heartbeat_at = cluster.now
    cluster.tick()
    cluster.advance(2_000, latency=250)
    assert core.progress[late].match == core.last_index


@pytest.mark.parametrize(("ahead", "is_early"), [(10_000, True), (20_000, False)])
def test_a_heartbeat_that_is_almost_due_follows_the_commit(ahead, is_early):
    cluster, _ = resting()
    cluster.advance(HEARTBEAT_US)
    core = cluster.core(1)
    due = core.heartbeat_at + HEARTBEAT_US
    cluster.advance(due - ahead - cluster.now)
    sent = seen(cluster, Heartbeat)
    one_by_one(cluster, 1)
    cluster.advance(2_000)
    assert len(sent) == (2 if is_early else 0)
    cluster.advance(ahead)
    assert len(sent) == 2
    assert core.heartbeat_at == due + HEARTBEAT_US


def test_granting_a_pre_vote_postpones_the_voters_own_campaign():
    cluster, _ = resting()
    voter = cluster.core(2)
    cluster.crash(1)
    voter.link_lost(ReplicaId(1))
    term, end = voter.term + 1, voter.log.last_index
    cluster.step(VoteRequest(ReplicaId(3), ReplicaId(2), term, end, voter.log.last_term, pre=True))
    granted, pause = voter.yields_until, voter.fast_deadline
    assert pause >= granted > cluster.now
    less = VoteRequest(ReplicaId(3), ReplicaId(2), term, end - 1, voter.log.last_term, pre=True)
    cluster.step(less)
    assert voter.fast_deadline == pause


@pytest.mark.parametrize("is_told", [True, False], ids=["link lost", "silence"])
def test_the_up_to_date_follower_is_elected_when_a_deferred_one_campaigns_first(is_told):
    cluster, _ = resting()
    one_by_one(cluster, 3)
    (late,), (needed,) = spares(cluster), {2, 3} - spares(cluster)
    assert cluster.core(late).last_index < cluster.core(needed).last_index
    refused = seen(cluster, VoteReply)
    cluster.crash(1)
    if is_told:
        for other in (late, needed):
            cluster.core(other).link_lost(ReplicaId(1))
    else:
        cluster.core(needed).election_deadline += ELECTION_US_MIN
        cluster.advance(ELECTION_US_MIN)
    cluster.core(late).fast_deadline = cluster.now
    cluster.tick()
    cluster.advance(FAST_ELECTION_BASE_US + 3_000)
    assert refused[0].granted is False
    assert cluster.core(needed).role is Role.LEADER
