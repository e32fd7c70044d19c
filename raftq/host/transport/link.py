"""The sending side of the link to one peer: batched frames and forwarded requests."""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from typing import Final, Protocol

from raftq.env import Buffer
from raftq.errors import Busy, ConnectionFailed, RaftqError
from raftq.ids import GroupId
from raftq.limits import KIB, MIB
from raftq.raft import Message
from raftq.raft.messages import Append, Heartbeat, HeartbeatReply
from raftq.wire import forwarding, raft_messages
from raftq.wire.frames import FrameKind, encode_frame

CONGESTED_BYTES: Final = 16 * MIB

FULL_BYTES: Final = 64 * MIB
"""With this backlog, a link takes no further entries or large requests, but goes on sending."""

OnResponse = Callable[[int, Buffer | RaftqError], None]
"""Receives the result of a forwarded request: (reply kind, body), or (ERROR, the error)."""


class LinkConnection(Protocol):
    """The part of `PeerConnection` that a link uses."""

    @property
    def is_responsive(self) -> bool: ...

    @property
    def unsent(self) -> int: ...

    def write(self, vectors: list[Buffer]) -> None: ...

    def abort(self, reason: str) -> None: ...

    def unlink(self) -> int | None: ...


class Link:
    """The link to one peer. It has at most one connection at a time.

    Frames of one event loop pass share one write, and the heartbeats of all groups share one frame.
    While the link is down, Raft messages are dropped (the core tolerates loss) and requests fail at
    once. A request whose connection breaks fails with outcome "unknown".
    """

    def __init__(self, node: str, loop: AbstractEventLoop) -> None:
        self.node = node
        self.epoch = 0
        """Counts connections: a response must use the connection that its request arrived on."""
        self.run = 0
        """The id of the linked process; 0 while there is none, and below feature level 3."""
        self.last_process = (0, 0)
        """The boot id and `run` of the last handshake."""
        self.silent_since: int | None = None
        """If the last connection was lost while the peer was silent: when it was last heard."""
        self.via: str | None = None
        """If the last connection is or was a tunnel: the node that it passes through."""
        self.has_sent_beat = False
        """Whether heartbeats, their responses or a QUIET frame were sent since the connection last reset this."""
        self.is_full = False
        """Whether the backlog exceeded `FULL_BYTES` at the connection's last write."""
        self._loop = loop
        self._connection: LinkConnection | None = None
        self._out: list[Buffer] = []
        self._out_bytes = 0
        """Bytes that `send` has added to `_out`."""
        self._heartbeats: list[tuple[GroupId, Heartbeat]] = []
        self._heartbeat_replies: list[tuple[GroupId, HeartbeatReply]] = []
        self._flush_wanted = False
        self._callbacks: dict[int, OnResponse] = {}
        self._next_stream = 1

    @property
    def is_up(self) -> bool:
        return self._connection is not None

    @property
    def is_direct(self) -> bool:
        return self.is_up and self.via is None

    @property
    def is_responsive(self) -> bool:
        """Whether data arrived recently. A partitioned peer's link stays up longer than this."""
        return self._connection is not None and self._connection.is_responsive

    @property
    def is_congested(self) -> bool:
        """Whether bulk data should wait, because too large a backlog closes the connection."""
        connection = self._connection
        return connection is not None and self._out_bytes + connection.unsent > CONGESTED_BYTES

    def add_raft(self, group: GroupId, message: Message) -> None:
        """Queue a message for the next `flush`. Drop it if the link is down, or has no room for it."""
        if self._connection is None or (self.is_full and isinstance(message, Append)):
            return
        if isinstance(message, Heartbeat):
            self._heartbeats.append((group, message))
        elif isinstance(message, HeartbeatReply):
            self._heartbeat_replies.append((group, message))
        else:
            self._out += encode_frame(FrameKind.RAFT, 0, *raft_messages.encode_raft(group, message))

    def send(self, kind: int, *parts: Buffer, stream: int = 0) -> None:
        if self._connection is not None:
            frame = encode_frame(kind, stream, *parts)
            self._out += frame
            self._out_bytes += sum(map(len, frame))
            self.flush_soon()

    def beat(self, body: bytes) -> None:
        """Send a QUIET frame now."""
        if self._connection is not None:
            self.has_sent_beat = True
            self._out += encode_frame(FrameKind.QUIET, 0, body)
            self.flush()

    def request(
        self, kind: int, hops: int, body: Buffer, callback: OnResponse, user_id: int = 0
    ) -> int:
        """Forward a client's request and return its stream number. `callback` runs exactly once."""
        if self._connection is None:
            callback(FrameKind.ERROR, ConnectionFailed(f"node {self.node} cannot be reached"))
            return 0
        if self.is_full and len(body) > 64 * KIB:
            busy = Busy(f"the slow link to node {self.node} has too much to send", retry_after=1.0)
            callback(FrameKind.ERROR, busy)
            return 0
        stream = self._next_stream
        self._next_stream = stream % 0xFFFF_FFFF + 1
        self._callbacks[stream] = callback
        parts = forwarding.encode_forward(kind, body, hops=hops, user_id=user_id)
        self.send(FrameKind.FORWARD, *parts, stream=stream)
        return stream

    def cancel(self, stream: int) -> None:
        """Ask the peer to respond to a waiting request now."""
        parts = forwarding.encode_forward(FrameKind.CANCEL)
        self.send(FrameKind.FORWARD, *parts, stream=stream)

    def flush_soon(self) -> None:
        """Flush at the end of this event loop pass."""
        if not self._flush_wanted:
            self._flush_wanted = True
            self._loop.call_soon(self.flush)

    def flush_first(self) -> None:
        """Flush now if nothing else was sent in this event loop pass, and otherwise at its end."""
        if not self._flush_wanted:
            self.flush()
            self.flush_soon()

    def flush(self) -> None:
        self._flush_wanted = False
        out, self._out = self._out, []
        self._out_bytes = 0
        if self._heartbeats:
            self.has_sent_beat = True
            rows, self._heartbeats = self._heartbeats, []
            out += encode_frame(FrameKind.HEARTBEATS, 0, raft_messages.encode_heartbeats(rows))
        if self._heartbeat_replies:
            self.has_sent_beat = True
            replies, self._heartbeat_replies = self._heartbeat_replies, []
            out += encode_frame(
                FrameKind.HEARTBEAT_REPLIES, 0, raft_messages.encode_heartbeat_replies(replies)
            )
        if out and self._connection is not None:
            self._connection.write(out)

    def attach(self, connection: LinkConnection, run: int = 0) -> None:
        assert self._connection is None, "drop the older connection first"
        self._connection = connection
        self.run = run
        self.epoch += 1

    def drop(self) -> bool:
        """Abort the connection, if any: the peer has dialled again, so it broke unnoticed."""
        connection = self._connection
        if connection is None:
            return False
        connection.abort("replaced by a newer connection")
        return self.detach(connection)

    def detach(self, connection: LinkConnection) -> bool:
        """Fail the requests in flight. False if `connection` is not the current one."""
        if self._connection is not connection:
            return False
        self.silent_since = connection.unlink()
        self.is_full = False
        self._connection = None
        self.run = 0
        self._out.clear()
        self._out_bytes = 0
        self._heartbeats.clear()
        self._heartbeat_replies.clear()
        callbacks, self._callbacks = self._callbacks, {}
        for callback in callbacks.values():
            callback(
                FrameKind.ERROR,
                ConnectionFailed(f"the link to node {self.node} broke", outcome="unknown"),
            )
        return True

    def on_response(self, stream: int, body: memoryview) -> None:
        reply = forwarding.decode_forward(body)
        callback = self._callbacks.pop(stream, None)
        if callback is not None:
            callback(reply.kind, reply.body)

    def close(self, reason: str) -> None:
        if self._connection is not None:
            self._connection.abort(reason)
