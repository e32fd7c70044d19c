"""Sends every request that a node sends for itself: to a group's leader, or to a named peer.

A coroutine that awaits a response resumes in a later loop iteration, outside any group's Ready loop.

A single `call` or `peer` gives up after some seconds. Requests to several groups or nodes have no time
limit, because their caller has its own, and a link that falls silent is closed, which fails them.

An operation on a whole queue is split into one request per group or partition, for `NodeCalls.gather`. The first
failure fails the whole operation, which is safe to retry.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar, cast

from raftq.base.call_errors import combined_error
from raftq.base.ids import METADATA_GROUP, GroupId, PartitionNumber
from raftq.base.limits import MAX_ANSWER_BYTES
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader, WireError, decode_error
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.operations import Reply
from raftq.broker.metadata import Command, Queue, encode
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.broker.server.routing.request import Request, Subrequest
from raftq.broker.server.routing.router import Router
from raftq.errors import Busy, NoQuorum, RaftqError
from raftq.log.machine import Buffer

_TIMEOUT_SECONDS: Final = 3.0

_Result = TypeVar("_Result")
_Callback = Callable[[_Result | WireError], object]


class NodeCalls:
    """Sends one node's requests, and owns its background tasks."""

    def __init__(self, context: NodeContext, router: Router) -> None:
        self._context = context
        self._router = router
        self._tasks: dict[asyncio.Task[None], None] = {}
        context.events.closing.listen(self._cancel_tasks)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` until it ends or the node stops."""
        task = self._context.loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        if self._context.stopped:
            task.cancel()
        return task

    def can_reach(self, groups: Iterable[GroupId]) -> bool:
        """Whether no request to these groups would have to wait for a leader."""
        return all(map(self._router.is_reachable, groups))

    def needed_by(self, group: GroupId) -> list[str]:
        """The nodes that a request to the group waits for."""
        return self._router.needed_by(group)

    def _cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()

    # --- With a callback, which gets the reply or the error, perhaps before these return ---------

    def send_frame(self, kind: int, body: Buffer, done: _Callback[bytes], *, node: str | None = None) -> Request | None:
        """Send a request to the peer `node`, or else route it like a client's and return it."""

        def answered(kind: int, reply: Buffer | RaftqError) -> None:
            if isinstance(reply, RaftqError):
                done(reply)
            else:
                done(decode_error(bytes(reply)) if kind == FrameKind.ERROR else bytes(reply))

        if node is not None:
            self._context.host.links.link(node).request(kind, 1, body, answered)
            return None
        sent = Request(kind, memoryview(body), lambda kind, parts: answered(kind, b"".join(parts)))
        self._router.submit_internal(sent)
        return sent

    def send(
        self, fields: ops.Call[Reply], done: _Callback[Reply] = lambda _: None, *, node: str | None = None
    ) -> None:
        """`send_frame` for a CONTROL operation."""

        def decode(body: bytes | WireError) -> Reply | WireError:
            if not isinstance(body, bytes):
                return body
            try:
                return cast("Reply", cbor.decode(body, max_bytes=MAX_ANSWER_BYTES))
            except RaftqError as error:
                return error

        body = cbor.encode(fields)
        self.send_frame(FrameKind.CONTROL, body, lambda body: done(decode(body)), node=node)

    def tell_peers(self, fields: ops.Call[ops.Empty]) -> None:
        """Send a report to every linked peer, and ignore the responses."""
        for node in self._context.host.links.up():
            self.send(fields, node=node)

    # --- One request. These raise RaftqError. ---------------------------------------------------

    async def request(self, kind: int, *parts: Buffer) -> bytes:
        """Send a request of the data path to the leader of its group."""
        return await self._in_time(partial(self.send_frame, kind, b"".join(parts)))

    async def call(self, fields: ops.Call[Reply]) -> Reply:
        """Run a CONTROL operation on whichever node executes it."""
        group = cast("Mapping[str, GroupId]", fields).get("group")
        return await self._in_time(partial(self.send, fields), group=group)

    async def peer(self, node: str, fields: ops.Call[Reply]) -> Reply:
        """Run a CONTROL operation on one peer."""
        return await self._in_time(partial(self.send, fields, node=node), node=node)

    async def propose(self, command: Command) -> None:
        fields = ops.PROPOSE_METADATA(command=encode(command))
        await self._in_time(partial(self.send, fields), group=METADATA_GROUP)

    async def _in_time(
        self,
        send: Callable[[_Callback[_Result]], Request | None],
        *,
        node: str | None = None,
        group: GroupId | None = None,
    ) -> _Result:
        """Send one request, and wait for its result within a time limit that adapts to the nodes involved.

        An operation that names neither a node nor a group may involve any node.
        """
        # `delays` has the measured round trips and commit times.
        loop, delays = self._context.loop, self._context.host.delays
        # An `EagerSignal` is a future whose waiter may resume inside `set`.
        ended, began = EagerSignal[None](loop=loop), self._context.now()
        results: list[_Result | WireError] = []

        def arrived(result: _Result | WireError) -> None:
            if ended.done() and not ended.cancelled() and not isinstance(result, WireError):
                # The limit was too short, so let the next attempt wait longer.
                delays.record(delays.commits, self._context.now() - began)
            results.append(result)
            loop.call_soon(ended.set, None)

        def needed() -> Iterable[str]:
            if (target := sent.group if sent else group) is not None:
                return self.needed_by(target)
            return delays.links if node is None else [node]

        sent = send(arrived)
        timer = delays.call_after(_TIMEOUT_SECONDS, partial(ended.set, None), needed)
        try:
            await ended
        finally:
            timer.cancel()
        # After this process has stalled, the response and the timer come in the same iteration.
        if not results:
            raise Busy("another node did not respond in time", outcome="unknown")
        if isinstance(results[0], RaftqError):
            raise cast("RaftqError", results.pop())  # Kept here, it would form a reference cycle.
        if isinstance(results[0], WireError):
            raise Busy("no leader can be reached; see `raftq cluster status`")
        return results[0]

    # --- One request without a time limit. These raise the WireError that comes back. -----------

    async def request_as(self, parent: Request | None, kind: int, *parts: Buffer) -> memoryview:
        """Like `request`, as the user of `parent`, or else as this node."""
        sent = Subrequest(parent, kind, *parts)
        (self._router.handle if parent else self._router.submit_internal)(sent.request)
        return await sent.body()

    async def call_as(self, parent: Request | None, fields: ops.Call[Reply]) -> Reply:
        """`request_as` for a CONTROL operation."""
        body = await self.request_as(parent, FrameKind.CONTROL, cbor.encode(fields))
        return cast("Reply", cbor.decode(body, max_bytes=MAX_ANSWER_BYTES))

    # --- Several requests at once ---------------------------------------------------------------

    async def each(self, parts: Sequence[ops.Call[Reply]]) -> list[Reply | WireError]:
        """Send each part to the node that executes it, and return the replies and errors in the same order."""
        results = await self._collect([(part, None) for part in parts])
        return [results[at] for at in range(len(parts))]

    async def gather(self, parts: Sequence[ops.Call[Reply]], *, writes: bool = False) -> list[Reply]:
        """Like `each`, but a failure is raised, as a WireError of the whole.

        With `writes`, its outcome is unknown if another part may have an effect. To learn that, a
        refusal waits for the other parts. Every other failure is raised at once.
        """

        def is_decisive(error: WireError) -> bool:
            return not writes or not isinstance(error, RaftqError) or error.retriable

        results = await self._collect([(part, None) for part in parts], until=is_decisive)
        replies = {at: each for at, each in results.items() if not isinstance(each, WireError)}
        if failures := [each for each in results.values() if isinstance(each, WireError)]:
            failures.sort(key=is_decisive, reverse=True)
            error = failures[0]
            if isinstance(error, RaftqError):
                error = combined_error([each for each in failures if isinstance(each, RaftqError)])
            is_partial = len(parts) > 1 and (is_decisive(error) or bool(replies))
            raise whole_error(error, may_have_effect=writes and is_partial)
        return [replies[at] for at in range(len(parts))]

    async def responding(self, nodes: Iterable[str], fields: ops.Call[Reply]) -> dict[str, Reply]:
        """Run an operation on each of the nodes, perhaps this one too; leave out those that fail."""
        results = await self.on_nodes(nodes, fields)
        return {name: each for name, each in results.items() if not isinstance(each, WireError)}

    async def on_nodes(self, nodes: Iterable[str], fields: ops.Call[Reply]) -> dict[str, Reply | WireError]:
        """Like `responding`, but with the errors of those that fail."""
        names, own = list(nodes), self._context.config.name
        results = await self._collect([(fields, None if name == own else name) for name in names])
        return {names[at]: each for at, each in results.items()}

    async def _collect(
        self,
        requests: list[tuple[ops.Call[Reply], str | None]],
        *,
        until: Callable[[WireError], bool] = lambda _: False,
    ) -> dict[int, Reply | WireError]:
        """The results by position, up to the first error for which `until` holds."""
        loop = self._context.loop
        results: dict[int, Reply | WireError] = {}
        ended, is_complete = EagerSignal[None](loop=loop), not requests

        def arrived(at: int, result: Reply | WireError) -> None:
            nonlocal is_complete
            if not is_complete:
                results[at] = result
                if len(results) == len(requests) or (isinstance(result, WireError) and until(result)):
                    is_complete = True
                    loop.call_soon(ended.set, None)

        for at, (fields, node) in enumerate(requests):
            self.send(fields, partial(arrived, at), node=node)
        if requests:
            await ended
        return results


def whole_error(error: WireError, *, may_have_effect: bool) -> WireError:
    """The error of an operation one of whose parts has failed. Its other parts may have an effect."""
    if isinstance(error, RaftqError):
        if may_have_effect:
            error.outcome = "unknown"
        return error
    if may_have_effect:
        return NoQuorum("a group of the queue has no leader; bring nodes back, then retry")
    return NotLeader(None)  # No hint: the leader of one group need not lead the others.


def by_group(queue: Queue) -> list[ops.InGroup]:
    """The queue's partitions in each of its groups."""
    numbers: dict[GroupId, list[int]] = {}
    for number, group in enumerate(queue.groups):
        numbers.setdefault(group, []).append(number)
    return [{"group": group, "queue": queue.queue, "partitions": numbers[group]} for group in numbers]


def each_partition(queue: Queue, header: Callable[[PartitionNumber], bytes]) -> list[ops.Call[ops.Count]]:
    """A command for every partition. A group refuses it if the queue has grown meanwhile."""
    whole = (queue.queue, len(queue.groups))
    return [
        ops.GROUP_PROPOSE(group=group, header=header(PartitionNumber(number)), whole=whole)
        for number, group in enumerate(queue.groups)
    ]
