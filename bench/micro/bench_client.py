"""What one message costs in the client library, sent, received and acknowledged.

The network and the nodes are left out: publishes are answered at once, deliveries are made in advance.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from raftq.base import batch
from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId, SessionId, Term
from raftq.base.wire import reading, requests
from raftq.base.wire.frames import Frame, FrameReader, encode_frame
from raftq.client.client import AsyncClient
from raftq.client.consuming.settle import runs_of
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import Message, Target, delivered_messages
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.producing.producer import Producer
from raftq.client.transport.queue_info import QueueInfo

QUEUE, PARTITION = QueueId(1), PartitionNumber(0)
BODY = bytes(100)
PER_BATCH = 630
MANY = 1_000
KEYS: list[bytes | None] = [b"key-%d" % number for number in range(MANY)]
AT_ONCE = 100


class AckingConnection:
    """A fake connection that acknowledges every publish at once."""

    is_open = True

    def send(self, kind: int, parts: list[Any], answer: Callable[[Frame], None]) -> int:
        header = batch.read_header(parts[1])
        reply = requests.Published(
            GroupId(1), header.partition, Offset(0), header.count, requests.ACKS_QUORUM, False,
            Term(1), Index(1), bytes(16),
        )  # fmt: skip
        data = b"".join(encode_frame(kind + 1, 1, *requests.encode_published(reply)))
        reader = FrameReader()
        reader.authenticated()
        reader.get_buffer()[: len(data)] = data
        asyncio.get_running_loop().call_soon(answer, reader.received(len(data))[0])
        return 1


def producer(partitions: int) -> Producer:
    """A producer whose batches are answered as soon as they are sent."""
    client = AsyncClient("raftq://nowhere")
    router: Any = client._router  # noqa: SLF001 - the network is left out here.
    connection = AckingConnection()
    info = QueueInfo("q", QUEUE, (GroupId(1),) * partitions, {}, partitions)

    async def look_up(*_: object, **_options: object) -> QueueInfo:
        return info

    router.open_to = lambda _group: connection
    router.is_checked = lambda _connection, _queue: True
    router.queue = look_up
    router.refresh_soon = lambda _queue: None
    router._queues["q"] = info  # noqa: SLF001 - as above.
    return Producer(router, HybridClock(client._outside.clock), "q", seconds=30.0)  # noqa: SLF001


async def send_many(opened: Producer) -> None:
    await opened.send_many([BODY] * MANY)


async def send_many_with_keys(opened: Producer) -> None:
    await opened.send_many([BODY] * MANY, keys=KEYS)


async def submit_and_flush(opened: Producer) -> None:
    for _ in range(MANY):
        await opened.submit(BODY)
    await opened.flush()


async def send_concurrently(opened: Producer) -> None:
    await asyncio.gather(*(opened.send(BODY) for _ in range(AT_ONCE)))


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as running:
        yield running


@pytest.mark.parametrize(
    ("work", "partitions", "units", "budget"),
    [
        (send_many, 1, MANY, 400),
        (send_many_with_keys, 4, MANY, 1_500),
        (submit_and_flush, 1, MANY, 1_000),
        (send_concurrently, 1, AT_ONCE, 15_000),
    ],
    ids=["send_many", "send_many with keys", "submit and flush", "100 sends at once"],
)
def test_produce(
    benchmark: BenchmarkFixture,
    runner: asyncio.Runner,
    work: Callable[[Producer], Coroutine[Any, Any, None]],
    partitions: int,
    units: int,
    budget: int,
) -> None:
    opened = runner.run(producer(partitions).open())
    benchmark.extra_info.update(budget_ns=budget, units=units)
    benchmark(lambda: runner.run(work(opened)))


OUTGOING = OutgoingBatch(until=2)
OUTGOING.sequence = 0
OUTGOING.bodies = [BODY] * PER_BATCH

RANGE = requests.DeliveredRange(Offset(0), Offset(PER_BATCH), 1)
STORED = batch.encode(OUTGOING.bodies, queue=QUEUE, partition=PARTITION)
DELIVERED = requests.Delivered(
    (requests.Delivery(PARTITION, 7, Micros(9), (RANGE,)),),
    (reading.StoredBatch(PARTITION, Offset(0), Micros(5), STORED),),
)
ANSWER = memoryview(b"".join(requests.encode_delivered(DELIVERED)))
TARGET = Target("q", QUEUE, "default", GroupId(1), SessionId(1))
SETTLER = cast("Any", SimpleNamespace())
TIMES = HybridClock(cast("Any", SimpleNamespace(wall=lambda: 1 << 62)))


def receive() -> list[Message]:
    return delivered_messages(requests.decode_delivered(ANSWER), TARGET, SETTLER, Message, TIMES, {})


RECEIVED = receive()

STEPS: dict[str, tuple[int, Callable[[], object]]] = {
    # name: (budget in ns a message, what is done)
    "encode a batch": (60, lambda: OUTGOING.encode(QUEUE, PARTITION)),
    "messages out of an answer": (250, receive),
    "read body and key": (150, lambda: [(message.body, message.key) for message in RECEIVED]),
    "ranges of what is acknowledged": (100, lambda: runs_of(RECEIVED)),
}


@pytest.mark.parametrize("name", STEPS)
def test_client(benchmark: BenchmarkFixture, name: str) -> None:
    budget, work = STEPS[name]
    benchmark.extra_info.update(budget_ns=budget, units=PER_BATCH)
    benchmark(work)
