"""Fetches a replica's lost entries from its peers. `serve.py` is the responding side.

The log knows its holes (`GroupLog.holes`), which recovery, a read or the scrub has found. A hole is
filled backwards. Any other replica, leader or not, is asked for the last missing entries. They must
*join*: end in the chain value from which this log continues. That verifies them and the chain value
before them, in which the next chunk must end. Chunks are collected into a patch of 1 to 16 MiB, which
is synced and then shrinks the hole. If a peer lacks the entries, the next one is asked. If the
snapshot that the log starts from is lost, a whole snapshot is fetched instead.

Rules:

1. One request is in flight at a time. Late and unrelated responses are dropped.
2. Only entries that join are accepted; a peer that sends others is skipped for this round. They need
   not be committed, because entries that join are exactly those that were lost. If a majority sends
   the same entries and they do not join, the entry after the hole is corrupt too, and joins the hole.
3. If no peer has the entries, the repair retries with a backoff of up to half a minute. It never
   gives up, and never deletes anything.
4. The peers may have compacted the entries. If applying waits for them, a snapshot is fetched to skip
   the hole, which disappears when this log is compacted past it. That takes two snapshots, so
   the leader of an idle group appends an entry for each (`serve.py`).
5. The core is notified when all is repaired, or replaced (`coordinator.py`).
"""

from collections.abc import Callable
from typing import Protocol

from raftq.backoff import Backoff
from raftq.env import Clock
from raftq.errors import Corrupted
from raftq.host.view import ReplicaView
from raftq.ids import NEVER, Index, Micros, ReplicaId
from raftq.limits import (
    PATCH_BYTES_MAX,
    PATCH_BYTES_MIN,
    PATCH_SHARE,
    REPAIR_PAUSE_MICROS_MAX,
    REPAIR_PAUSE_MICROS_MIN,
    REPAIR_TIMEOUT_MICROS,
    SLOW_MICROS,
)
from raftq.observability.logs import logger
from raftq.raft import SnapshotMeta
from raftq.raft.entry import MEMBERSHIP, Entry, verify
from raftq.raft.membership import decode
from raftq.storage.index import Hole
from raftq.storage.patch import Patch
from raftq.storage.snapshots import SnapshotWriter
from raftq.wire.repair_messages import (
    EntriesRequest,
    EntriesResponse,
    RepairMessage,
    SnapshotRequest,
    SnapshotResponse,
)

_log = logger("raftq.host")

_BACKOFF_MICROS = Backoff(first=REPAIR_PAUSE_MICROS_MIN, limit=REPAIR_PAUSE_MICROS_MAX)


class RepairProgress(Protocol):
    """Tells the fetcher whether a snapshot is needed, and receives its results."""

    @property
    def needs_snapshot(self) -> bool: ...

    def repaired(self, *, renew_core: bool) -> None: ...

    def snapshot_fetched(self) -> None: ...

    def holes_are_stuck(self) -> None: ...


