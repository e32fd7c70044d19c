"""The `log_*` operations: logs and snapshots in chunks, for replays and audits.

A group's leader serves committed entries. Any node serves its own files. Requests are answered in
order, within the node's catch-up budget, so a long audit costs no more than a lagging replica.
"""

import re
from asyncio import TimerHandle
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final, TypeVar

from raftq.errors import (
    Busy,
    Corrupted,
    InvalidArgument,
    MomentOutOfRange,
    RaftqError,
    ReplicaDamaged,
)
from raftq.host import Group
from raftq.host.catch_up import CatchUpShare
from raftq.host.identity import group_directory
from raftq.ids import GroupId, Index, Micros, Offset, Partition, QueueId
from raftq.limits import REPAIR_RESPONSE_BYTES, SECOND, SNAPSHOT_CHUNK_BYTES
from raftq.queue.machine import QueueMachine
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Fields, OperationHandler, Operations
from raftq.server.routing.request import Reply, Request
from raftq.server.routing.router import Router
from raftq.storage.segment import segment_name
from raftq.wire import operations as ops

_OfGroup = TypeVar("_OfGroup", bound=ops.GroupRequest)

_NODE_FILES: Final = re.compile(r"node|replicas|group-[0-9]+")
_REPLICA_FILES: Final = re.compile(
    r"segment-[0-9]+\.(log|index)|patch-[0-9]+-[0-9]+\.log|snapshot-[0-9]+|horizon"
)
"""No other file is listed or read: a data directory may also hold keys."""

_NAMES_MAX: Final = 10_000


