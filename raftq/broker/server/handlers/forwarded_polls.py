"""Forwards a client's RECEIVE or READ to the leader, within this node's memory for responses.

A response cannot be left in the link, where it would hold up Raft, so this node must have room for it when
it arrives. That is simple for a request that does not wait: it reserves first. But a long poll may wait for
an hour, and a node may forward thousands. So:

- A few waiting receives keep their reservation, and wait on the leader until it delivers to them.
- Every other waiting receive first tries without waiting. If it gets nothing, it frees its memory and
  only asks to be notified (a watch). When the leader reports a message, it starts over.
- A waiting read holds no memory. If a read's response does not fit, that is dropped, and the read is
  repeated once there is memory. A receive must not do this, because its deliveries would expire meanwhile.
"""

from collections.abc import Callable
from functools import partial

from raftq.base.ids import GroupId
from raftq.base.wire import read_requests, requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.structures.message_bytes import SMALL_BATCH_BYTES
from raftq.broker.server.buffer_budget import SMALL_REQUEST_BYTES
from raftq.broker.server.context import NodeContext
from raftq.broker.server.handlers.receive_dispatch import NOTHING
from raftq.broker.server.response_memory import LINK_SHARE, MemoryNeed
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.response_sizes import remote_delivery_need, remote_need
from raftq.broker.server.routing.router import Router
from raftq.log.machine import Buffer

_EMPTY_DELIVERED = b"".join(NOTHING)


class ForwardedReceives:
    """Forwards the receives of this node's own clients."""

    def __init__(self, context: NodeContext, router: Router) -> None:
        self._context = context
        self._router = router

    def forward(self, request: Request, receive: requests.Receive) -> None:
        # For a request that another node has forwarded, that node has reserved.
        if receive.notify_only or not request.is_for_own_client:
            self._router.forward(request, receive.group)
            return
        need = remote_delivery_need(
            self._context,
            receive.group,
            receive.queue,
            receive.subscription,
            max_messages=receive.max_messages,
            max_bytes=receive.max_bytes,
        )
        request.queue = receive.queue
        granted = self._router.reserve(request, need)
        if not granted:
            if receive.wait_us and not request.is_answered:
                # Only a first attempt waits, so this request has certainly got no deliveries yet.
                request.on_cancel = partial(request.answer, FrameKind.DELIVERED, *NOTHING)
            return
        if receive.wait_us and self._may_stand(request, receive):
            self._router.forward(request, receive.group)
            return
        at_once = receive._replace(wait_us=0)
        if granted < need.wanted:
            at_once = at_once._replace(max_bytes=min(receive.max_bytes, granted))
        until = self._context.now() + receive.wait_us
        self._attempt(request, at_once, partial(self._tried, request, receive, until))

    def _may_stand(self, request: Request, receive: requests.Receive) -> bool:
        """Try to reserve memory for the whole wait on the leader, and return whether that was possible.

        The messages are not published yet, so they may be as large as the queue allows.
        """
        message_bytes = self._context.metadata.max_message_bytes(receive.queue)
        asked = min(receive.max_bytes, receive.max_messages * message_bytes)
        assert request.reservation is not None, "it has reserved"
        return request.reservation.stand(max(asked, message_bytes, SMALL_BATCH_BYTES))

    def _attempt(
        self, request: Request, receive: requests.Receive, answered: Callable[[int, tuple[Buffer, ...]], None]
    ) -> None:
        attempt = request.attempt(b"".join(requests.encode_receive(receive)), answered)
        self._router.forward(attempt, receive.group)

    def _tried(
        self, request: Request, receive: requests.Receive, until: int, kind: int, parts: tuple[Buffer, ...]
    ) -> None:
        wait_us = until - self._context.now()
        is_empty = kind == FrameKind.DELIVERED and list(parts) == [_EMPTY_DELIVERED]
        if not is_empty or wait_us <= 0 or request.is_cancelled:
            request.answer(kind, *parts)
            return
        request.free_memory()
        # In a watch, `prefetch` would ask for an error when the queue gains partitions.
        watch = receive._replace(notify_only=True, prefetch=False, wait_us=wait_us)
        self._attempt(request, watch, partial(self._watched, request, receive, until))

    def _watched(
        self, request: Request, receive: requests.Receive, until: int, kind: int, parts: tuple[Buffer, ...]
    ) -> None:
        if kind != FrameKind.READY:
            request.answer(kind, *parts)
        elif request.is_cancelled:
            request.answer(FrameKind.DELIVERED, *NOTHING)
        else:
            rest = receive._replace(wait_us=max(until - self._context.now(), 1))
            request.body = memoryview(b"".join(requests.encode_receive(rest)))
            self._router.handle(request)


def forward_read(router: Router, request: Request, read: read_requests.ReadRequest, group: GroupId) -> None:
    if not request.is_for_own_client:
        router.forward(request, group)
        return
    reserved = 0
    body: Buffer = request.body
    if read.wait_us:
        request.free_memory()
    else:
        expected = max(min(read.max_bytes, LINK_SHARE.response_bytes_max), SMALL_BATCH_BYTES)
        need = MemoryNeed(least=expected, wanted=expected, is_remote=True, may_try_small=True)
        if not (reserved := router.reserve(request, need)):
            return
        if reserved < expected:
            body = b"".join(read_requests.encode_read(read._replace(max_bytes=reserved)))

    def answered(kind: int, parts: tuple[Buffer, ...]) -> None:
        size = sum(map(len, parts))
        # The quarter is for the response's own fields, which `max_bytes` does not count.
        if size > max(reserved * 5 // 4, SMALL_REQUEST_BYTES):
            request.free_memory()
            request.body = memoryview(b"".join(read_requests.encode_read(read._replace(wait_us=0))))
            if not router.reserve(request, remote_need(size)):
                return
        request.answer(kind, *parts)

    router.forward(request.attempt(body, answered), group)
