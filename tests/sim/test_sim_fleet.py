"""The scheduling rules, on exact plans and on drawn fleets."""

import pytest

from raftq.sim.bugs import BUGS, run_bug
from raftq.sim.fleet.plan import WorkerPlan
from raftq.sim.fleet.run import run_fleet

pytestmark = pytest.mark.simulation

QUICK_BEHIND_LONG = BUGS["busy-worker-keeps-jobs"]


@pytest.mark.parametrize(
    ("bug", "rule"),
    [
        ("busy-worker-keeps-jobs", 1),
        ("limited-without-slot", 2),
        ("overdue-loses-key", 3),
        ("suspect-takes-worker", 1),
        ("first-queue-first", 5),
    ],
)
def test_a_plan_keeps_the_rule_that_its_bug_breaks(bug, rule):
    assert run_bug(bug, 1, inject=False).violations == ()
    assert f"rule {rule}" in " ".join(run_bug(bug, 1).violations)


@pytest.mark.parametrize("member", [{"kind": "consumer"}, {"prefetch": 50}])
def test_quick_jobs_behind_a_long_one_with_other_members(member):
    plan = QUICK_BEHIND_LONG._replace(workers=[WorkerPlan(("q",), **member)] * 2)
    assert run_fleet(1, plan).violations == ()


def test_a_rated_queue_beside_a_backlog_gets_its_rate():
    result = run_fleet(1, BUGS["limited-without-slot"], table=True)
    starts = [event.now for event in result.events if "starts mails" in event.text]
    assert starts[6] - starts[0] < 41e6  # Each waits for a token, and then for a report to end.


def test_drawn_fleets_keep_the_rules():
    assert {seed: found for seed in range(1, 9) if (found := run_fleet(seed).violations)} == {}


def test_a_seed_repeats_its_run():
    first, second = run_fleet(3), run_fleet(3)
    assert first.counters["operations"] >= first.counters["acknowledged"] > 0
    assert (first.trace_hash, first.counters) == (second.trace_hash, second.counters)