class LogExport:
    """Serves the `log_*` operations on one node."""

    def __init__(self, context: NodeContext, router: Router, operations: Operations) -> None:
        self._context = context
        self._router = router
        self._share = CatchUpShare(context.host.catch_up)
        self._waiting: dict[Request, Callable[[], None]] = {}
        self._timer: TimerHandle | None = None
        operations.register(ops.LOG_EXTENT, self._throttled(self._on_leader(self._send_extent)))
        operations.register(ops.LOG_ENTRIES, self._throttled(self._on_leader(self._send_entries)))
        operations.register(ops.LOG_SNAPSHOT, self._throttled(self._on_leader(self._send_snapshot)))
        operations.register(ops.LOG_FIND, self._throttled(self._on_leader(self._find_entry)))
        operations.register(ops.LOG_FILES, self._throttled(self._list_files))
        operations.register(ops.LOG_READ, self._throttled(self._read_file))
        context.events.closed.listen(self.stop)

    def _on_leader(
        self, serve: Callable[[Request[Reply], Group, _OfGroup], None]
    ) -> OperationHandler[Reply, _OfGroup]:
        def handle(request: Request[Reply], fields: _OfGroup) -> None:
            group = self._router.lead_or_forward(request, fields["group"])
            if group is not None:
                serve(request, group, fields)

        return handle

    def _throttled(self, serve: OperationHandler[Reply, Fields]) -> OperationHandler[Reply, Fields]:
        def enqueue(request: Request[Reply], fields: Fields) -> None:
            self._waiting[request] = partial(serve, request, fields)
            request.on_cancel = lambda: self._cancel(request)
            if self._timer is None:
                self._serve_waiting()

        return enqueue

    def stop(self) -> None:
        """Drop the waiting requests without a response; their connections are closing."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _cancel(self, request: Request) -> None:
        """Drop a cancelled request before anything is read for it."""
        del self._waiting[request]
        request.fail(Busy("the request was abandoned"))

    def _serve_waiting(self) -> None:
        """Serve requests while the budget lasts, and set a timer for the rest."""
        self._timer = None
        while self._waiting and self._share.may_spend():
            request = next(iter(self._waiting))
            serve = self._waiting.pop(request)
            request.on_cancel = None
            try:
                serve()
            except RaftqError as error:
                request.fail(error)
        if self._waiting:
            pause = max(self._share.deadline - self._context.now(), 0)
            self._timer = self._context.loop.call_later(pause / SECOND, self._serve_waiting)

    def _list_files(self, request: Request[ops.FileNames], fields: ops.ListFiles) -> None:
        directory, allowed = _exported(fields.get("group"))
        host, after = self._context.host, fields.get("after") or ""
        try:
            names = self._context.environment.disk.names(directory)
        except OSError as error:
            raise ReplicaDamaged(f"cannot list {directory!r}: {error.strerror}") from error
        names = [name for name in names if name > after and allowed.fullmatch(name)]
        tail = None
        if (number := fields.get("group")) is not None and (
            group := host.groups.get(number)
        ) is not None:
            sequence, written = group.log.tail
            tail = (segment_name(sequence), written)
        request.answer_map(
            {
                "node": host.identity.name,
                "incarnation": host.identity.incarnation,
                "names": names[:_NAMES_MAX],
                "more": len(names) > _NAMES_MAX,
                "tail": tail,
            }
        )

    def _read_file(self, request: Request[ops.FileChunk], fields: ops.ReadFile) -> None:
        directory, allowed = _exported(fields.get("group"))
        name = fields["file"]
        if not allowed.fullmatch(name) or name.startswith("group-"):
            raise InvalidArgument(f"{name!r} is not a log file")
        path = f"{directory}/{name}" if directory else name
        data, size = b"", None
        try:
            with closing(self._context.environment.disk.open(path)) as file:
                data, size = file.read(fields["position"], fields["length"]), file.size()
        except FileNotFoundError:
            pass
        except OSError as error:
            raise ReplicaDamaged(f"cannot read {path}: {error.strerror}") from error
        self._share.spent(len(data))
        incarnation = self._context.host.identity.incarnation
        request.answer_map({"incarnation": incarnation, "data": data, "size": size})

    def _send_extent(
        self, request: Request[ops.LogExtent], group: Group, _: ops.GroupRequest
    ) -> None:
        """Linearizable: the extent includes every entry acknowledged before the request."""

        def extent(_: object) -> ops.LogExtent:
            log = group.log
            lowest = max([log.extent.gone_through, *(hole.last for hole in log.holes)])
            starts = [] if lowest else [(Index(0), Micros(0), bytes(16))]
            starts += [
                (meta.index, meta.log_time, meta.chain)
                for meta in log.snapshots.good
                if meta.index >= lowest
            ]
            if not starts:
                raise ReplicaDamaged(f"no snapshot of group {group.group} can be read here")
            last = group.applied_index
            return {
                "starts": starts,
                "since": starts[0][1] or log.log_time(Index(1)) or Micros(0),
                "last": last,
                "until": max(group.raft.log_time(), log.log_time(last) or Micros(0)),
            }

        group.read(answer_map(request, extent))

    def _send_entries(
        self, request: Request[ops.Entries], group: Group, fields: ops.GetEntries
    ) -> None:
        first, log = Index(fields["first"]), group.log
        gone = log.extent.gone_through
        if not gone < first <= group.applied_index:
            raise MomentOutOfRange(
                f"group {group.group} has the entries {gone + 1} to {group.applied_index}, "
                f"not {first}; if the log was truncated meanwhile, start again"
            )
        try:
            found = log.held(first, Index(group.applied_index + 1), REPAIR_RESPONSE_BYTES)
        except (Corrupted, OSError) as error:
            raise ReplicaDamaged(f"entry {first} cannot be read here: {error}") from error
        self._share.spent(sum(entry.size for entry in found))
        vectors = [vector for entry in found for vector in entry.vectors]
        request.answer_map({"entries": b"".join(vectors)})

    def _send_snapshot(
        self, request: Request[ops.SnapshotChunk], group: Group, fields: ops.GetSnapshot
    ) -> None:
        index = Index(fields["index"])
        try:
            data, done = group.log.snapshots.read_bytes(
                index, fields["position"], SNAPSHOT_CHUNK_BYTES
            )
        except LookupError as error:
            raise MomentOutOfRange(
                f"snapshot {index} of group {group.group} was replaced by a newer one; start again"
            ) from error
        except (Corrupted, OSError) as error:
            raise ReplicaDamaged(f"snapshot {index} cannot be read here: {error}") from error
        self._share.spent(len(data))
        request.answer_map({"data": data, "done": done})

    def _find_entry(
        self, request: Request[ops.FoundEntry], group: Group, fields: ops.FindEntry
    ) -> None:
        queue, partition = fields["queue"], Partition(fields["partition"])
        offset = Offset(fields["offset"])

        def found(_: object) -> ops.FoundEntry:
            assert isinstance(group.machine, QueueMachine)
            entry = b""
            if offset < (group.machine.next_offset(queue, partition) or 0):
                try:
                    entry = self._entry_of(group, queue, partition, offset)
                except (Corrupted, OSError) as error:
                    raise ReplicaDamaged(f"offset {offset} cannot be read: {error}") from error
            self._share.spent(len(entry))
            return {"entry": entry}

        group.read(answer_map(request, found))

    @staticmethod
    def _entry_of(group: Group, queue: QueueId, partition: Partition, offset: Offset) -> bytes:
        batches = group.log.batches(queue, partition, offset, Offset(offset + 1), 1)
        if not batches:
            return b""
        index = batches[0].index
        (entry,) = group.log.held(index, Index(index + 1), 1)
        return b"".join(entry.vectors)


def _exported(group: GroupId | None) -> tuple[str, re.Pattern[str]]:
    """The directory that a request names, and the names in it that may be read."""
    return ("", _NODE_FILES) if group is None else (group_directory(group), _REPLICA_FILES)
