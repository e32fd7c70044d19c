"""The follower's handling of appends, heartbeats and snapshot chunks.

Rules:

1. A message from a lower term gets a response with the current term, so a deposed leader steps down.
2. An append is accepted if the log's running hash (`chain`) before it matches. Entries already present stay.
   The tail is discarded only from the first entry that differs, and never at or below the commit index:
   such a conflict is divergence, and the replica stops.
3. An append response covers what that append verified, not the whole log. It is sent once that is durable.
4. Entries are verified against the chain before anything changes. One bad entry discards the message.
5. A heartbeat advances the commit index only if the chain hashes at that index match.
6. Snapshot chunks are accepted only from the leader of the current term, and joined only if all their
   snapshot metadata matches. So a new leader that has the same snapshot can resume the transfer. A
   follower that holds part of another snapshot reports that, and discards it only when told to (`restart`).
7. While only a few small entries arrive between heartbeats, they are applied together at the next one
   (`applies_later`). That saves a wake-up for each, and the CPU's caches are warm for all but the first.
8. An append never waits for the repair of a committed entry. A repair follows the chain backwards from the
   entry after the damage, so it can wait for ever until a conflicting tail has been replaced.
9. An unreadable entry above the commit index is no conflict: it may be committed, and only the end of this
   log keeps the replica from voting for a candidate without it. So an append that would shorten the log
   there is *held*, and joined with the following ones until they replace all that may be committed.
10. A snapshot discards the whole log. If it ends at an unreadable entry, those after it may be committed, so the
    replica becomes amnesiac. Otherwise it could elect a candidate without them.
"""

from typing import Final

from raftq.base.ids import NEVER, NOBODY, Index, Micros, ReplicaId, Term
from raftq.log.raft import membership as memberships
from raftq.log.raft.entry import Entry, is_whole, verify
from raftq.log.raft.log import EntryMetadata
from raftq.log.raft.messages import (
    Amnesiac,
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    SnapshotChunk,
    SnapshotReply,
)
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.raft.replica import LONG_AGO, Replica, Role

_FEW_BYTES: Final = 4 * 1024


def accept_leader(follower: Replica, message: Append | Heartbeat | SnapshotChunk) -> bool:
    """Follow the sender and reset the election timer. False if its term is stale, or on divergence."""
    if message.term < follower.term:
        return False
    sender = message.sender
    if follower.leader != sender or message.term > follower.term or follower.role is not Role.FOLLOWER:
        if message.term == follower.term and follower.role is Role.LEADER:
            follower.diverge(f"replica {sender} leads term {message.term} too")
            return False
        follower.become_follower(message.term, sender)
    follower.contact = now = follower.now
    follower.leader_link_active = True
    follower.lost_leader = NOBODY
    follower.fast_deadline = NEVER
    follower.fast_until = LONG_AGO
    follower.election_deadline = Micros(now + follower.election_timeout)
    return True


def on_append(follower: Replica, message: Append) -> None:
    if not accept_leader(follower, message):
        if follower.diverged is None:
            _refuse(follower, message, Index(0))
        return
    if follower.held_append is not None:
        message = _joined(follower.held_append, message)
        follower.held_append = None
    log = follower.log
    previous = message.prev_index
    known = 0
    if previous != log.last_index or message.prev_chain != log.last_chain:
        own = _own_chain(follower, previous)
        if own is None and previous < follower.commit_index:
            _acknowledge_commit(follower, message)
            return
        if own != message.prev_chain:
            if own is not None and previous <= follower.commit_index:
                follower.diverge(f"the chain at committed index {previous} is not the leader's")
            else:
                _refuse(follower, message, _reject_hint(follower, message))
            return
        known = _count_known(follower, message.entries)
        if _may_discard_committed(follower, message.entries[known:]):
            follower.held_append = message
            _acknowledge(follower, message, Index(previous + known))  # The leader then sends without waiting.
            return
    if known < len(message.entries) and not _accept(follower, message, known):
        return
    verified = Index(previous + len(message.entries))
    commit = min(message.commit_index, verified)
    # A damaged entry has no chain hash to commit to. The commit index waits for its repair, or for
    # the leader to commit a later entry.
    link = log.chain(commit) if commit > follower.commit_index else None
    if link is not None:
        follower.commit_to(commit, link)
    _acknowledge(follower, message, verified)


def _own_chain(follower: Replica, index: Index) -> bytes | None:
    """The log's chain hash at `index`. At the commit index it is known even if the entry is unreadable."""
    return follower.commit_chain if index == follower.commit_index else follower.log.chain(index)


def _count_known(follower: Replica, entries: tuple[Entry, ...]) -> int:
    """The number of entries before the first one that is not in this log."""
    for position, entry in enumerate(entries):
        own = _own_chain(follower, entry.index)
        if own is None and entry.index < follower.commit_index:
            # Committed but unreadable: it can be neither compared nor replaced.
            continue
        if own != entry.chain:
            return position
    return len(entries)


