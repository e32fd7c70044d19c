"""Tracks the consumer sessions that a client has opened or attached through one connection.

When the connection ends, their unacknowledged messages are requeued. Without a GOODBYE the client first
gets time to reattach, because another consumer would otherwise repeat the work that it is still doing.
"""

from typing import Final

from raftq.base.env import Buffer
from raftq.base.limits import MAX_ANSWER_BYTES, SECOND
from raftq.base.wire import cbor
from raftq.broker.server.handlers.disconnect import DisconnectHandler

_RECONNECT_ROUND_TRIPS: Final = 10
"""To notice the loss, connect with TLS and a login, find the leader and attach a session."""


class AttachedSessions:
    """One connection's sessions."""

    def __init__(self, handler: DisconnectHandler) -> None:
        self._handler = handler
        self._attachments: dict[int, dict[int, int]] = {}
        """By group and session, the number of the attachment, which tells this one from a later reattach."""
        self._is_closed = False
        self.said_goodbye = False
        self.round_trip_millis = 0
        """What a client on a slow link stated in its last PING."""

    def in_group(self, group: int) -> list[int]:
        return list(self._attachments.get(group, ()))

    def attached(self, request: dict[str, object], response: tuple[Buffer, ...]) -> None:
        """Record the session that a request has opened or attached."""
        reply = cbor.decode(memoryview(b"".join(response)), max_bytes=MAX_ANSWER_BYTES)
        group = request["group"]
        session = reply.get("session", request.get("session"))
        assert isinstance(group, int)
        assert isinstance(session, int)
        sessions = self._attachments.setdefault(group, {})
        sessions[session] = reply["attachment"]
        # Otherwise a long-lived connection would remember every session that it ever had.
        while self._handler.has_ended(group, oldest := next(iter(sessions)), session):
            del sessions[oldest]
        if self._is_closed:
            self.close()  # The client disconnected meanwhile, and may still reattach.

    def close(self) -> None:
        self._is_closed = True
        if self.said_goodbye:
            self._requeue()
        elif self._attachments:
            reconnect = _RECONNECT_ROUND_TRIPS * min(self.round_trip_millis * 1_000, 2 * SECOND)
            reattach = self._handler.reattach_us(self._attachments)
            self._handler.later((reattach + reconnect) / SECOND, self._requeue)

    def _requeue(self) -> None:
        by_group, self._attachments = self._attachments, {}
        for group, sessions in by_group.items():
            for session, attachment in sessions.items():
                self._handler.requeue(group, session, attachment, goodbye=self.said_goodbye)
