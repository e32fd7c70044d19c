"""Sums of many runs."""

from raftq.sim.checks import buffer_rules
from raftq.sim.simulation import RunTotals, SimResult
from raftq.sim.workloads import hogs


def result(seed, violations=(), **counters):
    return SimResult(seed, 3, "ab", violations, counters)


def test_runs_are_summed_up():
    summary = RunTotals()
    summary.add(result(1, operations=10, acknowledged=4, milliseconds=900_000, **{"fault kill": 2}))
    summary.add(
        result(
            2,
            ("two leaders", "a loss"),
            operations=1,
            milliseconds=900_000,
            **{
                "fault kill": 1,
                "fault pause": 1,
                "kept repairs": 2,
                "waits for memory": 7,
                "unavailable milliseconds": 70,
            },
        )
    )
    assert summary.as_map(60.0) == {
        "seeds": 2,
        "violations": 1,
        "failed_seeds": {"2": "two leaders"},
        "seconds": 60.0,
        "seeds_per_hour": 120,
        "simulated_hours": 0.5,
        "operations": 11,
        "acknowledged": 4,
        "unavailable_ms": 70,
        "passing_releases": 0,
        "kept_repairs": 2,
        "packing_replicas": 0,
        **{name.replace(" ", "_"): 0 for name in (*buffer_rules.COUNTERS, *hogs.COUNTERS)},
        "waits_for_memory": 7,
        "faults": {"kill": 3, "pause": 1},
    }
