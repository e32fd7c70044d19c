"""What frames and their bodies cost, between clients and nodes and between nodes.

Bytes are fed from memory: the kernel's share is left out.
"""

from collections.abc import Callable
from typing import Any

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from raftq.base import batch
from raftq.base.ids import GroupId, Index, Micros, Offset, PartitionNumber, QueueId, ReplicaId, SessionId, Term
from raftq.base.wire import reading, requests
from raftq.base.wire.frames import FrameKind, FrameReader, encode_frame
from raftq.log.host.transport import raft_messages
from raftq.log.raft.entry import COMMANDS, GENESIS, Command, build
from raftq.log.raft.messages import Append, AppendReply, Heartbeat

GROUP, QUEUE, PARTITION = GroupId(1), QueueId(1), PartitionNumber(0)
LEADER, FOLLOWER, TERM = ReplicaId(1), ReplicaId(2), Term(1)
MESSAGES = 630
GROUPS = 100
BATCH = batch.encode([bytes(100)] * MESSAGES, queue=QUEUE, partition=PARTITION)
STAMP = batch.encode_stamp(QUEUE, PARTITION, Offset(0), MESSAGES)


def both_ways(
    encode: Callable[[Any], list[Any]], decode: Callable[[memoryview], Any], value: object
) -> Callable[[], object]:
    return lambda: decode(memoryview(b"".join(encode(value))))


def feed(data: bytes) -> Callable[[], None]:
    """Give the bytes to a reader, as a socket does."""
    reader = FrameReader()
    reader.authenticated()

    def run() -> None:
        position = 0
        while position < len(data):
            buffer = reader.get_buffer()
            count = min(len(buffer), len(data) - position)
            buffer[:count] = data[position : position + count]
            position += count
            reader.received(count)

    return run


PUBLISHED = requests.Published(
    GROUP, PARTITION, Offset(0), MESSAGES, requests.ACKS_QUORUM, False, TERM, Index(1), bytes(16)
)
RECEIVE = requests.Receive(GROUP, SessionId(1), 1, 1, 1, QUEUE, "default", 100, 1 << 20, 0, 0)
DELIVERED = requests.Delivered(
    (requests.Delivery(PARTITION, 7, Micros(9), (requests.DeliveredRange(Offset(0), Offset(9), 1),)),),
    (reading.StoredBatch(PARTITION, Offset(0), Micros(5), BATCH[:1_000]),),
)
SETTLE = requests.Settle(GROUP, SessionId(1), 1, 2, 2, QUEUE, "default", requests.ACK, tuple(DELIVERED.items()))
ENTRY = build(
    previous_chain=GENESIS,
    index=Index(1),
    term=TERM,
    kind=COMMANDS,
    log_time=Micros(5),
    commands=[Command(STAMP, BATCH)],
)
APPEND = Append(LEADER, FOLLOWER, TERM, Index(0), Term(0), GENESIS, Index(0), (ENTRY,))
APPEND_BODY = memoryview(b"".join(raft_messages.encode_raft(GROUP, APPEND)))
REPLY = AppendReply(FOLLOWER, LEADER, TERM, True, Index(1), Index(0), Index(0), Term(0), Index(1), Micros(5), True)
BEAT = Heartbeat(LEADER, FOLLOWER, TERM, 1, Index(1), GENESIS, Index(0), bytes(16))
BEATS = [(GroupId(number), BEAT) for number in range(GROUPS)]

STEPS: dict[str, tuple[int, int, Callable[[], object]]] = {
    # name: (budget in ns for one unit, units, what is done)
    "make a frame": (500, 1, lambda: encode_frame(FrameKind.PUBLISH, 1, BATCH)),
    "read a frame of 248 B": (700, 100, feed(b"".join(encode_frame(FrameKind.PUBLISH, 1, bytes(236))) * 100)),
    "read a frame of 64 KiB, and copy it": (
        8_000,
        10,
        feed(b"".join(encode_frame(FrameKind.PUBLISH, 1, bytes(65_536))) * 10),
    ),
    "PUBLISH of 200 B, both ways": (
        1_500,
        1,
        both_ways(
            requests.encode_publish, requests.decode_publish, requests.Publish(requests.ACKS_QUORUM, 5_000, bytes(200))
        ),
    ),
    "PUBLISHED, both ways": (1_500, 1, both_ways(requests.encode_published, requests.decode_published, PUBLISHED)),
    "RECEIVE, both ways": (3_000, 1, both_ways(requests.encode_receive, requests.decode_receive, RECEIVE)),
    "DELIVERED of one range, both ways": (
        5_000,
        1,
        both_ways(requests.encode_delivered, requests.decode_delivered, DELIVERED),
    ),
    "SETTLE of one range, both ways": (5_000, 1, both_ways(requests.encode_settle, requests.decode_settle, SETTLE)),
    "encode an Append of 64 KiB": (1_000, 1, lambda: raft_messages.encode_raft(GROUP, APPEND)),
    "decode an Append of 64 KiB": (4_000, 1, lambda: raft_messages.decode_raft(APPEND_BODY)),
    "AppendReply, both ways": (
        4_000,
        1,
        both_ways(lambda reply: raft_messages.encode_raft(GROUP, reply), raft_messages.decode_raft, REPLY),
    ),
    "heartbeat of one of 100 groups, both ways": (
        1_200,
        GROUPS,
        both_ways(lambda beats: [raft_messages.encode_heartbeats(beats)], raft_messages.decode_heartbeats, BEATS),
    ),
}


@pytest.mark.parametrize("name", STEPS)
def test_wire(benchmark: BenchmarkFixture, name: str) -> None:
    budget, units, work = STEPS[name]
    benchmark.extra_info.update(budget_ns=budget, units=units)
    benchmark(work)