def _may_discard_committed(follower: Replica, fresh: tuple[Entry, ...]) -> bool:
    """Whether replacing the tail with these entries would drop some that are not known to conflict (rule 9)."""
    log = follower.log
    if not fresh or fresh[-1].index >= log.last_index or fresh[-1].term > log.last_term:
        return False
    return all(log.chain(entry.index) in {None, entry.chain} for entry in fresh)


def _joined(held: Append, message: Append) -> Append:
    """The two appends as one, or only `message` if it does not continue `held`."""
    if message.term != held.term or message.prev_index != held.entries[-1].index:
        return message
    return held._replace(commit_index=message.commit_index, entries=held.entries + message.entries)


def _accept(follower: Replica, message: Append, known: int) -> bool:
    """Verify the entries after the `known` ones, discard the tail on conflict, and append them.

    Returns False if no response may be sent.
    """
    log = follower.log
    fresh = message.entries[known:]
    first = Index(message.prev_index + known + 1)
    if known:
        kept = message.entries[known - 1]
        kept_term, kept_chain = kept.term, kept.chain
    else:
        kept_term, kept_chain = message.prev_term, message.prev_chain
    link = kept_chain
    expected = first
    for entry in fresh:
        in_order = entry.index == expected and entry.term <= message.term
        if not in_order or not is_whole(entry) or not verify(entry, link):
            follower.corrupt_messages += 1
            return False
        link = entry.chain
        expected = Index(expected + 1)
    if first <= log.last_index:
        if first <= follower.commit_index:
            follower.diverge(f"the entry at committed index {first} is not the leader's")
            return False
        # The message lacks the kept entry's time, which does not matter, because entries follow it at once.
        log.truncate(first, EntryMetadata(Index(first - 1), kept_term, kept_chain, fresh[0].log_time))
        follower.persistence.void_from(first)
    for entry in fresh:
        log.append(entry)
        if follower.defer_us:
            follower.bytes_since_heartbeat += entry.size
    follower.log_clock.set(log.last_log_time, follower.now)
    return True


def _acknowledge_commit(follower: Replica, message: Append) -> None:
    """Respond to an append after a compacted or unreadable committed entry. Every leader has those entries."""
    _acknowledge(follower, message, follower.commit_index)


def _acknowledge(follower: Replica, message: Append, match: Index) -> None:
    persistence = follower.persistence
    reply = AppendReply(
        follower.replica,
        message.sender,
        follower.term,
        True,
        match,
        Index(0),
        Index(0),
        Term(0),
        follower.log.last_index,
        follower.wall,
        _is_whole(follower),
    )
    durable = match <= persistence.index and persistence.term == follower.term
    out = follower.send_now if durable else follower.send_after
    if not follower.may_vote:
        out.append(Amnesiac(follower.replica, message.sender, follower.term))
    out.append(reply)


def _reject_hint(follower: Replica, message: Append) -> Index:
    """The highest index that may match. Skips whole terms; committed entries always match."""
    log = follower.log
    if message.prev_index > log.last_index:
        return log.last_index
    below = log.last_at_most(Index(message.prev_index - 1), message.prev_term)
    return max(below, follower.commit_index)


def _refuse(follower: Replica, message: Append, hint: Index) -> None:
    follower.send_now.append(
        AppendReply(
            follower.replica,
            message.sender,
            follower.term,
            False,
            Index(0),
            message.prev_index,
            hint,
            follower.log.term(hint) or Term(0),
            follower.log.last_index,
            follower.wall,
            _is_whole(follower),
        )
    )


def on_heartbeat(follower: Replica, message: Heartbeat) -> None:
    if accept_leader(follower, message):
        _compare_commit(follower, message)
        if follower.defer_us:
            follower.heartbeat_commit, follower.bytes_since_heartbeat = follower.commit_index, 0
    if follower.diverged is not None:
        return
    if message.checkpoint_index and message.term == follower.term:
        follower.checkpoint_claim = (message.checkpoint_index, message.checkpoint_digest)
        follower.compare_checkpoints()
    reply_to_heartbeat(follower, message.sender, message.round)


def reply_to_heartbeat(follower: Replica, leader: ReplicaId, round_: int) -> None:
    follower.send_now.append(
        HeartbeatReply(
            follower.replica, leader, follower.term, round_, follower.log.last_index, follower.wall, _is_whole(follower)
        )
    )


def applies_later(replica: Replica) -> bool:
    """Whether committed entries wait for the next heartbeat, or one of them for the running sync.

    They wait only while the log has an uncommitted entry, which the leader has yet to report on.
    """
    if replica.role is not Role.FOLLOWER or not replica.defer_us or replica.commit_index >= replica.log.last_index:
        return False
    is_news = replica.apply_next > replica.heartbeat_commit > 0
    if is_news and 0 < replica.bytes_since_heartbeat <= _FEW_BYTES:
        return True
    return replica.apply_next == replica.commit_index and not replica.persistence.idle


