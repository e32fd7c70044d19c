"""Requeues a client's unacknowledged messages after its connection closes.

The node that had the socket sends a RELEASE command to the group's leader. The command names the
`attachment`, a number that rises whenever a client attaches its session to a connection, so it does nothing
if the client has reattached. After about 5 s of failed attempts the node gives up, and the visibility timeout
requeues the messages instead.

No client can reattach while its group has no leader. So a new leader first gives clients as much
time as a lost connection does, and the RELEASE is retried meanwhile.
"""

from asyncio import TimerHandle
from collections.abc import Callable, Iterable

from raftq.base.ids import GroupId, SessionId
from raftq.base.limits import REQUEUE_DELAY_US
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.queue import commands
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.handlers.relay.disconnects import requeue_guests
from raftq.broker.server.handlers.relay.sending import RequestRelay
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy
from raftq.log.host import Group

_ATTEMPTS = 20
_PAUSE_SECONDS = 0.25


class DisconnectHandler:
    """Sends and retries RELEASE commands."""

    def __init__(self, context: NodeContext, calls: NodeCalls, relay: RequestRelay) -> None:
        self._relay = relay
        self._context = context
        self._calls = calls
        self._timers: set[TimerHandle] = set()
        self._led_since: dict[GroupId, int] = {}
        context.events.led.listen(self._led)
        context.events.closed.listen(self._stop)

    def _led(self, group: Group) -> None:
        self._led_since[group.group] = self._context.now()

    def _stop(self) -> None:
        """Cancel the pending requeues and their retries."""
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()

    def reattach_us(self, groups: Iterable[int]) -> int:
        """How long a client has to attach its sessions again, which takes a handshake and a commit."""
        needed = [node for group in groups for node in self._calls.needed_by(GroupId(group))]
        return REQUEUE_DELAY_US + 2 * self._context.host.delays.commit_us(needed)

    def has_ended(self, group: int, session: int, newer: int) -> bool:
        """Whether `session` is known to have nothing left to requeue.

        Session ids ascend with the log, so a replica that has a `newer` one has seen this one open.
        """
        replica = self._context.host.groups.get(GroupId(group))
        if replica is None or session >= newer:
            return False
        exists = machine_of(replica).session_exists
        return exists(SessionId(newer)) and not exists(SessionId(session))

    def later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call `callback` after `seconds`, unless the node has stopped."""

        def due() -> None:
            self._timers.discard(timer)
            callback()

        if not self._context.stopped:
            timer = self._context.loop.call_later(seconds, due)
            self._timers.add(timer)

    def requeue(self, group: int, session: int, attachment: int, *, goodbye: bool) -> None:
        """Requeue the session's messages, unless it has a newer attachment."""
        # With `goodbye` the client has left for good, and the session is closed too.
        fields = ops.RELEASE(group=GroupId(group), session=SessionId(session), attachment=attachment, goodbye=goodbye)
        self._send(fields, _ATTEMPTS)

    def _send(self, fields: ops.Call[ops.Empty], attempts: int) -> None:
        def answered(reply: object) -> None:
            if isinstance(reply, WireError) and attempts > 1:
                self.later(_PAUSE_SECONDS, lambda: self._send(fields, attempts - 1))

        if not self._context.stopped:
            self._calls.send(fields, answered)

    @serves(ops.CLOSE_SESSION)
    async def _close_session(self, call: ServerCall, fields: ops.OfSession) -> ops.Empty:
        return await self._requeue(call, {**fields, "goodbye": True})

    @serves(ops.RELEASE)
    async def _requeue(self, call: ServerCall, fields: ops.Release) -> ops.Empty:
        """Propose the RELEASE without awaiting first, which keeps its order with the session's commands."""
        number, goodbye = call.group.group, bool(fields["goodbye"])
        is_new = self._context.now() < self._led_since.get(number, 0) + self.reattach_us([number])
        if is_new and not goodbye:
            raise Busy(f"group {number} has a new leader, and its clients may still reattach")
        header = commands.encode_release(fields["session"], fields["attachment"], goodbye=goodbye)
        await call.propose(header)
        # Guests stand in for the session in the groups that its partitions have moved to.
        await requeue_guests(self._relay, call.group, fields)
        return {}
