"""Fetches a replica's lost log entries and snapshots from its peers. `serve.py` is the responding side.

A hole is a range of lost entries, which recovery, a read or the scrub has found (`GroupLog.holes`).
The log is a hash chain: each entry has a chain value, a hash of the entry and of the chain value before it.
So the entry after a hole vouches for the hole's last entry, and each entry for its predecessor. A hole is
therefore filled backwards:

    log        ... 10 | 11 12 13 14 15 16 | 17 ...      the hole is 11 to 16
    chunk 1                      14 15 16               entry 17 must follow from 16
    chunk 2             11 12 13                        entry 14 must follow from 13

A chunk that passes this test *joins* the log. Chunks are collected into a patch, a file of 1 to 16 MiB,
which is synced and only then shrinks the hole. A round asks each peer for each hole until none can help.

Rules:

1. One request is in flight at a time. Late and unrelated responses are dropped.
2. Only entries that join are accepted, or another leader's history could be spliced into the log. They
   may come from any replica and need not be committed, because they are exactly those that were lost.
3. If a majority sends the same entries and they do not join, the entry after the hole is corrupted too,
   and the hole grows to include it. Otherwise nothing would ever join.
4. If no peer has the entries, the repair retries with a backoff of up to half a minute. It never
   gives up and never deletes anything, because a peer with the only copy may come back.
5. A snapshot is fetched instead of entries if the one that the log starts from is lost, or if applying
   waits for entries that no peer has, perhaps because all have compacted them. It then skips the hole.
6. A hole that no peer can fill disappears when this log is compacted past it. That takes two snapshots
   after the hole, which this replica asks itself for (`holes_are_stuck`). A snapshot is taken only when
   an entry is applied, so the leader of an idle group appends one when it gets a request (`serve.py`).
7. The Raft core reads the configuration and the last entry only when it starts. If the repair restores
   one of them, the core must be replaced (`coordinator.py`).
8. This replica's unconfirmed entries, which a snapshot has set aside (`log/storage/resets.py`), are tried before
   a peer's. The peers may lack them, so read errors make it give one up only while another replica leads.
9. History from before a snapshot is not fetched into the last half of the disk's reserve. Compaction needs
   that space to free more. A group without a leader is exempt: it frees nothing until a replica is complete.
"""

from collections.abc import Callable
from typing import Protocol

from raftq.base.backoff import Backoff
from raftq.base.env import Clock
from raftq.base.ids import NEVER, NOBODY, Index, Micros, ReplicaId
from raftq.base.limits import (
    PATCH_BYTES_MAX,
    PATCH_BYTES_MIN,
    PATCH_SHARE,
    REPAIR_PAUSE_US_MAX,
    REPAIR_PAUSE_US_MIN,
    REPAIR_TIMEOUT_US,
    SLOW_US,
)
from raftq.base.observability.logs import logger
from raftq.errors import Corrupted
from raftq.log.host.transport.repair_messages import (
    EntriesRequest,
    EntriesResponse,
    RepairMessage,
    SnapshotRequest,
    SnapshotResponse,
)
from raftq.log.host.view import ReplicaView
from raftq.log.raft import SnapshotMeta
from raftq.log.raft.entry import MEMBERSHIP, Entry, verify
from raftq.log.raft.membership import decode
from raftq.log.storage.index import Hole
from raftq.log.storage.patch import Patch
from raftq.log.storage.snapshots import SnapshotWriter

_log = logger("raftq.host")

_BACKOFF_US = Backoff(first=REPAIR_PAUSE_US_MIN, limit=REPAIR_PAUSE_US_MAX)


class RepairProgress(Protocol):
    """Tells the fetcher whether a snapshot is needed, and receives its results."""

    @property
    def needs_snapshot(self) -> bool: ...

    def repaired(self, *, renew_core: bool) -> None: ...

    def snapshot_fetched(self) -> None: ...

    def holes_are_stuck(self) -> None: ...