def _is_whole(follower: Replica) -> bool:
    return not follower.log.damaged and not follower.unreadable


def _compare_commit(follower: Replica, message: Heartbeat) -> None:
    index = message.commit_index
    own = _own_chain(follower, index)
    if own is None:
        return
    if index > follower.commit_index:
        if own == message.commit_chain:
            follower.commit_to(index, own)
    elif own != message.commit_chain:
        follower.diverge(f"the chain at committed index {index} is not the leader's")


def on_snapshot_chunk(follower: Replica, message: SnapshotChunk) -> None:
    if not accept_leader(follower, message):
        if follower.diverged is None:
            _report(follower, message, 0)
        return
    index = message.index
    if index > follower.commit_index and follower.log.chain(index) == message.chain:
        # The log goes as far as the snapshot and agrees with it.
        follower.commit_to(index, message.chain)
    if index <= follower.commit_index:
        follower.incoming = None
        _installed(follower, message)
        return
    if _may_overwrite_committed(follower, message):
        follower.may_vote = False
    present = follower.incoming
    if present is not None and present.index > follower.commit_index and not message.restart:
        if not _is_same_snapshot(present, message):
            _report(follower, message, follower.incoming_bytes, of=present)
            return
    elif present is None or not _is_same_snapshot(present, message):
        if message.position:
            _report(follower, message, 0)
            return
        follower.incoming_bytes = 0
        follower.incoming_complete = False
    if message.position == follower.incoming_bytes and not follower.incoming_complete:
        follower.incoming_bytes += len(message.data)
        follower.incoming_complete = message.done
        follower.snapshot_chunks.append(message)
    # The result of the installation goes to the sender of the latest chunk.
    follower.incoming = message
    _report(follower, message, follower.incoming_bytes)


def _may_overwrite_committed(follower: Replica, snapshot: SnapshotChunk) -> bool:
    """Whether the log has entries after this snapshot that are not known to conflict with it (rule 10)."""
    log = follower.log
    is_longer = log.last_index > snapshot.index and log.last_term >= snapshot.snapshot_term
    return is_longer and log.chain(snapshot.index) is None


def _is_same_snapshot(one: SnapshotChunk, other: SnapshotChunk) -> bool:
    return (one.index, one.chain, one.snapshot_term, one.log_time, one.membership) == (
        other.index,
        other.chain,
        other.snapshot_term,
        other.log_time,
        other.membership,
    )


def _report(follower: Replica, message: SnapshotChunk, received: int, *, of: SnapshotChunk | None = None) -> None:
    """Tell the sender how many bytes of its snapshot, or of the snapshot `of`, have arrived."""
    snapshot = of or message
    follower.send_now.append(
        SnapshotReply(follower.replica, message.sender, follower.term, snapshot.index, snapshot.chain, received, False)
    )


def _installed(follower: Replica, message: SnapshotChunk) -> None:
    """Report, once it is durable, that this replica has everything up to the snapshot."""
    durable = follower.persistence.index >= message.index and follower.persistence.term == follower.term
    reply = SnapshotReply(follower.replica, message.sender, follower.term, message.index, message.chain, 0, True)
    out = follower.send_now if durable else follower.send_after
    if not follower.may_vote:
        out.append(Amnesiac(follower.replica, message.sender, follower.term))
    out.append(reply)


def snapshot_received(follower: Replica, index: Index, *, valid: bool) -> None:
    """Install the snapshot that the host has stored and verified, if it is still needed."""
    chunk = follower.incoming
    if chunk is None or chunk.index != index or not follower.incoming_complete:
        return
    follower.incoming = None
    if not valid:
        if follower.role is Role.FOLLOWER and chunk.term == follower.term:
            _report(follower, chunk, 0)
        return
    if index > follower.commit_index and follower.log.has_fresh(index, chunk.chain):
        # Keep the entries that arrived meanwhile: those after the snapshot may be acknowledged.
        follower.commit_to(index, chunk.chain)
    if index > follower.commit_index:
        meta = SnapshotMeta(
            index, chunk.snapshot_term, chunk.chain, chunk.log_time, memberships.decode(chunk.membership)
        )
        follower.log.install(meta)
        follower.log_clock.set(meta.log_time, follower.now)
        follower.persistence.void_from(Index(1))
        follower.commit_index = index
        follower.commit_chain = chunk.chain
        follower.applied_index = index
        follower.apply_next = Index(index + 1)
        follower.installed = meta
    if chunk.term == follower.term:
        _installed(follower, chunk)


def on_amnesiac(follower: Replica, message: Amnesiac) -> None:
    """Handle the leader's notice that this replica is *amnesiac*: it has lost entries that it acknowledged."""
    if message.term == follower.term and message.sender == follower.leader:
        follower.may_vote = False
