"""The leader's side of replication: appends, heartbeats and their responses.

Rules:

1. Appends are sent before the leader's own sync. The leader counts itself after that sync.
2. A response counts only in its term and for its sender, and never lowers the match index. A
   rejection of an index that is no longer in doubt is stale and ignored.
3. Heartbeat responses, which do not wait for the disk, reveal lost appends. If they all come after
   the next heartbeat, a follower that makes no progress is probed again once a second.
4. A follower whose entries must be read from disk gets them in small appends, within the host's
   bandwidth budget, unless the quorum needs it. Then it gets them as fast as it can take them.
5. Only the response to the newest heartbeat, compared with the progress when that was sent, can prove
   that a follower lost acknowledged entries. Any other message may have been reordered.
6. Entries and snapshot chunks are sent again only on evidence that they were lost, never because
   time has passed. On a slow link a second copy would delay the responses further.
7. An idle group sends fewer heartbeats. Election timeouts count from the last one, so failover takes no
   longer. An entry, a missed response or a measured delay brings the usual rate back. From feature
   level 4 an idle group is quiesced instead, as soon as its links confirm it (`quiet.py`).
8. A follower whose sync stalls still gets one append per heartbeat, up to the window's bytes, also
   during a probe. Its node may lead other groups, which need current metadata.
9. A damaged follower may hold appends unacknowledged until they can replace its tail (`follower.py`, rule 9).
   They may exceed the window, so it is reopened after each round without progress while that tail is longer.
10. Damage may spread to the entry at the match index, and no repair joins a conflicting tail. So the match index is
    then searched for again, as an exception to rule 2. It was below this term's entries, and has committed nothing.
"""

from typing import Final

from raftq.base.ids import NEVER, NOBODY, Index, Micros, ReplicaId
from raftq.base.limits import CATCH_UP_CHUNK_BYTES, CATCH_UP_INFLIGHT_BYTES, IDLE_GROUP_US, MAX_APPEND_BYTES
from raftq.errors import Corrupted
from raftq.log.raft import deferred, reads, transfer
from raftq.log.raft.commit import advance_commit, append, log_time, update_progress
from raftq.log.raft.entry import NOOP
from raftq.log.raft.membership import Membership
from raftq.log.raft.messages import NO_ROUND, Amnesiac, Append, AppendReply, Heartbeat, HeartbeatReply
from raftq.log.raft.progress import FollowerProgress, ReplicationStage
from raftq.log.raft.replica import NO_CHECKPOINT, Replica, Role
from raftq.log.raft.snapshots import begin_snapshot, request_chunk
from raftq.log.raft.timing import next_heartbeat

_LATE_REPLIES_MAX: Final = 20


def become_leader(leader: Replica) -> None:
    now = leader.now
    leader.role = Role.LEADER
    leader.leader = leader.replica
    leader.votes = {}
    leader.election_deadline = leader.fast_deadline = NEVER
    leader.held_append = None
    leader.incoming = None
    leader.reads_requested = []
    leader.reads_waiting.clear()
    leader.term_start = Index(leader.log.last_index + 1)
    leader.recent_ends.clear()
    leader.recent_ends.append(leader.term_start)
    leader.matches = {leader.replica: leader.persistence.index}
    leader.progress = {}
    leader.checkpoint_claim = max(leader.checkpoints.items(), default=NO_CHECKPOINT)
    update_progress(leader, leader.term_start)
    append(leader, NOOP, (), log_time(leader))
    leader.heartbeat_at = next_heartbeat(now, leader.timing.heartbeat)
    broadcast_heartbeat(leader)


# --- Out ------------------------------------------------------------------------------------------


