"""The file I/O for snapshot transfers between replicas.

The Raft core decides which chunks to send and accept. This module reads them from a snapshot file, or writes
them to a new one. The core installs a received snapshot only once it is complete, verified and durable.

Rules:

1. Chunks are sent within the node's catch-up bandwidth (`share`), so that they do not starve replication.
2. A snapshot that is being sent is pinned: it is retained, with the log after it, until half a minute
   after its last request. Otherwise newer snapshots could replace it before every slow transfer ends.
3. One snapshot is received at a time. A first chunk abandons the previous one, whose late chunks and
   callbacks are then ignored.
4. A follower that goes back to the first chunk may have rejected the snapshot, so the file is verified
   (`checker.py`). It gets that chunk only after a pause, which grows: its own disk may be what fails.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.ids import NEVER, Index, Micros, ReplicaId
from raftq.base.limits import SECOND, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_KEPT_US
from raftq.base.observability.logs import logger
from raftq.errors import Corrupted
from raftq.log.host.catch_up import CatchUpShare
from raftq.log.host.view import ReplicaView
from raftq.log.raft import Ready, SnapshotMeta
from raftq.log.raft.membership import decode
from raftq.log.raft.messages import SnapshotChunk
from raftq.log.raft.ready import SnapshotRequest
from raftq.log.storage.snapshots import SnapshotWriter

_log = logger("raftq.host")

_BACKOFF_US: Final = Backoff(first=SECOND // 4, limit=10 * SECOND)


@dataclass(slots=True)
class _OutgoingTransfer:
    """The sending of one snapshot to one follower."""

    index: Index
    position: int = 0
    """The position that the follower has requested last."""
    failures: int = 0
    paused_until: int = 0


class SnapshotTransfers:
    """One replica's outgoing and incoming snapshots. `finish` loads a received one and stores it."""

    def __init__(self, group: ReplicaView, share: CatchUpShare, finish: Callable[[SnapshotWriter], None]) -> None:
        self._group = group
        self._finish = finish
        self._share = share
        self._requests: dict[ReplicaId, SnapshotRequest] = {}
        """The newest unserved request for each follower."""
        self._outgoing: dict[ReplicaId, _OutgoingTransfer] = {}
        self._now = Micros(0)
        self._pinned_until: dict[Index, Micros] = {}
        self._writer: SnapshotWriter | None = None
        self._receiving_index = Index(0)
        """The index of the snapshot that `_writer` receives."""

    @property
    def deadline(self) -> Micros:
        pauses = [self._outgoing[follower].paused_until for follower in self._requests]
        resumes_at = min([Micros(until) for until in pauses if until > self._now], default=NEVER)
        unpins_at = min(self._pinned_until.values(), default=NEVER)
        return min(self._share.deadline, resumes_at, unpins_at)

    def serve(self, ready: Ready, now: Micros) -> None:
        """Carry out a Ready's snapshot work."""
        self._now = now
        for request in ready.snapshot_send:
            self._note_request(request)
            self._requests[request.to] = request
            self._pin(request.index, now)
        self._send_chunks()
        for chunk in ready.snapshot_receive:
            self._receive(chunk)

    def tick(self, now: Micros) -> None:
        """Send throttled chunks, and stop retaining snapshots that are no longer requested."""
        self._now = now
        if self._share.wake(now):
            self._send_chunks()
        expired = [index for index, until in self._pinned_until.items() if until <= now]
        for index in expired:
            del self._pinned_until[index]
            self._group.log.snapshots.unpin(index)

    def unpin_through(self, through: Index) -> bool:
        """End the pins that hold back the log up to `through` early, unless a follower still lacks that part.

        Returns whether none is left.
        """
        blocking_pins = [index for index in self._pinned_until if index < through]
        raft = self._group.raft
        members = raft.membership.members()  # The core also tracks removed replicas for a while.
        followers = [each for each in raft.progress.values() if each.replica in members]
        if blocking_pins and any(follower.match < through for follower in followers):
            return False
        for index in blocking_pins:
            del self._pinned_until[index]
            self._group.log.snapshots.unpin(index)
            self._group.wake_for_maintenance()
        return True

    def _pin(self, index: Index, now: Micros) -> None:
        self._pinned_until[index] = Micros(now + SNAPSHOT_KEPT_US)
        self._group.log.snapshots.pin(index)

    def _note_request(self, request: SnapshotRequest) -> None:
        transfer = self._outgoing.get(request.to)
        if transfer is None or transfer.index != request.index:
            transfer = self._outgoing[request.to] = _OutgoingTransfer(request.index)
        if transfer.position and not request.position:
            group = self._group
            _log.warning(
                "follower starts a snapshot over, verifying it",
                group=group.group,
                peer=group.nodes.get(request.to),
                index=request.index,
            )
            group.log.snapshots.suspects.add(request.index)
            self._pause(transfer)
        transfer.position = request.position

    def _pause(self, transfer: _OutgoingTransfer) -> None:
        transfer.paused_until = self._now + _BACKOFF_US.pause(transfer.failures)
        transfer.failures += 1
        self._group.wake_for_maintenance()

    def _send_chunks(self) -> None:
        for follower in list(self._requests):  # The longest waiting comes first.
            if self._outgoing[follower].paused_until > self._now:
                continue
            if not self._share.may_spend():
                return
            sent_bytes = self._send(self._requests.pop(follower))
            self._share.spent(sent_bytes)

    def _send(self, request: SnapshotRequest) -> int:
        """Hand the requested chunk to the core, and return its size."""
        group = self._group
        try:
            meta = group.log.snapshots.meta(request.index)
            data, is_last = group.log.snapshots.read_bytes(request.index, request.position, SNAPSHOT_CHUNK_BYTES)
        except (LookupError, Corrupted, OSError) as error:
            _log.warning("snapshot cannot be sent", group=group.group, reason=str(error))
            group.raft.snapshot_gone(request.to, request.index)
            self._pause(self._outgoing[request.to])
            return 0
        group.raft.snapshot_chunk(request.to, meta, request.position, data, is_last)
        return len(data)

    def _receive(self, chunk: SnapshotChunk) -> None:
        if chunk.position == 0:
            self._begin(chunk)
        if self._writer is None or chunk.index != self._receiving_index:
            return
        self._writer.write_raw(chunk.data)
        if chunk.done:
            self._finish(self._writer)

    def _begin(self, chunk: SnapshotChunk) -> None:
        if self._writer is not None:
            self._writer.abandon()
        self._receiving_index = chunk.index
        meta = SnapshotMeta(
            index=chunk.index,
            term=chunk.snapshot_term,
            chain=chunk.chain,  # The log's hash chain value at that index.
            log_time=chunk.log_time,
            membership=decode(chunk.membership),
        )
        index = chunk.index  # The callback must not keep the chunk's data in memory.
        self._writer = self._group.log.begin_snapshot(meta, lambda: self._received(index))

    def _received(self, index: Index) -> None:
        """Tell the core that the snapshot is durable, or has failed."""
        group = self._group
        if index != self._receiving_index or group.stopped:
            return
        if self._writer is not None and self._writer.problem is not None:
            reason = self._writer.problem
            _log.warning("snapshot not received", group=group.group, reason=reason)
        self._writer = None
        group.raft.snapshot_received(index, valid=group.log.snapshot.index == index)
        group.wake_for_maintenance()
