"""Queues that are switched to SQS semantics under faults pass the simulator's checks."""

import pytest

from raftq.sim.simulation import SimPlan, run_plan

pytestmark = pytest.mark.simulation

COMPANIONS = (
    ("keys", "failures"),
    ("failures", "lifetimes"),
    ("keys", "delays", "lifetimes"),
    ("limits", "ids", "log", "failures"),
)


def run(seed, **size):
    features = ("sqs", *COMPANIONS[seed % len(COMPANIONS)])
    result = run_plan(seed, SimPlan(nodes=3, features=features, **size))
    assert result.violations == ()
    return result


def test_a_run_with_message_groups():
    assert run(4, seconds=10, operations=500).counters["update_queue ok"]


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(4, 45))
def test_more_runs(seed):
    run(seed)
