"""What placement costs. Only the partitioner runs once a message, in the client; the rest once a partition."""

from collections.abc import Callable
from itertools import cycle, islice

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.placement import Candidate, Ring, choose_nodes, partition_for

KEYS = 1_000
REPEATED = [f"customer-{number}".encode() for number in range(KEYS)]
NEW = cycle([f"visitor-{number}".encode() for number in range(20 * KEYS)])
"""Each repeats only after the partitioner's cache has dropped it."""
RING = Ring([GroupId(number) for number in range(1, 4)])
LOAD = {GroupId(number): 100 for number in range(1, 4)}
NODES = [Candidate(f"n{number}", f"r{number % 3}", number) for number in range(9)]

STEPS: dict[str, tuple[int, int, Callable[[], object]]] = {
    # name: (budget in ns for one unit, units, what is done)
    "partition of keys that repeat": (250, KEYS, lambda: [partition_for(key, 4) for key in REPEATED]),
    "partition of keys that never repeat": (1_400, KEYS, lambda: [partition_for(key, 4) for key in islice(NEW, KEYS)]),
    "place one partition on three groups": (3_000, 1, lambda: RING.place(QueueId(7), PartitionNumber(3), LOAD)),
    "make a ring of 10 groups": (1_500_000, 1, lambda: Ring([GroupId(number) for number in range(10)])),
    "choose three of nine nodes": (15_000, 1, lambda: choose_nodes(GroupId(1), NODES, 3)),
}


@pytest.mark.parametrize("name", STEPS)
def test_placement(benchmark: BenchmarkFixture, name: str) -> None:
    budget, units, work = STEPS[name]
    benchmark.extra_info.update(budget_ns=budget, units=units)
    benchmark(work)
