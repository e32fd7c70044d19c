"""A leader's cost per coalesced publish, without sockets, log and consensus."""

from types import SimpleNamespace
from typing import Any

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from raftq.base.batch import encode
from raftq.base.ids import GroupId, Index, Micros, PartitionNumber, ProducerId, QueueId, Term
from raftq.base.wire import requests
from raftq.broker.queue import commands
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.handlers.publish import CoalescedPublishes, PublishCoalescer
from raftq.log.host import LogPosition
from raftq.log.host.proposals import DeferredProposals
from raftq.log.machine import Meta

QUEUE, PARTITION, GROUP = QueueId(1), PartitionNumber(0), GroupId(1)
NOON = Micros(1_760_000_000_000_000)
PUBLISHERS = 64
ROUNDS = 100


class FakeConnection:
    """Collects the responses."""

    def answer(self, frames: dict[int, bytes], **_options: object) -> None:
        assert len(frames) == 1


class FakeLeader:
    """The part of a node that coalesced publishes use. It leads the partition's group."""

    def __init__(self) -> None:
        self.coalesced: Any = None
        self.group = GROUP
        self.proposals = SimpleNamespace(deferred=DeferredProposals())
        self.machine = QueueMachine()
        self.admission = self.machine.admission()
        self.index = Index(1)
        header = commands.encode_configure(QUEUE, PARTITION, 1, QueueConfig())
        self.machine.apply(Meta(self.index, Term(1), NOON, 0), header, b"")
        metadata = SimpleNamespace(
            acks=lambda _queue: "quorum",
            group_of=lambda _queue, _partition: GROUP,
            is_limited=lambda _queue: False,
            closed=(),
            standbys=(),
        )
        node: Any = SimpleNamespace(
            metadata=metadata,
            router=SimpleNamespace(leading=lambda _group: self, awaiting_move=SimpleNamespace(has=lambda *_: False)),
            stats=SimpleNamespace(published=lambda *_: None),
            now=lambda: NOON,
        )
        self.coalescer = PublishCoalescer(node, node.router, node.stats)
        self.connections: list[Any] = [FakeConnection() for _ in range(PUBLISHERS)]
        self.sequence = 0

    def add_coalesced(self, coalesced: CoalescedPublishes) -> bool:
        self.coalesced = coalesced
        return True

    def wake(self) -> None:
        """Called when enough publishes have been coalesced."""

    def requests(self) -> list[memoryview]:
        """One message of each publisher."""
        sequence, self.sequence = self.sequence, self.sequence + 1
        batches = [
            encode(
                [bytes(100)], queue=QUEUE, partition=PARTITION, producer=ProducerId(number + 1),
                sequence=sequence,
            )
            for number in range(PUBLISHERS)
        ]  # fmt: skip
        publishes = [requests.Publish(requests.ACKS_QUORUM, 5_000, batch) for batch in batches]
        return [memoryview(b"".join(requests.encode_publish(each))) for each in publishes]

    def take(self, bodies: list[memoryview]) -> None:
        for connection, body in zip(self.connections, bodies, strict=True):
            assert self.coalescer.try_coalesce(connection, 1, body, user=0)

    def apply(self) -> None:
        """Admit and apply the publishes, and respond to them."""
        self.index = Index(self.index + 1)
        entry = self.coalesced.enter(self.admission, self.index)
        assert len(entry) == PUBLISHERS
        replies, _ = self.machine.apply_all(Meta(self.index, Term(1), NOON, 0), entry)
        self.admission.applied(self.index)
        self.coalesced.complete(replies, LogPosition(self.index, Term(1), bytes(16), NOON))


@pytest.mark.parametrize(
    ("step", "budget"), [("take", 8_000), ("apply", 10_000)], ids=["coalesce", "admit and respond"]
)
def test_coalesced_publishes(benchmark: BenchmarkFixture, step: str, budget: int) -> None:
    leader = FakeLeader()

    def setup() -> tuple[tuple[Any, ...], dict[str, object]]:
        bodies = leader.requests()
        if step == "take":
            if leader.coalesced is not None:
                leader.apply()
            return (bodies,), {}
        leader.take(bodies)
        return (), {}

    benchmark.extra_info.update(budget_ns=budget, units=PUBLISHERS)
    benchmark.pedantic(getattr(leader, step), setup=setup, rounds=ROUNDS)  # type: ignore[no-untyped-call]
