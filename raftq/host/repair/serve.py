"""Serves entries, batches and snapshots to peers that lack them. `fetch.py` and `kept.py` are the requesting side.

Requests are served whatever this replica's state, because the requester verifies the data. A response
is bounded in size and waits for the node's catch-up budget. Only each peer's newest request of a kind is kept,
since a peer has one in flight at a time.
"""

from collections.abc import Callable

from raftq.errors import Corrupted
from raftq.host.catch_up import CatchUpShare
from raftq.host.proposals.acks import Propose
from raftq.host.view import ReplicaView
from raftq.ids import Index, Micros, ReplicaId
from raftq.limits import REPAIR_RESPONSE_BYTES, SECOND, SNAPSHOT_CHUNK_BYTES
from raftq.raft.membership import encode
from raftq.storage.group_log import StoredBatch, suffix
from raftq.storage.kept.format import Key
from raftq.storage.kept.writer import STEP_BYTES
from raftq.wire.repair_messages import (
    BatchesRequest,
    BatchesResponse,
    EntriesRequest,
    EntriesResponse,
    RepairMessage,
    RepairRequest,
    SnapshotRequest,
    SnapshotResponse,
)


class RepairServer:
    """Serves the repair requests of one group's other replicas."""

    def __init__(
        self,
        group: ReplicaView,
        send: Callable[[RepairMessage], None],
        share: CatchUpShare,
        propose: Propose,
    ) -> None:
        self._group = group
        self._propose = propose
        self._send = send
        self._share = share
        self._requests: dict[tuple[ReplicaId, type], RepairRequest] = {}

    @property
    def deadline(self) -> Micros:
        return self._share.deadline

    def step(self, request: RepairRequest) -> None:
        self._requests[request.sender, type(request)] = request

    def tick(self, now: Micros) -> None:
        """Serve as many requests as the budget allows."""
        if not self._share.wake(now):
            return
        while self._requests and self._share.may_spend():
            request = self._requests.pop(next(iter(self._requests)))
            if isinstance(request, EntriesRequest):
                size = self._send_entries(request)
            elif isinstance(request, BatchesRequest):
                size = self._send_batches(request)
            else:
                size = self._send_snapshot(request)
            self._share.spent(size)

    def _send_entries(self, message: EntriesRequest) -> int:
        group = self._group
        found = suffix(group.log, message.first, message.last, REPAIR_RESPONSE_BYTES)
        chain, entries = found if found is not None else (b"", ())
        self._send(
            EntriesResponse(
                group.replica, message.sender, message.number, message.last, chain, entries
            )
        )
        if message.last < group.log.first_index:
            self._advance_idle_log()
        return sum(entry.size for entry in entries)

    def _advance_idle_log(self) -> None:
        """Append an entry for a peer that lacks entries which this leader has compacted.

        That peer gets past them by taking a snapshot, which it does at its next applied entry.
        In an idle group none would come, and it would stay damaged.
        """
        group, raft = self._group, self._group.raft
        if group.leading and raft.log_time() - raft.log.last_log_time >= SECOND:
            self._propose(group.machine.tick_command(), lambda _reply, _position: None)

    def _send_batches(self, request: BatchesRequest) -> int:
        """Only applied ones, since no chain would reject those that are truncated later."""
        group, log = self._group, self._group.log
        key = Key(request.queue, request.partition, request.arrival)
        found: list[StoredBatch] = []
        at = size = 0
        is_whole = not log.holes
        for start, stop in request.ranges:
            while size < 2 * STEP_BYTES and (at := max(at, start)) < stop:
                read = log.verified_batches(key, at, stop, STEP_BYTES)
                is_whole &= not read or read[-1].index <= group.applied_index
                read = [each for each in read if each.index <= group.applied_index]
                found += read
                size += sum([len(each.data) for each in read])
                at = read[-1].base_offset + read[-1].count if read else stop
        head = group.replica, request.sender, request.number
        self._send(BatchesResponse(*head, *key, at, tuple(found), is_whole))
        return size

    def _send_snapshot(self, message: SnapshotRequest) -> int:
        group = self._group
        meta = group.log.snapshot
        data, done = b"", False
        if not message.index or message.index == meta.index:
            try:
                data, done = group.log.snapshots.read_bytes(
                    meta.index, message.position, SNAPSHOT_CHUNK_BYTES
                )
            except (LookupError, Corrupted, OSError):
                data = b""
        self._send(
            SnapshotResponse(
                group.replica,
                message.sender,
                message.number,
                meta.index if data else Index(0),
                meta.term,
                meta.log_time,
                meta.chain,
                message.position,
                encode(meta.membership),
                data,
                done,
            )
        )
        return len(data)
