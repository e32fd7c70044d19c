"""Simulates clients that tie up a node's buffer memory, and a healthy client that must be served beside them.

A *hog* is a connection that pipelines large reads, receives or sends, and then stalls or reads slowly. Hogs
come in packs, each of which picks one node. So their requests are served there, forwarded by a follower, or
relayed after a partition has moved.

Rules

1. The healthy client's calls end in time, not counting the time for which a node must tolerate a hog
   (`MajorityBound`).
2. Without faults, a message reaches the healthy client right after its delivery. Otherwise its visibility
   timeout has been running while the receive waited for memory.
3. No request of a hog fails with an internal error or a protocol error.
4. Hogs may not delay small receives and reads on another queue at all, with any budget that
   `--buffer-memory` accepts.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base import batch
from raftq.base.ids import GroupId, Offset, PartitionNumber, QueueId, SessionId
from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.wire import operations as ops
from raftq.base.wire import reading, requests
from raftq.base.wire.connection import GOODBYE, PING
from raftq.base.wire.errors import Moved, NotLeader, decode_error
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.replies import Delivered
from raftq.broker.server.buffers import BUFFER_BYTES_MIN
from raftq.errors import ProtocolError, RaftqError
from raftq.log.raft.entry import Entry
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.workloads.probes import CallTimer
from raftq.sim.workloads.raw_connection import RawConnection, Response
from raftq.sim.workloads.side_load import SideLoad
from raftq.sim.workloads.workload import SUBSCRIPTION

HOST: Final = "hog"
BACKLOG: Final = "backlog"
"""A queue. Hogs read and receive its messages again and again, and never acknowledge them."""
PARCELS: Final = "parcels"
"""The queue that the healthy client sends to and consumes. Hogs send to it too."""
NOTES: Final = "notes"
"""A queue of small messages, which hogs leave alone."""

STALLED: Final = "stalled clients"
DEAF: Final = "deaf clients"  # They keep pinging, but read nothing.
LEAVING: Final = "leaving clients"  # They say goodbye, and then stall.
SLOW: Final = "slow clients"
UPLOADING: Final = "stalled uploads"
KINDS: Final = (STALLED, DEAF, LEAVING, SLOW, UPLOADING)
THROUGH_FOLLOWERS: Final = "hogs through followers"
THROUGH_RELAYS: Final = "hogs through relays"
SHRUNK: Final = "shrunk responses"
TIMED_DELIVERIES: Final = "timed deliveries"
COUNTERS: Final = (*KINDS, THROUGH_FOLLOWERS, THROUGH_RELAYS, SHRUNK, TIMED_DELIVERIES)

_WEIGHTS: Final = (4, 1, 1, 3, 3)
_MESSAGES: Final = 5
_MESSAGE_BYTES: Final = (30 * KIB, 60 * KIB, 110 * KIB)
_MESSAGE_BYTES_MAX: Final = 120 * KIB
"""Low enough for a forwarded receive to keep its reserved response memory while it waits on the leader."""
_UPLOAD_BYTES: Final = (20 * KIB, 50 * KIB, 90 * KIB)
_PARCEL_BYTES: Final = (100, 100, 100, 100, 20 * KIB, 70 * KIB)
_PACK_MAX: Final = 5
_PACK_PAUSE_SECONDS_MAX: Final = 5.0
_STALL_SECONDS: Final = (0.5, 2.0, 4.0, 8.0, 14.0)
_SLOW_SECONDS_MAX: Final = 5.0
_SIP_SECONDS: Final = (0.05, 0.3, 2.0)
_PIPELINED_MAX: Final = 16
_VISIBILITY_US: Final = 20_000
"""The messages are ready again for a hog's next receive."""
_RECEIVE_PAUSE_SECONDS: Final = 0.05
_SETUP_SECONDS: Final = 2.0
_PING_SECONDS: Final = 1.0
_TURN_SECONDS_MAX: Final = 0.8
_DELIVERY_SECONDS_MAX: Final = 0.5
_CALM_SECONDS: Final = 3.0
"""After a fault, a client may need this long to reconnect and to ask for its deliveries again."""