class RepairFetcher:
    """Fetches one replica's lost entries and snapshots from its peers."""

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
        self.rejected = 0
        """Responses that did not join the log."""
        self.renews_core = False
        """Whether the repair restored something that the core reads only when it starts."""
        self._is_open = False
        self._is_damaged = False
        """Whether damage was logged. If not, only history from before a snapshot is missing."""
        self._number = 0
        self._asked_at = 0
        self._awaited_peer: ReplicaId | None = None
        self._lacking: set[ReplicaId] = set()
        """Peers that cannot supply the next chunk."""
        self._peer: ReplicaId | None = None
        """The peer that supplied the last chunk, and is asked first."""
        self._pauses = _BACKOFF_MICROS.pauses()
        self._agreed: dict[bytes, set[ReplicaId]] = {}
        """Peers whose entries did not join, by the last chain value of those entries."""
        self._stuck: set[Index] = set()
        """The last indexes of the holes that no peer could fill in this round."""
        self._hole: Hole | None = None
        self._chunks: list[Patch] = []
        """Verified chunks, contiguous and in descending order of index."""
        self._chunks_bytes = 0
        self._repaired_bytes = 0
        """Since the repair began."""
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
            if self._is_open:
                self._finished()
            return False
        self._advance_if_due(now)
        return self.is_open

    def _advance_if_due(self, now: Micros) -> None:
        if not self._is_open:
            self._is_open = True
            self.deadline = now
            self._is_damaged = not self._lacks_only_history
            self._log_start()
        elif self._group.log.damage and not self._is_damaged:
            self._is_damaged = True
            self._log_start()
        if self._is_writing:
            self.deadline = NEVER  # The end of the write sets the next.
        if now < self.deadline:
            return
        if self._awaited_peer is not None:
            if may_be_in_flight(self._group, self._awaited_peer, now - self._asked_at):
                self.deadline = Micros(now + REPAIR_PAUSE_MICROS_MIN)
                return
            self._lacking.add(self._awaited_peer)
            self._awaited_peer = None
        else:
            self._lacking.clear()
            self._stuck.clear()
        self._advance(now)

    @property
    def _lacks_only_history(self) -> bool:
        """Whether the only holes are history from before a snapshot that a peer sent."""
        log = self._group.log
        if log.damage or self._progress.needs_snapshot:
            return False
        # Only a snapshot that was installed lifts the log's bound above that of the snapshots.
        bound = log.compaction.bound
        return log.holes[-1].last <= bound > log.snapshots.bound

    def _log_start(self) -> None:
        group, log = self._group, self._group.log
        entries = [tuple(hole) for hole in log.holes]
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
        self._is_open = False
        self.deadline = NEVER
        self._drop_chunks()
        self._hole, self._awaited_peer = None, None
        self._agreed.clear()
        self._repaired_bytes = 0
        self._pauses = _BACKOFF_MICROS.pauses()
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
        last = Index(self._chunks[-1].first - 1) if self._chunks else hole.last
        peer = self._next_peer()
        if peer is not None:
            group = self._group
            self._begin_request(peer, now)
            self._send(EntriesRequest(group.replica, peer, self._number, hole.first, last))
        elif self._chunks:
            self._lacking.clear()
            self._write()
        else:
            self._stuck.add(hole.last)
            self._hole = None
            self._lacking.clear()
            self._advance(now)

    @property
    def _blocks_apply(self) -> bool:
        """Whether applying waits for a lost entry that no local snapshot covers."""
        log, needed = self._group.log, self._group.raft.unreadable
        return needed > log.snapshot.index and any(
            hole.first <= needed <= hole.last for hole in log.holes
        )

    def _next_hole(self) -> Hole | None:
        """The hole being repaired, or else the last one that is not stuck."""
        holes = self._group.log.holes
        if self._hole is not None and self._hole not in holes:
            # It was truncated, or grew.
            self._hole = None
        if self._hole is None:
            self._drop_chunks()
            waiting = [hole for hole in holes if hole.last not in self._stuck]
            self._hole = waiting[-1] if waiting else None
        return self._hole

    def _drop_chunks(self) -> None:
        self._chunks, self._chunks_bytes = [], 0

    def _next_peer(self) -> ReplicaId | None:
        group = self._group
        peers = [
            replica
            for replica in sorted(group.nodes)
            if replica != group.replica and replica not in self._lacking
        ]
        if self._peer in peers:
            return self._peer
        return peers[self._draw(len(peers))] if peers else None

    def _begin_request(self, peer: ReplicaId, now: Micros) -> None:
        self._number += 1
        self._awaited_peer = peer
        self._asked_at = now
        self.deadline = Micros(now + REPAIR_TIMEOUT_MICROS)

    def _wait(self, now: Micros) -> None:
        """Back off. A peer may come back, or finish its own repair."""
        self._peer = None
        pause = next(self._pauses)
        self.deadline = Micros(now + pause + self._draw(pause))

    # --- Responses ------------------------------------------------------------------------------

    def step(self, message: EntriesResponse | SnapshotResponse) -> None:
        """Process a peer's response."""
        now = self._clock.monotonic()
        if message.number == self._number and message.sender == self._awaited_peer and self.is_open:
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
            self._peer = None
            self._advance(now)
            return
        self._peer = message.sender
        self._lacking.clear()
        self._pauses = _BACKOFF_MICROS.pauses()
        self._chunks.append(chunk)
        self._chunks_bytes += sum(entry.size for entry in chunk.entries)
        enough = min(max(self._repaired_bytes // PATCH_SHARE, PATCH_BYTES_MIN), PATCH_BYTES_MAX)
        if chunk.first == hole.first or self._chunks_bytes >= enough:
            self._write()
        else:
            self._advance(now)

    def _verified(self, message: EntriesResponse, hole: Hole) -> Patch | None:
        """The received entries as a patch, or None if they do not join the log."""
        entries, previous = message.entries, message.previous_chain
        patches = self._group.log.patches
        last = Index(self._chunks[-1].first - 1) if self._chunks else hole.last
        if not entries or entries[0].index < hole.first or entries[-1].index != last:
            return None
        if not previous:
            # The sender lacks the chain value before its first entry. If this log lacks it too,
            # that entry cannot be verified and serves only to supply the next chain value.
            previous = patches.chain_before(entries[0].index) or b""
            if not previous:
                previous, entries = entries[0].chain, entries[1:]
        if not entries or not _is_chain(entries, previous):
            return None
        chain = entries[-1].chain
        joins = (
            chain == self._chunks[-1].previous_chain
            if self._chunks
            else patches.joins_after(last, chain)
        )
        if not joins:
            self.rejected += 1
            _log.warning(
                "repair entries from a peer do not match the hash chain",
                group=self._group.group,
                peer=self._group.nodes.get(message.sender),
                first=entries[0].index,
                last=last,
            )
            if not self._chunks:
                self._check_next_entry(last, chain, message.sender)
            return None
        return Patch(previous, entries)

    def _check_next_entry(self, last: Index, chain: bytes, sender: ReplicaId) -> None:
        """Mark the entry after the hole as corrupt once a majority of the replicas contradicts it."""
        group = self._group
        senders = self._agreed.setdefault(chain, set())
        senders.add(sender)
        if len(senders) > len(group.nodes) // 2 and last < group.log.last_index:
            group.log.patches.refute(Index(last + 1))
            self._agreed.clear()

    def _write(self) -> None:
        chunks, self._hole = self._chunks, None
        self._repaired_bytes += self._chunks_bytes
        self._drop_chunks()
        entries = tuple(entry for chunk in reversed(chunks) for entry in chunk.entries)
        log = self._group.log
        self._is_writing = True
        self.renews_core = (
            self.renews_core
            or entries[-1].index == log.last_index
            or any(entry.kind == MEMBERSHIP for entry in entries)
        )
        log.patches.write(Patch(chunks[-1].previous_chain, entries), self._written)

    def _written(self, is_used: bool) -> None:
        self._is_writing = False
        now = self._clock.monotonic()
        if is_used:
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
        if peer != self._peer:
            self._drop_snapshot()
        meta = self._snapshot_meta
        group = self._group
        self._begin_request(peer, now)
        index = meta.index if meta is not None else Index(0)
        self._send(
            SnapshotRequest(group.replica, peer, self._number, index, self._snapshot_position)
        )

    def _drop_snapshot(self) -> None:
        if self._snapshot is not None:
            self._snapshot.abandon()
        self._snapshot = self._snapshot_meta = None
        self._snapshot_position = 0

    def _take_snapshot(self, message: SnapshotResponse, now: Micros) -> None:
        if self._snapshot_meta is None:
            self._begin_snapshot(message)
        meta, writer = self._snapshot_meta, self._snapshot
        if (
            meta is None
            or writer is None
            or ((message.index, message.position) != (meta.index, self._snapshot_position))
        ):
            self._lacking.add(message.sender)
            self._peer = None
            self._drop_snapshot()
            self._advance(now)
            return
        self._peer = message.sender
        writer.write_raw(message.data)
        self._snapshot_position += len(message.data)
        if message.done:
            self._is_writing = True
            self._finish_snapshot(writer)
        else:
            self._advance(now)

    def _begin_snapshot(self, message: SnapshotResponse) -> None:
        """Accept the snapshot only if its index and chain value are in this log."""
        group, log = self._group, self._group.log
        if not message.index or message.index > log.last_index:
            return
        if message.index <= group.applied_index and not self._progress.needs_snapshot:
            return  # It would not skip the hole.
        if log.snapshot.index != message.index and log.chain(message.index) != message.chain:
            return
        try:
            membership = decode(message.membership)
        except Corrupted:
            return
        self._snapshot_meta = SnapshotMeta(
            message.index, message.term, message.chain, message.log_time, membership
        )
        self._snapshot = log.begin_snapshot(self._snapshot_meta, self._snapshot_written)

    def _snapshot_written(self) -> None:
        assert self._snapshot is not None
        is_enough = self._snapshot.problem is None and not self._group.log.needs_snapshot
        self._snapshot = self._snapshot_meta = None
        self._snapshot_position = 0
        if is_enough:
            self._progress.snapshot_fetched()
        self._written(is_enough)


def may_be_in_flight(group: ReplicaView, peer: ReplicaId, waited: int) -> bool:
    """Whether a response may still be crossing a slow link. Asking again would only delay it."""
    if (node := group.nodes.get(peer)) is None:
        return False
    link = group.delays.link(node)
    is_backlogged = link.rate > 0 or link.unanswered > SLOW_MICROS
    is_early = waited < group.delays.stretch(REPAIR_TIMEOUT_MICROS, [node])
    return link.is_up and (is_backlogged or is_early)


def _is_chain(entries: tuple[Entry, ...], previous: bytes) -> bool:
    index = entries[0].index
    for entry in entries:
        if entry.index != index or not verify(entry, previous):
            return False
        index = Index(index + 1)
        previous = entry.chain
    return True
