"""A calibration loop without raftq's code, which measures the machine's current speed."""

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

TURNS = 100


def turn_around() -> int:
    """Typical interpreter work: calls, look-ups, small objects, bytes."""
    table: dict[int, bytes] = {}
    for number in range(TURNS):
        table[number % 100] = number.to_bytes(8, "little") + table.get(number % 7, b"")[:8]
    return len(b"".join(table.values()))


@pytest.mark.benchmark(max_time=0.3)  # All other figures are divided by it: it must be right.
def test_fixed_loop(benchmark: BenchmarkFixture) -> None:
    benchmark.extra_info.update(units=TURNS)
    benchmark(turn_around)