def flush(leader: Replica) -> None:
    """Send every replica what it may be sent. Called once per Ready."""
    if leader.reads_requested and leader.commit_index >= leader.term_start:
        broadcast_heartbeat(leader)
    last, now = leader.log.last_index, leader.now
    leader.next_deferred_send = NEVER
    shared: Append | None = None
    for progress in leader.progress.values():
        if progress.next > last:
            continue
        # A deferred follower is not needed for the quorum, and gets its entries a little later, in bulk.
        if now < (due_at := deferred.due_at(leader, progress)):
            leader.next_deferred_send = min(leader.next_deferred_send, due_at)
            continue
        # The in-flight window bounds this loop.
        while progress.next <= last and progress.may_send():
            shared = send_entries(leader, progress, shared)
            if shared is None:
                break
        if progress.is_deferred and progress.next > last:
            deferred.sent_all(leader, progress)


def has_more(leader: Replica) -> bool:
    """Whether `flush` would send entries."""
    last, now = leader.log.last_index, leader.now
    for progress in leader.progress.values():
        if progress.next <= last and now >= deferred.due_at(leader, progress) and progress.may_send():
            return True
    return False


def send_entries(leader: Replica, progress: FollowerProgress, like: Append | None) -> Append | None:
    """Send one append from `next` on. None if it must wait, or a snapshot starts instead.

    `like` is the append just sent to another replica: this one usually needs the same entries.
    """
    log = leader.log
    index = progress.next
    if progress.stage is ReplicationStage.PROBE and progress.inflight:
        index = Index(progress.inflight[-1][0] + 1)  # Rule 8.
    previous = Index(index - 1)
    throttled = False
    if like is not None and like.prev_index == previous:
        message = Append(like.sender, progress.replica, *like[2:])
    else:
        # Check the throttle first, so that a follower that must wait costs no disk read.
        throttled = not log.is_recent(index) and _has_quorum_without(leader, progress)
        if throttled and (progress.inflight_bytes >= CATCH_UP_INFLIGHT_BYTES or not leader.allowance.may_spend()):
            return None
        before = log.before(index)  # The previous entry's term and hash; None if compacted.
        if before is None:
            begin_snapshot(leader, progress)
            return None
        limit = CATCH_UP_CHUNK_BYTES if throttled else MAX_APPEND_BYTES
        try:
            entries = tuple(log.entries(index, Index(log.last_index + 1), limit))
        except Corrupted, LookupError:
            log.note_damage(index)
            return None
        message = Append(leader.replica, progress.replica, leader.term, previous, *before, leader.commit_index, entries)
    leader.send_now.append(message)
    entries = message.entries
    last = entries[-1]
    size = last.size if len(entries) == 1 else sum([entry.size for entry in entries])
    progress.sent(last.index, size)
    if throttled:
        leader.allowance.spent(size)
    return message


def _has_quorum_without(leader: Replica, progress: FollowerProgress) -> bool:
    """Whether the other active replicas form a quorum that has reached the commit index."""

    def active(replica: ReplicaId) -> bool:
        known = leader.progress.get(replica)
        return known is not None and leader.is_responding(known)

    others = {
        replica: match
        for replica, match in leader.matches.items()
        if replica == leader.replica or (replica != progress.replica and active(replica))
    }
    return leader.electorate.committed(others) >= leader.commit_index


def send_empty(leader: Replica, progress: FollowerProgress) -> None:
    """Send an empty append, to check whether the logs match just before `next`."""
    before = leader.log.before(progress.next)
    if before is None:
        begin_snapshot(leader, progress)
        return
    leader.send_now.append(
        Append(
            leader.replica, progress.replica, leader.term, Index(progress.next - 1), *before, leader.commit_index, ()
        )
    )


def broadcast_heartbeat(leader: Replica) -> None:
    leader.round += 1
    for progress in leader.progress.values():
        _heartbeat(leader, progress)
    if leader.reads_requested:
        reads.round_begins(leader)
        # A sole voter confirms its reads at once.
        reads.confirm(leader)


def send_heartbeat(leader: Replica, progress: FollowerProgress) -> None:
    """Send one follower a heartbeat in a round of its own, so that its response is unambiguous."""
    leader.round += 1
    _heartbeat(leader, progress)