class HogLoad(SideLoad):
    """The hogs, of these `kinds`, share one host. `stall_seconds` are the lengths of their stalls."""

    name = "hogs"
    queues = (BACKLOG, PARCELS, NOTES)

    def __init__(
        self,
        cluster: SimCluster,
        choose: random.Random,
        *,
        kinds: Sequence[str] = KINDS,
        stall_seconds: Sequence[float] = _STALL_SECONDS,
    ) -> None:
        super().__init__(cluster, choose)
        self.counters.update(dict.fromkeys(COUNTERS, 0))
        self._kinds = kinds
        self._stall_seconds = stall_seconds
        self._process, self._client = self._connect()
        self.timer = CallTimer(cluster, self._hosts[0])  # It checks rule 1.
        self._hog_process, self._outside = cluster.add_machine(HOST).start()
        self._ids: dict[str, QueueId] = {}
        self._home = GroupId(0)
        """The group in which the backlog was created."""
        self._delivered_at: dict[tuple[int, int], float] = {}
        """By partition and delivery, when `PARCELS` last delivered it. A retried receive gets it again."""
        cluster.monitor.on_commit.append(self._committed)

    async def start(self) -> None:
        await self._process.spawn(self._create_queues())
        self.timer.start()
        for turn in (self._send_parcel, self._receive_parcels, self._read_backlog, self._pass_note):
            self._spawn(self._process, self._repeat(turn, _TURN_SECONDS_MAX))
        self._hog_process.spawn(self._send_packs())

    def stop(self) -> None:
        super().stop()
        self._cluster.machine(HOST).kill()

    async def _create_queues(self) -> None:
        create = partial(self._client.create_queue, audit_retention=0, delivery_limit=None)
        backlog = await create(BACKLOG, partitions=1, max_message_bytes=_MESSAGE_BYTES_MAX)
        self._ids[BACKLOG] = QueueId(backlog.id)
        self._ids[PARCELS] = QueueId((await create(PARCELS, partitions=2, visibility_timeout=1)).id)
        await create(NOTES, partitions=1, max_message_bytes=KIB)
        self._home = GroupId((await self._client.describe_queue(BACKLOG)).partitions[0].group)
        for _ in range(_MESSAGES):
            await self._client.send(BACKLOG, bytes(self._choose.choice(_MESSAGE_BYTES)))

    # --- The healthy client --------------------------------------------------------------------

    async def _send_parcel(self) -> None:
        body = bytes(self._choose.choice(_PARCEL_BYTES))
        send = partial(self._client.send, PARCELS, body)
        await self.timer.timed("send", send, needs_memory=len(body) > KIB)

    async def _receive_parcels(self) -> None:
        wait = self._choose.choice((0, 0, 0.3))
        receive = partial(self._client.receive, PARCELS, max_messages=10, wait=wait)
        messages = await self.timer.timed("receive", receive, needs_memory=True)
        now = self._cluster.loop.time()
        for message in messages:
            delivered_at = self._delivered_at.get((message.partition, message.source.delivery), now)
            if delivered_at < self.timer.faulty_at + _CALM_SECONDS:
                continue
            self.counters[TIMED_DELIVERIES] += 1
            if now - delivered_at > _DELIVERY_SECONDS_MAX:
                raise ViolationError(
                    f"a message reached its consumer {now - delivered_at:.2f} s after its delivery "
                    f"at {delivered_at:.2f} s, although nothing was faulty"
                )
        if messages:
            await self.timer.timed("ack", partial(self._client.ack, messages))

    def _committed(self, _entry: Entry, replies: Sequence[object]) -> None:
        results = (each for reply in replies if type(reply) is Delivered for each in reply.results)
        for delivery in itertools.chain.from_iterable(result.deliveries for result in results):
            if delivery.queue == self._ids.get(PARCELS):
                key = (delivery.partition, delivery.delivery)
                self._delivered_at[key] = self._cluster.loop.time()

    async def _read_backlog(self) -> None:
        async def count_messages() -> int:
            async with self._client.reader(BACKLOG, start="earliest", follow=False) as reader:
                return len([message async for message in reader])

        await asyncio.sleep(_TURN_SECONDS_MAX)
        count = await self.timer.timed("read", count_messages, needs_memory=True)
        if count < _MESSAGES:
            raise ViolationError(f"a reader got {count} of the backlog's {_MESSAGES} messages")

    async def _pass_note(self) -> None:
        async def read_first() -> None:
            async with self._client.reader(NOTES, start="earliest", follow=False) as reader:
                await anext(reader, None)

        budgets = [server.context.config.buffer_bytes for server in self._cluster.servers.values()]
        may_wait = min(budgets, default=0) < BUFFER_BYTES_MIN
        await self.timer.timed("send", partial(self._client.send, NOTES, b"note"))
        await self.timer.timed("small read", read_first, needs_memory=may_wait)
        receive = partial(self._client.receive, NOTES, wait=self._choose.choice((0, 0.1)))
        if messages := await self.timer.timed("small receive", receive, needs_memory=may_wait):
            await self.timer.timed("ack", partial(self._client.ack, messages))

    # --- The hogs ------------------------------------------------------------------------------

    async def _send_packs(self) -> None:
        choose = self._choose
        weights = [_WEIGHTS[KINDS.index(kind)] for kind in self._kinds]
        while True:
            await asyncio.sleep(choose.random() * _PACK_PAUSE_SECONDS_MAX / 2)
            leader = self._cluster.leader(self._home)
            node = choose.choice(self._cluster.nodes)
            if leader is not None and not choose.randrange(3):
                node = leader
            for kind in choose.choices(self._kinds, weights, k=choose.randint(1, _PACK_MAX)):
                self._hog_process.spawn(self._hog(kind, node))
            await asyncio.sleep(choose.random() * _PACK_PAUSE_SECONDS_MAX)

    async def _hog(self, kind: str, node: str) -> None:
        with suppress(OSError, RaftqError, NotLeader, Moved):
            async with asyncio.timeout(_SETUP_SECONDS):
                connection = await RawConnection.open(self._outside.network, node, self.name)
            try:
                act = self._upload if kind == UPLOADING else partial(self._download, kind, node)
                responses = await act(connection)
                await self._read_on(connection, responses)
            finally:
                connection.transport.abort()

    async def _upload(self, connection: RawConnection) -> list[Response]:
        """Pipeline some sends, and stall in the middle of the last."""
        choose, frames, responses = self._choose, b"", []
        for _ in range(choose.randint(1, 3)):
            body = bytes(choose.choice(_UPLOAD_BYTES))
            partition = PartitionNumber(choose.randrange(2))
            data = batch.encode([body], queue=self._ids[PARCELS], partition=partition)
            publish = requests.Publish(requests.ACKS_QUORUM, 0, data)
            frame, response = connection.prepare(FrameKind.PUBLISH, *requests.encode_publish(publish))
            frames += frame
            responses.append(response)
        missing = choose.choice((1, KIB, len(body) // 2, len(body)))
        connection.transport.write(frames[:-missing])
        self.counters[UPLOADING] += 1
        await asyncio.sleep(choose.choice(self._stall_seconds))
        connection.transport.write(frames[-missing:])
        return responses

    async def _download(self, kind: str, node: str, connection: RawConnection) -> list[Response]:
        choose = self._choose
        ask: Callable[[], Awaitable[Response]] = partial(self._request_read, connection)
        if choose.randrange(2):
            async with asyncio.timeout(_SETUP_SECONDS):
                session = await connection.control(ops.OPEN_SESSION(group=self._home))
            ask = partial(self._request_receive, connection, session, itertools.count(1))
            self.counters[THROUGH_RELAYS] += self._has_moved(node)
        self.counters[kind] += 1
        self.counters[THROUGH_FOLLOWERS] += self._cluster.leader(self._home) not in {node, None}
        connection.stop_reading()
        responses = [await ask() for _ in range(choose.randint(2, _PIPELINED_MAX))]
        if kind == SLOW:  # Each sip reads once, and stops again.
            await _every(choose.choice(_SIP_SECONDS), connection.sip, _SLOW_SECONDS_MAX)
        elif kind == DEAF:
            ping = partial(connection.transport.write, PING)
            await _every(_PING_SECONDS, ping, choose.choice(self._stall_seconds))
        else:
            if kind == LEAVING:
                await asyncio.sleep(_RECEIVE_PAUSE_SECONDS)
                connection.transport.write(GOODBYE)
            await asyncio.sleep(choose.choice(self._stall_seconds))
        return responses

    def _has_moved(self, node: str) -> bool:
        server = self._cluster.servers.get(node)
        group = server and server.metadata.group_of(self._ids[BACKLOG], PartitionNumber(0))
        return group not in {None, self._home}

    async def _request_read(self, connection: RawConnection) -> Response:
        """Send a read. It may or may not wait, because forwarded reads take a different path for each."""
        wait_us = self._choose.choice((0, SECOND))
        max_bytes = self._choose.choice((1, 8 * MIB, 8 * MIB))
        read = reading.ReadRequest(self._ids[BACKLOG], PartitionNumber(0), Offset(0), max_bytes, wait_us)
        response = connection.ask(FrameKind.READ, *reading.encode_read(read))
        if max_bytes > 1:
            response.add_done_callback(self._count_if_shrunk)
        return response

    def _count_if_shrunk(self, response: Response) -> None:
        frame = None if response.cancelled() else response.result()
        if frame is not None and frame.kind == FrameKind.BATCHES:
            self.counters[SHRUNK] += len(reading.decode_batches(frame.body).batches) < _MESSAGES

    async def _request_receive(
        self, connection: RawConnection, session: dict[str, int], numbers: "itertools.count[int]"
    ) -> Response:
        await asyncio.sleep(_RECEIVE_PAUSE_SECONDS)
        receive = requests.Receive(
            group=self._home,
            session=SessionId(session["session"]),
            attachment=session["attachment"],
            number=next(numbers),
            wanted=0,
            queue=self._ids[BACKLOG],
            subscription=SUBSCRIPTION,
            max_messages=_MESSAGES,
            max_bytes=self._choose.choice((1, MIB, MIB)),
            visibility_us=_VISIBILITY_US,
            wait_us=self._choose.choice((0, SECOND)),
        )
        return connection.ask(FrameKind.RECEIVE, *requests.encode_receive(receive))

    async def _read_on(self, connection: RawConnection, responses: list[Response]) -> None:
        """Resume reading, and check the responses. One hog in three disconnects instead, with requests queued."""
        if not self._choose.randrange(3):
            return
        connection.read_on()
        for frame in await asyncio.gather(*responses):
            if frame is None or frame.kind != FrameKind.ERROR:
                continue
            error = decode_error(frame.body)
            if type(error) in {RaftqError, ProtocolError}:
                raise ViolationError(f"a hog's request failed with {error!r}")


async def _every(pause: float, act: Callable[[], object], seconds: float) -> None:
    for _ in range(max(int(seconds / pause), 1)):
        await asyncio.sleep(pause)
        act()