class RepairFetcher:
    """Fetches one replica's lost entries and snapshots from its peers.

    `draw(n)` returns a random number below n, so that replicas do not all ask one peer at one time.
    `finish_snapshot` loads a fetched snapshot and finishes its writer, which then calls `_snapshot_written`.
    """

    def __init__(
        self,
        group: ReplicaView,
        progress: RepairProgress,
        clock: Clock,
        send: Callable[[RepairMessage], None],
        draw: Callable[[int], int],
        *,
        finish_snapshot: Callable[[SnapshotWriter], None],
    ) -> None:
        self._finish_snapshot = finish_snapshot
        self._group = group
        self._progress = progress
        self._clock = clock
        self._send = send
        self._draw = draw
        self.deadline: Micros = NEVER
        self.begins_at = Micros(0)
        """The next repair sends no request before this time."""
        self.rejected = 0
        """The number of responses whose entries did not join the log."""
        self.renews_core = False
        """Whether the repair restored something that the core reads only when it starts."""
        self._has_begun = False
        """Whether `tick` has noticed the holes, and has not yet reported the end of the repair."""
        self._is_damaged = False
        """Whether data was lost. If not, the log only lacks history from before a peer's snapshot."""
        self._request_number = 0
        """The number of the latest request, which its response repeats."""
        self._sent_at = 0
        self._awaited_peer: ReplicaId | None = None
        self._lacking: set[ReplicaId] = set()
        """The peers that have failed to supply the next chunk."""
        self._last_supplier: ReplicaId | None = None
        """The peer that supplied the last chunk, and is asked first."""
        self._pauses = _BACKOFF_US.pauses()
        self._dissenters: dict[bytes, set[ReplicaId]] = {}
        """The peers whose entries did not join, by the last chain value of those entries (rule 3)."""
        self._stuck: set[Index] = set()
        """The last indexes of the holes that no peer could fill in this round."""
        self._hole: Hole | None = None
        self._chunks: list[Patch] = []
        """The verified chunks for the next patch. They are contiguous, and the highest comes first."""
        self._chunks_bytes = 0
        self._repaired_bytes = 0
        """The bytes of all patches since the repair began."""
        self._is_writing = False
        self._snapshot: SnapshotWriter | None = None
        self._snapshot_meta: SnapshotMeta | None = None
        self._snapshot_position = 0

    @property
    def is_open(self) -> bool:
        """Whether anything remains to be repaired."""
        return bool(self._group.log.holes) or self._progress.needs_snapshot

    def tick(self, now: Micros) -> bool:
        """Notice new damage and timed-out requests. Returns whether anything remains to be repaired."""
        if not self.is_open:
            if self._has_begun:
                self._finished()
            # A write may end after compaction has removed its hole. Its deadline would keep the loop spinning.
            self.deadline = NEVER
            return False
        self._advance_if_due(now)
        return self.is_open

    def end_backoff(self) -> None:
        """Begin the next round at once, and pause only briefly after it."""
        self._pauses = _BACKOFF_US.pauses()
        if self._has_begun and self._awaited_peer is None:
            self.deadline = max(self._clock.monotonic(), self.begins_at)

    def _advance_if_due(self, now: Micros) -> None:
        if not self._has_begun:
            self._has_begun = True
            self.deadline = max(now, self.begins_at)
            self._is_damaged = not self._lacks_only_history
            self._report_start()
        # `damage` describes what was found corrupt.
        elif self._group.log.damage and not self._is_damaged:
            self._is_damaged = True
            self._report_start()
        if self._is_writing:
            # The hole shrinks only when the write ends, so a request now would fetch the same entries
            # again. `_write_ended` sets the next deadline.
            self.deadline = NEVER
        if now < self.deadline:
            return
        if self._awaited_peer is not None:
            if may_be_in_flight(self._group, self._awaited_peer, now - self._sent_at):
                self.deadline = Micros(now + REPAIR_PAUSE_US_MIN)
                return
            self._lacking.add(self._awaited_peer)
            self._awaited_peer = None
        else:
            # No request has timed out, so a pause or a write has ended, and a new round begins.
            self._lacking.clear()
            self._stuck.clear()
            self._group.log.patches.read_again()
        self._advance(now)

    @property
    def _lacks_only_history(self) -> bool:
        """Whether the only holes are history from before a snapshot that a peer sent."""
        log = self._group.log
        if log.damage or self._progress.needs_snapshot:
            return False
        return log.holes[-1].last <= log.installed_index

    def _report_start(self) -> None:
        group = self._group
        log = group.log
        entries = [(hole.first, hole.last) for hole in log.holes]
        if not self._is_damaged:
            _log.info(
                "fetching history from before the first snapshot",
                group=group.group,
                replica=group.replica,
                entries=entries,
            )
            return
        _log.error(
            "damage found, repairing",
            group=group.group,
            replica=group.replica,
            entries=entries,
            snapshot=self._progress.needs_snapshot,
            found=log.damage[-1] if log.damage else "",
        )

    def _finished(self) -> None:
        self._has_begun = False
        self._drop_chunks()
        self._hole = None
        self._awaited_peer = None
        self._dissenters.clear()
        self._repaired_bytes = 0
        self._pauses = _BACKOFF_US.pauses()
        group = self._group
        _log.info(
            "damage repaired" if self._is_damaged else "history fetched",
            group=group.group,
            replica=group.replica,
            entries=group.log.patches.repaired_entries,
        )
        self._progress.repaired(renew_core=self.renews_core)
        self.renews_core = False

    # --- Requests -------------------------------------------------------------------------------

    def _advance(self, now: Micros) -> None:
        """Send the next request, write the collected chunks, or back off."""
        if self._progress.needs_snapshot:
            self._request_snapshot(now)
            return
        hole = self._next_hole()
        if hole is None:
            if self._blocks_apply:
                self._request_snapshot(now)
            else:
                self._progress.holes_are_stuck()
                self._wait(now)
            return
        is_urgent = self._is_damaged or self._group.raft.leader == NOBODY
        if self._group.log.is_critical and not is_urgent:  # Rule 9.
            self.deadline = Micros(now + REPAIR_PAUSE_US_MIN)
            return
        if (own := self._confirmed(hole)) is not None:
            self._collect(own, hole, now)
            return
        peer = self._next_peer()
        if peer is not None:
            self._begin_request(peer, now)
            self._send(
                EntriesRequest(
                    sender=self._group.replica,
                    to=peer,
                    number=self._request_number,
                    first=hole.first,
                    last=self._last_missing(hole),
                )
            )
        elif self._chunks:
            # No peer has more of this hole, but what has arrived is worth storing.
            self._lacking.clear()
            self._write_patch()
        else:
            if self._group.raft.leader not in {NOBODY, self._group.replica}:
                self._group.log.unconfirmed.note_stuck(hole.last)
            self._stuck.add(hole.last)
            self._hole = None
            self._lacking.clear()
            self._advance(now)

    def _confirmed(self, hole: Hole) -> Patch | None:
        """This replica's unconfirmed entries, if they are the next chunk (rule 8)."""
        unconfirmed = self._group.log.unconfirmed
        last = self._last_missing(hole)
        chunk = unconfirmed.ending_at(last, PATCH_BYTES_MAX)
        if chunk is None or self._joins(chunk):
            return chunk
        if self._chunks or self._group.log.patches.contradicts(last, chunk.entries[-1].chain):
            unconfirmed.discard(last)
        return None

    def _joins(self, chunk: Patch) -> bool:
        """Whether the collected chunks, or else the log, continue from a chunk."""
        chain = chunk.entries[-1].chain
        if self._chunks:
            return chain == self._chunks[-1].previous_chain
        return self._group.log.patches.joins_after(chunk.last, chain)

    def _last_missing(self, hole: Hole) -> Index:
        """The hole's last entry that no collected chunk has."""
        return Index(self._chunks[-1].first - 1) if self._chunks else hole.last

    @property
    def _blocks_apply(self) -> bool:
        """Whether the state machine waits for a lost entry that no local snapshot covers."""
        log = self._group.log
        # This is the index of the entry that the core could not read in order to apply it, or 0.
        awaited = self._group.raft.unreadable
        if awaited <= log.snapshot.index:
            return False  # It waits for none, or a local snapshot takes it past that entry.
        return any(hole.first <= awaited <= hole.last for hole in log.holes)

    def _next_hole(self) -> Hole | None:
        """The hole being repaired, or else the last one that is not stuck."""
        holes = self._group.log.holes
        if self._hole is not None and self._hole not in holes:
            # The hole has grown, or the log has dropped part of it, so the chunks may no longer join.
            self._hole = None
        if self._hole is None:
            self._drop_chunks()
            waiting = [hole for hole in holes if hole.last not in self._stuck]
            self._hole = waiting[-1] if waiting else None
        return self._hole

    def _drop_chunks(self) -> None:
        self._chunks = []
        self._chunks_bytes = 0

    def _next_peer(self) -> ReplicaId | None:
        group = self._group
        peers = [
            replica for replica in sorted(group.nodes) if replica != group.replica and replica not in self._lacking
        ]
        if self._last_supplier in peers:
            return self._last_supplier
        return peers[self._draw(len(peers))] if peers else None

    def _begin_request(self, peer: ReplicaId, now: Micros) -> None:
        self._request_number += 1
        self._awaited_peer = peer
        self._sent_at = now
        self.deadline = Micros(now + REPAIR_TIMEOUT_US)

    def _wait(self, now: Micros) -> None:
        """Back off. A peer may come back, or finish its own repair."""
        self._last_supplier = None
        pause = next(self._pauses)
        self.deadline = Micros(now + pause + self._draw(pause))

    # --- Responses ------------------------------------------------------------------------------

    def step(self, message: EntriesResponse | SnapshotResponse) -> None:
        """Process a peer's response."""
        now = self._clock.monotonic()
        is_awaited = message.number == self._request_number and message.sender == self._awaited_peer
        if is_awaited and self.is_open:
            self._awaited_peer = None
            if isinstance(message, EntriesResponse):
                self._take_entries(message, now)
            else:
                self._take_snapshot(message, now)

    def _take_entries(self, message: EntriesResponse, now: Micros) -> None:
        hole = self._hole
        if hole is None or hole not in self._group.log.holes:
            self._advance(now)
            return
        chunk = self._verified(message, hole)
        if chunk is None:
            self._lacking.add(message.sender)
            self._last_supplier = None
            self._advance(now)
            return
        self._last_supplier = message.sender
        self._collect(chunk, hole, now)

    def _collect(self, chunk: Patch, hole: Hole, now: Micros) -> None:
        """Add a chunk that joins to the next patch."""
        self._lacking.clear()
        self._pauses = _BACKOFF_US.pauses()
        self._chunks.append(chunk)
        self._chunks_bytes += sum(entry.size for entry in chunk.entries)
        # Patches grow with the repair: a short one is saved early, and a long one leaves few files.
        patch_bytes = self._repaired_bytes // PATCH_SHARE
        patch_bytes = min(max(patch_bytes, PATCH_BYTES_MIN), PATCH_BYTES_MAX)
        if chunk.first == hole.first or self._chunks_bytes >= patch_bytes:
            self._write_patch()
        else:
            self._advance(now)

    def _verified(self, message: EntriesResponse, hole: Hole) -> Patch | None:
        """The received entries as a patch, or None if they do not join the log."""
        entries = message.entries
        log = self._group.log
        last = self._last_missing(hole)
        if not entries or entries[0].index < hole.first or entries[-1].index != last:
            return None
        previous_chain: bytes | None = message.previous_chain
        if not previous_chain:
            # The sender lacks the chain value before its first entry, but this log may have it.
            before = Index(entries[0].index - 1)
            previous_chain = log.patches.chain_before(entries[0].index)
            unconfirmed = log.unconfirmed.chain(before)
            if previous_chain is None and unconfirmed and verify(entries[0], unconfirmed):
                previous_chain = unconfirmed
        if not previous_chain:
            # The first entry cannot be verified, and serves only to supply the next chain value.
            previous_chain = entries[0].chain
            entries = entries[1:]
        if not entries or not _is_chain(entries, previous_chain):
            return None
        chunk = Patch(previous_chain, entries)
        if not self._joins(chunk):
            self.rejected += 1
            _log.warning(
                "repair entries from a peer do not match the hash chain",
                group=self._group.group,
                peer=self._group.nodes.get(message.sender),
                first=entries[0].index,
                last=last,
            )
            if not self._chunks:
                self._check_next_entry(last, entries[-1].chain, message.sender)
            return None
        return chunk

    def _check_next_entry(self, last: Index, chain: bytes, sender: ReplicaId) -> None:
        """Mark the entry after the hole as lost once a majority of the replicas contradicts it (rule 3)."""
        group = self._group
        senders = self._dissenters.setdefault(chain, set())
        senders.add(sender)
        if len(senders) > len(group.nodes) // 2 and last < group.log.last_index:
            group.log.patches.refute(Index(last + 1))
            self._dissenters.clear()

    def _write_patch(self) -> None:
        chunks = self._chunks
        self._hole = None
        self._repaired_bytes += self._chunks_bytes
        self._drop_chunks()
        entries = tuple(entry for chunk in reversed(chunks) for entry in chunk.entries)
        log = self._group.log
        self._is_writing = True
        has_last_entry = entries[-1].index == log.last_index
        if has_last_entry or any(entry.kind == MEMBERSHIP for entry in entries):
            self.renews_core = True  # Rule 7.
        log.patches.write(Patch(chunks[-1].previous_chain, entries), self._write_ended)

    def _write_ended(self, has_helped: bool) -> None:
        """Continue at once if the patch or snapshot is now in use, and otherwise back off."""
        self._is_writing = False
        now = self._clock.monotonic()
        if has_helped:
            self.deadline = now
        else:
            self._wait(now)
        self._group.wake_for_maintenance()

    # --- Snapshots ----------------------------------------------------------------------------

    def _request_snapshot(self, now: Micros) -> None:
        peer = self._next_peer()
        if peer is None:
            self._lacking.clear()
            self._drop_snapshot()
            self._wait(now)
            return
        if peer != self._last_supplier:
            # All chunks must come from one peer, because another's snapshot may have other bytes.
            self._drop_snapshot()
        meta = self._snapshot_meta
        self._begin_request(peer, now)
        self._send(
            SnapshotRequest(
                sender=self._group.replica,
                to=peer,
                number=self._request_number,
                index=Index(0) if meta is None else meta.index,  # 0 asks for the peer's newest.
                position=self._snapshot_position,
            )
        )

    def _drop_snapshot(self) -> None:
        if self._snapshot is not None:
            self._snapshot.abandon()
        self._snapshot = None
        self._snapshot_meta = None
        self._snapshot_position = 0

    def _take_snapshot(self, message: SnapshotResponse, now: Micros) -> None:
        if self._snapshot_meta is None:
            self._begin_snapshot(message)
        meta = self._snapshot_meta
        writer = self._snapshot
        is_same_snapshot = meta is not None and message.index == meta.index
        is_next_chunk = is_same_snapshot and message.position == self._snapshot_position
        if writer is None or not is_next_chunk:
            self._lacking.add(message.sender)
            self._last_supplier = None
            self._drop_snapshot()
            self._advance(now)
            return
        self._last_supplier = message.sender
        writer.write_raw(message.data)
        self._snapshot_position += len(message.data)
        if message.done:
            self._is_writing = True
            self._finish_snapshot(writer)
        else:
            self._advance(now)

    def _begin_snapshot(self, message: SnapshotResponse) -> None:
        """Begin to store a peer's snapshot, if its index and chain value are in this log.

        The entries after it are applied from this log, so a snapshot of another history, or from beyond
        the log's end, would leave the state machine with a state that the log does not lead to.
        """
        group = self._group
        log = group.log
        if not message.index or message.index > log.last_index:
            return
        if message.index <= group.applied_index and not self._progress.needs_snapshot:
            return  # It would not skip the hole.
        # The index of this log's own snapshot is committed, so every replica has the same history there.
        # At any other index, the chain value must prove that.
        has_same_history = message.index == log.snapshot.index or log.chain(message.index) == message.chain
        if not has_same_history:
            return
        try:
            membership = decode(message.membership)
        except Corrupted:
            return
        self._snapshot_meta = SnapshotMeta(
            index=message.index,
            term=message.term,
            chain=message.chain,
            log_time=message.log_time,
            membership=membership,
        )
        self._snapshot = log.begin_snapshot(self._snapshot_meta, self._snapshot_written)

    def _snapshot_written(self) -> None:
        assert self._snapshot is not None
        # A valid snapshot may still be older than the entry from which this log continues.
        is_usable = self._snapshot.problem is None and not self._group.log.needs_snapshot
        self._snapshot = None
        self._snapshot_meta = None
        self._snapshot_position = 0
        if is_usable:
            self._progress.snapshot_fetched()
        self._write_ended(is_usable)