def _heartbeat(leader: Replica, progress: FollowerProgress) -> None:
    progress.sent_round = leader.round
    progress.sent_match = progress.match
    progress.sent_next = progress.next
    progress.sent_commit = leader.commit_index
    # Followers compare this digest of the state machine with their own.
    checkpoint_index, checkpoint_digest = leader.checkpoint_claim
    leader.send_now.append(
        Heartbeat(
            leader.replica,
            progress.replica,
            leader.term,
            leader.round,
            leader.commit_index,
            leader.commit_chain,
            checkpoint_index,
            checkpoint_digest,
        )
    )


# --- In -------------------------------------------------------------------------------------------


def on_append_reply(leader: Replica, message: AppendReply) -> None:
    if leader.role is not Role.LEADER or message.term != leader.term:
        return
    progress = leader.progress.get(message.sender)
    if progress is None:
        return
    progress.last_contact = leader.now
    leader.clocks.observe_delayed(message.sender, message.wall - leader.now)
    if not message.success:
        _refused(leader, progress, message)
        return
    match = message.match_index
    if match > leader.log.last_index:
        return
    # A probe has several appends only if it has arrived (rule 8).
    arrived = progress.inflight[-1][0] if len(progress.inflight) > 1 else message.last_index
    if match > progress.match:
        progress.acknowledged(match)
        if progress.round_acked <= progress.snapshot_round:
            progress.damaged = not message.whole  # `whole`: its log and state machine are intact.
        if not progress.amnesiac:  # It has not lost entries that it had acknowledged.
            leader.matches[message.sender] = match
            before = leader.commit_index
            if match > before:
                advance_commit(leader)
                if progress.is_deferred and leader.commit_index > before:
                    deferred.choose(leader)
    if progress.stage is not ReplicationStage.REPLICATE and match >= progress.next - 1:
        # It may still need a snapshot; `send_entries` finds that out.
        progress.begin_replicate(arrived)
    if leader.transfer_to == message.sender:
        transfer.maybe_send_timeout_now(leader)


def _refused(leader: Replica, progress: FollowerProgress, message: AppendReply) -> None:
    """Probe again from the highest index at which the logs may match."""
    refused = message.refused_index
    if _is_match_unreadable(leader, progress, message):
        progress.match = Index(0)
        leader.matches.pop(progress.replica, None)
    if progress.stage is ReplicationStage.SNAPSHOT or not progress.match < refused < progress.next:
        # Stale: a follower keeps what it has acknowledged.
        return
    if progress.stage is ReplicationStage.PROBE and refused != progress.next - 1:
        return
    hint = min(message.hint_index, Index(refused - 1))
    agreed = leader.log.last_at_most(hint, message.hint_term)
    progress.begin_probe(Index(max(progress.match, agreed) + 1))


def _is_match_unreadable(leader: Replica, progress: FollowerProgress, refusal: AppendReply) -> bool:
    """Whether a damaged follower refuses a probe at its match index, before a tail that may conflict (rule 10)."""
    return (
        progress.stage is ReplicationStage.PROBE
        and not refusal.whole
        and refusal.refused_index == progress.match == progress.next - 1
        and progress.match < min(leader.term_start, refusal.last_index)
    )


