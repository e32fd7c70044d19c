"""Requeues a client's unacknowledged messages after its connection closes.

The node that held the socket sends a RELEASE command to the group's leader. It names the
attachment, so it does nothing if the client has reattached. After about 5 s of failed attempts the
node gives up, and the visibility timeout requeues the messages instead.

No client can reattach while its group has no leader. So a new leader first gives clients as much
time as a lost connection does, and the release is retried meanwhile.
"""

from asyncio import TimerHandle
from collections.abc import Callable

from raftq.errors import Busy
from raftq.host import Group
from raftq.ids import GroupId, SessionId
from raftq.limits import RELEASE_DELAY_MICROS
from raftq.machine import Buffer
from raftq.queue import commands
from raftq.server.context import NodeContext
from raftq.server.handlers.relay.releases import release_guests
from raftq.server.handlers.relay.sending import Relay
from raftq.server.routing.answering import answer_with
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import cbor
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind

_ATTEMPTS = 20
_PAUSE_SECONDS = 0.25


class DisconnectHandler:
    """Sends and retries RELEASE commands."""

    def __init__(
        self, context: NodeContext, router: Router, operations: Operations, relay: Relay
    ) -> None:
        self._relay = relay
        self._context = context
        self._router = router
        self._timers: set[TimerHandle] = set()
        self._led_since: dict[GroupId, int] = {}
        operations.register(ops.RELEASE, self.apply)
        operations.register(ops.CLOSE_SESSION, self._close_session)
        context.events.led.listen(self.led)
        context.events.closed.listen(self.stop)

    def led(self, group: Group) -> None:
        self._led_since[group.group] = self._context.now()

    def stop(self) -> None:
        """Cancel the pending releases."""
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()

    def reattach_micros(self) -> int:
        """How long a client has to attach its sessions again, which takes a handshake and a commit."""
        return RELEASE_DELAY_MICROS + 2 * self._context.host.delays.commit_micros()

    def later(self, seconds: float, release: Callable[[], None]) -> None:
        """Call `release` after `seconds`, unless the node has stopped."""

        def due() -> None:
            self._timers.discard(timer)
            release()

        if not self._context.stopped:
            timer = self._context.loop.call_later(seconds, due)
            self._timers.add(timer)

    def release(self, group: int, session: int, attachment: int, *, goodbye: bool) -> None:
        """Requeue the session's messages, unless it has a newer attachment."""
        body = cbor.encode(
            ops.RELEASE(
                group=GroupId(group),
                session=SessionId(session),
                attachment=attachment,
                goodbye=goodbye,
            )
        )
        self._send(body, _ATTEMPTS)

    def _send(self, body: bytes, attempts: int) -> None:
        def answered(kind: int, _parts: tuple[Buffer, ...]) -> None:
            if kind == FrameKind.ERROR and attempts > 1:
                self.later(_PAUSE_SECONDS, lambda: self._send(body, attempts - 1))

        if not self._context.stopped:
            request = Request(FrameKind.CONTROL, memoryview(body), answered)
            self._router.submit_internal(request)

    def _close_session(self, request: Request[ops.Empty], fields: ops.OfSession) -> None:
        self.apply(request, {**fields, "goodbye": True})

    def apply(self, request: Request[ops.Empty], fields: ops.Release) -> None:
        """Handle the internal operation `release`: propose it, or forward it to the leader."""
        group_id = self._router.queue_group(fields["group"])
        group = self._router.leading(group_id)
        if group is None:
            self._router.forward(request, group_id)
            return
        is_new = self._context.now() < self._led_since.get(group_id, 0) + self.reattach_micros()
        if is_new and not fields["goodbye"]:
            raise Busy(f"group {group_id} has a new leader, and its clients may still reattach")

        header = commands.encode_release(
            fields["session"], fields["attachment"], goodbye=bool(fields["goodbye"])
        )
        done = answer_with(request, lambda *_: release_guests(self._relay, group, request, fields))
        group.propose(header, b"", done, reserve=True)
