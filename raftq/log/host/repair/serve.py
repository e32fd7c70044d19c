"""Serves entries, batches and snapshots to peers that lack them. `fetch.py` and `kept.py` are the requesting side.

Rules:

1. Any replica serves requests, even a follower or a damaged one. Otherwise two replicas with different
   damage could not repair each other. That is safe because the requester verifies what it gets.
2. Batches are served only once they are applied. The requester cannot check them against its hash chain,
   as it does entries, so it would store an uncommitted batch that a later leader replaces.
3. A response is bounded in size and waits for the node's catch-up budget, the bandwidth that it may
   spend on lagging replicas. So a repair does not starve the replication of new entries.
4. Only a peer's newest request of each kind is kept. It has one in flight at a time, and would drop
   the response to an older one.
5. A snapshot that a peer requests again after its last chunk is verified, because that peer has rejected it.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import astuple

from raftq.base.ids import Index, Micros, ReplicaId
from raftq.base.limits import REPAIR_RESPONSE_BYTES, SECOND, SNAPSHOT_CHUNK_BYTES
from raftq.errors import Corrupted
from raftq.log.host.catch_up import CatchUpShare
from raftq.log.host.proposals.acks import Propose
from raftq.log.host.transport.repair_messages import (
    BatchesRequest,
    BatchesResponse,
    EntriesRequest,
    EntriesResponse,
    RepairMessage,
    RepairRequest,
    SnapshotRequest,
    SnapshotResponse,
)
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Retaining
from raftq.log.raft.entry import Entry
from raftq.log.raft.membership import encode
from raftq.log.storage.group_log import StoredBatch, suffix
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.kept.writer import STEP_BYTES

_BATCHES_RESPONSE_BYTES: Final = 2 * STEP_BYTES
"""A response takes no more batches once it has this many bytes."""


class RepairServer:
    """Serves the repair requests of one group's other replicas. `share` is its handle on that budget."""

    def __init__(
        self, group: ReplicaView, send: Callable[[RepairMessage], None], share: CatchUpShare, propose: Propose
    ) -> None:
        self._group = group
        self._propose = propose
        self._send = send
        self._share = share
        self._requests: dict[tuple[ReplicaId, type], RepairRequest] = {}
        """The waiting requests by their sender and kind, in the order in which they are served."""
        self._sent_snapshots: dict[ReplicaId, Index] = {}
        """The snapshot whose last chunk each peer has been sent."""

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
            oldest = next(iter(self._requests))
            request = self._requests.pop(oldest)
            if isinstance(request, EntriesRequest):
                size = self._send_entries(request)
            elif isinstance(request, BatchesRequest):
                size = self._send_batches(request)
            else:
                size = self._send_snapshot(request)
            self._share.spent(size)

    def _send_entries(self, request: EntriesRequest) -> int:
        """Send the last requested entries that fit, or none, and return their size."""
        group = self._group
        previous_chain = b""  # The hash chain's value before the first entry that is sent.
        entries: tuple[Entry, ...] = ()
        stored = suffix(group.log, request.first, request.last, REPAIR_RESPONSE_BYTES)
        if stored is not None:
            previous_chain, entries = stored
        self._send(
            EntriesResponse(
                sender=group.replica,
                to=request.sender,
                number=request.number,
                last=request.last,
                previous_chain=previous_chain,
                entries=entries,
            )
        )
        if request.last < group.log.first_index:
            self._advance_idle_log()
        return sum(entry.size for entry in entries)

    def _advance_idle_log(self) -> None:
        """Append an entry for a peer that lacks entries which this leader has compacted.

        That peer gets past them by taking a snapshot, which it does at its next applied entry.
        In an idle group none would come, and it would stay damaged.

        The metadata group has no tick. Its replicas need no entry for that (`snapshots/self_contained.py`).
        """
        group = self._group
        if not group.leading or not isinstance(group.machine, Retaining):
            return
        idle_us = group.raft.log_time() - group.raft.log.last_log_time
        if idle_us >= SECOND:
            # A tick is a command that only lets time pass.
            self._propose(group.machine.tick_command(), lambda _reply, _position: None)

    def _send_batches(self, request: BatchesRequest) -> int:
        """Send the first requested batches that this replica has, and return their size."""
        group = self._group
        # `arrival` rises each time that the partition moves into this group.
        key = PlacementKey(request.queue, request.partition, request.arrival)
        batches: list[StoredBatch] = []
        size = 0
        searched_to = 0
        # If this is false, the requester knows that a later retry may get it more.
        is_whole = True
        for start, stop in request.ranges:
            if size >= _BATCHES_RESPONSE_BYTES:
                break
            searched_to = max(searched_to, start)
            while searched_to < stop and size < _BATCHES_RESPONSE_BYTES:
                stored = group.log.verified_batches(key, searched_to, stop, STEP_BYTES)
                if stored and stored[-1].index > group.applied_index:
                    is_whole = False
                applied = [batch for batch in stored if batch.index <= group.applied_index]
                batches += applied
                size += sum([len(batch.data) for batch in applied])
                searched_to = applied[-1].base_offset + applied[-1].count if applied else stop
        # This comes last, because the reads above may have found the damage.
        if group.log.holes or group.log.below.lacks_unreadable_batches():
            is_whole = False
        self._send(
            BatchesResponse(
                sender=group.replica,
                to=request.sender,
                number=request.number,
                queue=key.queue,
                partition=key.partition,
                arrival=key.arrival,
                stop=searched_to,
                batches=tuple(map(astuple, batches)),
                is_whole=is_whole,
            )
        )
        return size

    def _send_snapshot(self, request: SnapshotRequest) -> int:
        """Send a chunk of the newest snapshot, and return its size.

        Index 0 in a request asks for whichever is newest. In a response, it means that the snapshot is
        unreadable or has been replaced since the first chunk, so that the requester starts again.
        """
        group = self._group
        meta = group.log.snapshot
        data = b""
        done = False
        if not request.position and self._sent_snapshots.pop(request.sender, None) == meta.index:
            group.log.snapshots.suspects.add(meta.index)
        if request.index in {0, meta.index}:
            with suppress(LookupError, Corrupted, OSError):
                data, done = group.log.snapshots.read_bytes(meta.index, request.position, SNAPSHOT_CHUNK_BYTES)
        if done:
            self._sent_snapshots[request.sender] = meta.index
        if group.log.snapshots.suspects:
            group.wake_for_maintenance()
        self._send(
            SnapshotResponse(
                sender=group.replica,
                to=request.sender,
                number=request.number,
                index=meta.index if data else Index(0),
                term=meta.term,
                log_time=meta.log_time,
                chain=meta.chain,
                position=request.position,
                membership=encode(meta.membership),
                data=data,
                done=done,
            )
        )
        return len(data)
