"""The sending side of the link to one peer: batched frames and forwarded requests.

Large forwarded requests and responses wait in a `FairFrameQueue`, and enter the write buffer one at a time.
Otherwise Raft messages would queue behind megabytes of them, and commits would stall. Frames that must keep their
order, such as the sends of one client, have the same key (`lane`). Each key has a FIFO, and the link takes from the
FIFOs round-robin.

`DirectPath` tracks whether the direct network path to the peer drops large packets, as it does with a wrong MTU.
`links.py` uses that to choose between a direct link and a tunnel through another node.
"""

from asyncio import AbstractEventLoop
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Sequence
from typing import Final, NamedTuple, Protocol

from raftq.base.env import Buffer
from raftq.base.env.network import WRITE_BUFFER_HIGH_BYTES
from raftq.base.ids import GroupId
from raftq.base.limits import KIB, MIB
from raftq.base.wire import forward_frames
from raftq.base.wire.frames import FrameKind, encode_frame
from raftq.errors import Busy, ConnectionFailed, RaftqError
from raftq.log.host.transport import raft_messages
from raftq.log.raft import Message
from raftq.log.raft.messages import Append, Heartbeat, HeartbeatReply

SMALL_FRAME_BYTES: Final = 64 * KIB

FULL_BYTES: Final = 64 * MIB
"""With this backlog, a link takes no further entries or large requests, but goes on sending."""

OnResponse = Callable[[int, Buffer | RaftqError], None]
"""Receives the result of a forwarded request: (reply kind, body), or (ERROR, the error)."""


class WaitingFrame(NamedTuple):
    """An encoded frame."""

    vectors: list[Buffer]
    size: int
    is_response: bool


class FairFrameQueue:
    """The waiting frames of one link: a FIFO for each key, served round-robin."""

    def __init__(self) -> None:
        self.request_bytes = 0
        self.response_bytes = 0
        self._lanes = OrderedDict[Hashable, deque[WaitingFrame]]()

    def __bool__(self) -> bool:
        return bool(self._lanes)

    def __contains__(self, lane: Hashable) -> bool:
        return lane in self._lanes

    def add(self, lane: Hashable, frame: WaitingFrame) -> None:
        self._lanes.setdefault(lane, deque()).append(frame)
        self._count(frame, frame.size)

    def pop(self) -> WaitingFrame:
        """Remove and return the first frame of the next FIFO in the rotation."""
        lane, frames = self._lanes.popitem(last=False)
        frame = frames.popleft()
        if frames:
            self._lanes[lane] = frames
        self._count(frame, -frame.size)
        return frame

    def _count(self, frame: WaitingFrame, growth: int) -> None:
        if frame.is_response:
            self.response_bytes += growth
        else:
            self.request_bytes += growth


class DirectPath:
    """What is known about the path to one peer, across connections."""

    def __init__(self) -> None:
        self.skips_filler = False
        """Whether the process at the peer's address is known to accept padding frames before a hello."""
        self.is_in_doubt = False
        """Whether the last hello got no response, or one from another node. Probes precede the next."""
        self.drops_large_packets = False
        """Whether the last small probe got a response, and the padded one after it did not."""

    def linked(self) -> None:
        """Record that a direct link has passed its handshake."""
        self.skips_filler = True
        self.is_in_doubt = False
        self.drops_large_packets = False