def on_heartbeat_reply(leader: Replica, message: HeartbeatReply) -> None:
    if leader.role is not Role.LEADER or message.term != leader.term:
        return
    progress = leader.progress.get(message.sender)
    if progress is None:
        return
    progress.last_contact = leader.now
    leader.clocks.observe(message.sender, message.wall - leader.now)
    if message.round == NO_ROUND:  # No heartbeat caused it; it only shows that the sender lives.
        return
    if message.round > progress.round_acked:
        progress.round_acked = message.round
        if leader.reads_waiting:
            reads.confirm(leader)
    if message.round > progress.snapshot_round:
        progress.damaged = not message.whole
    if message.round != progress.sent_round:
        _on_late_reply(leader, progress, message)
        return
    progress.late_replies = 0
    if leader.departing and _knows_of_removal(leader, progress, message.last_index):
        del leader.progress[progress.replica]
        del leader.departing[progress.replica]
        return
    if message.last_index < progress.sent_match:
        _mark_amnesiac(leader, progress, message.last_index)
        return
    if progress.match < leader.log.last_index or progress.stage is not ReplicationStage.REPLICATE:
        _resend_if_lost(leader, progress, message)
        if message.last_index < leader.log.last_index:
            progress.arrived(message.last_index)
    if leader.transfer_to == message.sender:
        transfer.maybe_send_timeout_now(leader)


def _on_late_reply(leader: Replica, progress: FollowerProgress, reply: HeartbeatReply) -> None:
    """Count a late heartbeat response, and probe again if the follower has acknowledged nothing for many rounds.

    If the round trip exceeds the heartbeat interval, every response is late, and none shows a loss.
    """
    progress.late_replies += 1
    if progress.late_replies < _LATE_REPLIES_MAX:
        return
    progress.late_replies = 0
    if progress.stage is not ReplicationStage.REPLICATE:
        _resend_if_lost(leader, progress, reply)
    elif progress.inflight:
        _on_no_progress(leader, progress, reply)


def _on_no_progress(leader: Replica, progress: FollowerProgress, reply: HeartbeatReply) -> None:
    """Ask for the response to the appends in flight again, and send more if the follower may hold them (rule 9)."""
    send_empty(leader, progress)
    if not reply.whole and reply.last_index >= progress.next:
        progress.reopen_window()


def _knows_of_removal(leader: Replica, progress: FollowerProgress, last_index: Index) -> bool:
    """Whether a removed member has the entry that removed it, and knows that it is committed."""
    departure = leader.departing.get(progress.replica)
    return (
        departure is not None
        and progress.match >= departure.index
        and last_index >= progress.sent_commit >= departure.index
    )


def _mark_amnesiac(leader: Replica, progress: FollowerProgress, last_index: Index) -> None:
    """Stop counting a follower that has lost entries which it acknowledged, and tell it so."""
    leader.wake()
    progress.amnesiac = True
    leader.matches.pop(progress.replica, None)
    leader.send_now.append(Amnesiac(leader.replica, progress.replica, leader.term))
    # Keep replicating to it, from the end of the log that it still has.
    progress.match = Index(0)
    progress.begin_probe(Index(last_index + 1))


def _resend_if_lost(leader: Replica, progress: FollowerProgress, reply: HeartbeatReply) -> None:
    """After a heartbeat response, resend whatever may have been lost in either direction."""
    stage, last_index = progress.stage, reply.last_index
    if stage is ReplicationStage.PROBE:
        if progress.paused or progress.inflight or progress.next > leader.log.last_index:
            send_empty(leader, progress)
        return
    if stage is ReplicationStage.SNAPSHOT:
        if progress.chunk_requested:
            # Give the host one heartbeat round before requesting the chunk again.
            progress.chunk_requested = False
        elif reply.round > progress.chunk_round:
            # The response to the chunk would have come before that to a later heartbeat.
            request_chunk(leader, progress)
        return
    if last_index < progress.sent_next - 1:
        # Appends sent before the heartbeat did not arrive.
        progress.begin_probe(Index(max(progress.match, last_index) + 1))
    elif progress.match == progress.sent_match and progress.match < progress.sent_next - 1:
        # All appends arrived, but no response came for a whole round. It may have been lost.
        _on_no_progress(leader, progress, reply)


def on_amnesiac(leader: Replica, message: Amnesiac) -> None:
    """Handle a follower's report that it lost durable state (it is *amnesiac*) and must not be counted."""
    progress = leader.progress.get(message.sender)
    if leader.role is Role.LEADER and message.term == leader.term and progress is not None:
        progress.amnesiac = True
        leader.matches.pop(message.sender, None)


