"""Sends an operation to all groups of a queue.

The accepting node splits the operation into one internal request per group or partition, sends each
to the group's leader (possibly itself), and merges the replies. The first failure fails the whole
operation, which is safe to retry.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar, cast

from raftq.errors import RaftqError
from raftq.ids import GroupId, Partition, QueueId
from raftq.limits import MAX_ANSWER_BYTES
from raftq.machine import Buffer
from raftq.metadata import Queue
from raftq.queue import commands
from raftq.server.routing.calls import whole_error
from raftq.server.routing.request import Reply, Request
from raftq.server.routing.router import Router
from raftq.wire import cbor, errors
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind

_Part = TypeVar("_Part", bound=Mapping[str, object])

SESSIONLESS = (commands.NO_SESSION, 0, 0, 0)
"""The session fields of administrative commands, which are idempotent and need no session."""


def send_each(
    router: Router,
    parts: list[ops.Call[_Part]],
    on_reply: Callable[[int, _Part | errors.WireError], None],
) -> None:
    """Send each part to its group's leader, and call `on_reply` with its index and its result."""

    def answered(position: int, kind: int, body: tuple[Buffer, ...]) -> None:
        values = memoryview(b"".join(body))
        reply: _Part | errors.WireError
        try:
            if kind == FrameKind.ERROR:
                reply = errors.decode_error(values)
            else:
                reply = cast("_Part", cbor.decode(values, max_bytes=MAX_ANSWER_BYTES))
        except RaftqError as error:
            reply = error
        on_reply(position, reply)

    for position, part in enumerate(parts):
        body = memoryview(cbor.encode(part))
        router.submit_internal(Request(FrameKind.CONTROL, body, partial(answered, position)))


def by_group(queue: Queue) -> list[ops.InGroup]:
    """The queue's partitions in each of its groups."""
    numbers: dict[GroupId, list[int]] = {}
    for number, group in enumerate(queue.groups):
        numbers.setdefault(group, []).append(number)
    return [
        {"group": group, "queue": queue.queue, "partitions": numbers[group]} for group in numbers
    ]


class FanOut:
    """Sends the parts of a request and merges their replies."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def respond(
        self,
        request: Request[Reply],
        parts: list[ops.Call[_Part]],
        join: Callable[[list[_Part]], Reply],
        *,
        writes: bool = False,
    ) -> None:
        """Send each part to its group's leader, and respond with `join` of the replies, in order."""
        self.gather(
            request, parts, lambda replies: request.answer_map(join(replies)), writes=writes
        )

    def gather(
        self,
        request: Request,
        parts: list[ops.Call[_Part]],
        done: Callable[[list[_Part]], None],
        *,
        writes: bool = False,
    ) -> None:
        """Like `respond`, but pass the replies to `done`, which must complete the request.

        With `writes`, the outcome of a failure is unknown if another part may succeed.
        """
        replies: list[_Part | None] = [None] * len(parts)

        def on_reply(position: int, reply: _Part | errors.WireError) -> None:
            if request.is_answered:
                return
            if isinstance(reply, BaseException):
                is_local = not isinstance(reply, RaftqError) or reply.retriable
                is_partial = len(parts) > 1 and (is_local or any(replies))
                request.fail(whole_error(reply, may_have_effect=writes and is_partial))
                return
            replies[position] = reply
            if all(reply is not None for reply in replies):
                try:
                    done([reply for reply in replies if reply is not None])
                except RaftqError as error:
                    request.fail(error)

        if not parts:
            done([])
        send_each(self._router, parts, on_reply)

    def each_partition(
        self,
        request: Request[Reply],
        queue: Queue,
        header: Callable[[QueueId, Partition], bytes],
        join: Callable[[list[ops.Count]], Reply],
        *,
        writes: bool = False,
    ) -> None:
        whole = (queue.queue, len(queue.groups))
        parts = [
            ops.GROUP_PROPOSE(
                group=group, header=header(queue.queue, Partition(number)), whole=whole
            )
            for number, group in enumerate(queue.groups)
        ]
        self.respond(request, parts, join, writes=writes)