class PeerProcess(NamedTuple):
    """The boot id of a peer's machine, and the random id of its process, which is 0 until it has joined."""

    boot: int
    run: int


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
    While the link is down, Raft messages are dropped (Raft tolerates loss) and requests fail at
    once. A request whose connection breaks fails with outcome "unknown".
    """

    def __init__(self, node: str, loop: AbstractEventLoop) -> None:
        self.node = node
        self.epoch = 0
        """Counts connections: a response must use the connection that its request arrived on."""
        self.run = 0
        """The id of the linked process; 0 while there is none."""
        self.last_process = PeerProcess(boot=0, run=0)
        """The process of the last handshake."""
        self.silent_since: int | None = None
        """If the last connection was lost while the peer was silent: when it was last heard."""
        self.via: str | None = None
        """If the last connection is or was relayed (a tunnel): the node that it passes through."""
        self.path = DirectPath()  # What is known of the direct network path, such as a wrong MTU.
        self.has_sent_beat = False
        """Whether heartbeats, their responses or a QUIET frame were sent since the connection last reset this."""
        self.is_full = False
        """Whether the backlog exceeded `FULL_BYTES` at the connection's last write."""
        self._loop = loop
        self._connection: LinkConnection | None = None
        self._out: list[Buffer] = []
        self._lanes = FairFrameQueue()
        self._bytes_behind_lanes = 0
        """What was written after the last queued frame. It is counted only while frames wait."""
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
    def is_cut(self) -> bool:
        """Whether the peer is alive, but the direct path to it does not work."""
        is_tunnelled = self.is_up and self.via is not None
        return is_tunnelled or self.path.drops_large_packets

    @property
    def is_responsive(self) -> bool:
        """Whether data arrived recently. A partitioned peer's link stays up longer than this."""
        return self._connection is not None and self._connection.is_responsive

    def waiting_response_bytes(self) -> int:
        return self._lanes.response_bytes

    def add_raft(self, group: GroupId, message: Message) -> None:
        """Queue a message for the next `flush`. Drop it if the link is down, or too backlogged for entries."""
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
            self._out += encode_frame(kind, stream, *parts)
            self.flush_soon()

    def _send_in_lane(self, kind: int, stream: int, parts: list[Buffer], lane: Hashable) -> None:
        """Send a frame, but queue it if it is large, or if an earlier one of its `lane` is queued."""
        size = sum(map(len, parts))
        if size <= SMALL_FRAME_BYTES and lane not in self._lanes:
            self.send(kind, *parts, stream=stream)
        elif self._connection is not None:
            vectors = encode_frame(kind, stream, *parts)
            frame = WaitingFrame(vectors, size, is_response=kind == FrameKind.FORWARDED)
            self._lanes.add(object() if lane is None else lane, frame)
            self.flush_soon()

    def beat(self, body: bytes) -> None:
        """Send a QUIET frame, the shared heartbeat of idle groups, now."""
        if self._connection is not None:
            self.has_sent_beat = True
            self._out += encode_frame(FrameKind.QUIET, 0, body)
            self.flush()

    def request(
        self, kind: int, hops: int, body: Buffer, callback: OnResponse, user_id: int = 0, *, lane: Hashable = None
    ) -> int:
        """Forward a client's request and return its stream number. `callback` runs exactly once."""
        if self._connection is None:
            callback(FrameKind.ERROR, ConnectionFailed(f"node {self.node} cannot be reached"))
            return 0
        is_full = self.is_full or self._lanes.request_bytes > FULL_BYTES
        if is_full and len(body) > SMALL_FRAME_BYTES:
            busy = Busy(f"the slow link to node {self.node} has too much to send", retry_after=1.0)
            callback(FrameKind.ERROR, busy)
            return 0
        stream = self._next_stream
        self._next_stream = stream % 0xFFFF_FFFF + 1
        self._callbacks[stream] = callback
        parts = forward_frames.encode_forward(kind, body, hops=hops, user_id=user_id)
        self._send_in_lane(FrameKind.FORWARD, stream, parts, lane)
        return stream

    def respond(self, stream: int, kind: int, parts: Sequence[Buffer], *, lane: Hashable) -> None:
        """Send the response to a request that the peer has forwarded."""
        encoded = forward_frames.encode_forward(kind, *parts)
        self._send_in_lane(FrameKind.FORWARDED, stream, encoded, lane)

    def cancel(self, stream: int, *, lane: Hashable = None) -> None:
        """Ask the peer to respond to a waiting request now."""
        parts = forward_frames.encode_forward(FrameKind.CANCEL)
        self._send_in_lane(FrameKind.FORWARD, stream, parts, lane)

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
        if self._heartbeats:
            self.has_sent_beat = True
            rows, self._heartbeats = self._heartbeats, []
            out += encode_frame(FrameKind.HEARTBEATS, 0, raft_messages.encode_heartbeats(rows))
        if self._heartbeat_replies:
            self.has_sent_beat = True
            replies, self._heartbeat_replies = self._heartbeat_replies, []
            out += encode_frame(FrameKind.HEARTBEAT_REPLIES, 0, raft_messages.encode_heartbeat_replies(replies))
        if out and self._connection is not None:
            self._connection.write(out)
        if self._lanes:
            self._bytes_behind_lanes += sum(map(len, out))
            self._write_lanes()

    def _write_lanes(self) -> None:
        """Write the next waiting frame once the last one has nearly left the write buffer.

        Waiting for an empty buffer instead would starve the queue while Raft keeps it filled.
        """
        while self._lanes and (connection := self._connection) is not None:
            if connection.unsent - self._bytes_behind_lanes > WRITE_BUFFER_HIGH_BYTES:
                return
            self._bytes_behind_lanes = 0
            connection.write(self._lanes.pop().vectors)

    def drained(self) -> None:
        """Resume the waiting frames, because the connection's write buffer has space again."""
        if self._lanes:
            self.flush_soon()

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
        self._lanes = FairFrameQueue()
        self._heartbeats.clear()
        self._heartbeat_replies.clear()
        callbacks, self._callbacks = self._callbacks, {}
        for callback in callbacks.values():
            callback(FrameKind.ERROR, ConnectionFailed(f"the link to node {self.node} broke", outcome="unknown"))
        return True

    def on_response(self, stream: int, body: memoryview) -> None:
        reply = forward_frames.decode_forward(body)
        callback = self._callbacks.pop(stream, None)
        if callback is not None:
            callback(reply.kind, reply.body)

    def close(self, reason: str) -> None:
        if self._connection is not None:
            self._connection.abort(reason)