# --- Timers and links ---------------------------------------------------------------------------


def heartbeat_due(leader: Replica) -> None:
    now = leader.now
    leader.is_idle = _is_idle(leader)
    leader.is_quiet &= leader.is_idle
    after = max(now, leader.replaced_heartbeat_at)
    leader.heartbeat_at = next_heartbeat(after, _heartbeat_interval(leader))
    if not has_active_quorum(leader, leader.electorate):
        leader.become_follower(leader.term, NOBODY)
        return
    if now >= leader.transfer_deadline:
        transfer.abort(leader)
        if leader.role is not Role.LEADER:
            return
    for former in [at for at, departure in leader.departing.items() if now >= departure.until]:
        del leader.progress[former]
        del leader.departing[former]
    for progress in leader.progress.values():
        progress.lag.sample(progress.match, leader.log.last_index, leader.appended_at, now)
    deferred.choose(leader)
    leader.recent_ends.append(leader.log.last_index)
    broadcast_heartbeat(leader)


def _is_idle(leader: Replica) -> bool:
    """Whether the next heartbeat has nothing to announce, repair or wait for."""
    last = leader.log.last_index
    return (
        leader.now - leader.appended_at >= IDLE_GROUP_US
        and leader.commit_index == leader.persistence.index == last
        and leader.transfer_to == NOBODY
        and not leader.departing
        and not leader.reads_waiting
        and all(
            progress.match == last
            and progress.stage is ReplicationStage.REPLICATE
            and not progress.damaged
            and leader.is_responding(progress)
            for progress in leader.progress.values()
        )
    )


def _heartbeat_interval(leader: Replica) -> int:
    timing = leader.timing
    if leader.is_quiet:
        return timing.quiet_heartbeat
    may_skip = (
        leader.is_idle
        and not leader.delays.exchange
        and all(each.round_acked == each.sent_round for each in leader.progress.values())
    )
    return timing.idle_heartbeat if may_skip else timing.heartbeat


def has_active_quorum(leader: Replica, membership: Membership) -> bool:
    """CheckQuorum: whether a quorum has responded within the longest election timeout.

    The first response in a term, or on a new link, takes a round trip more.
    """
    active = {
        replica: leader.now - progress.last_contact
        <= 2 * leader.silence_limit(replica) + leader.delays.round_trip_to(replica)
        and not progress.amnesiac
        for replica, progress in leader.progress.items()
    }
    active[leader.replica] = True
    return membership.has_quorum(active)


def peer_delayed(leader: Replica, replica: ReplicaId, micros: int) -> None:
    """Record that the responses of `replica` were stuck behind other data for `micros`."""
    progress = leader.progress.get(replica)
    if progress is not None:
        progress.last_contact = min(Micros(progress.last_contact + micros), leader.now)


def link_down(leader: Replica, replica: ReplicaId) -> None:
    """Treat the appends in flight as lost, and pause until the link is back or a heartbeat response arrives."""
    leader.wake()
    progress = leader.progress.get(replica)
    if progress is not None and progress.stage is ReplicationStage.REPLICATE:
        progress.begin_probe(Index(progress.match + 1))
        progress.paused = True
        for other in leader.progress.values():
            other.stop_deferring()


def link_up(leader: Replica, replica: ReplicaId) -> None:
    """Resume replication without waiting for the next heartbeat."""
    progress = leader.progress.get(replica)
    if progress is None:
        return
    leader.wake()
    if progress.stage is ReplicationStage.SNAPSHOT:
        request_chunk(leader, progress)
    elif progress.stage is ReplicationStage.REPLICATE:
        progress.begin_probe(Index(progress.match + 1))
    else:
        progress.begin_probe(progress.next)
    send_heartbeat(leader, progress)