def _is_replaced(group: ReplicaView, peer: ReplicaId) -> bool:
    """Whether the peer's node has a newer replica. That node is connected, but will not respond for this one."""
    node = group.nodes.get(peer)
    return any(other > peer for other, name in group.nodes.items() if name == node)


def may_be_in_flight(group: ReplicaView, peer: ReplicaId, waited: int) -> bool:
    """Whether a response may still be crossing a slow link. A retry would only delay it."""
    if (node := group.nodes.get(peer)) is None:
        return False
    if _is_replaced(group, peer):
        return False
    link = group.delays.link(node)
    # A link's rate is 0 unless the peer's heartbeats are stuck behind other data. `unanswered` is the
    # time for which the peer has been sending without responding to a probe.
    is_backlogged = link.rate > 0 or link.unanswered > SLOW_US
    # `stretch` lengthens the timeout to suit a slow cluster.
    is_early = waited < group.delays.stretch(REPAIR_TIMEOUT_US, [node])
    return link.is_up and (is_backlogged or is_early)


def _is_chain(entries: tuple[Entry, ...], previous: bytes) -> bool:
    """Whether the entries are consecutive, and each follows from the chain value before it."""
    index = entries[0].index
    for entry in entries:
        if entry.index != index or not verify(entry, previous):
            return False
        index = Index(index + 1)
        previous = entry.chain
    return True
