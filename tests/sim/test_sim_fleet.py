"""The scheduling rules, on exact plans and on drawn fleets."""

import pytest

from raftq.sim.fleet.plan import FleetPlan, Restart, Work, WorkerPlan
from raftq.sim.fleet.run import run_fleet

pytestmark = pytest.mark.simulation

QUICK_BEHIND_LONG = [Work(2, "q", 30 if number == 150 else 0.01) for number in range(301)]


@pytest.mark.parametrize("kind", ["threads", "consumer"])
def test_quick_jobs_behind_a_long_one_go_to_the_idle_worker(kind):
    plan = FleetPlan({"q": {}}, [WorkerPlan(("q",), kind)] * 2, QUICK_BEHIND_LONG)
    assert run_fleet(1, plan).violations == ()


def test_a_chosen_prefetch_may_keep_quick_jobs_behind_a_long_one():
    plan = FleetPlan({"q": {}}, [WorkerPlan(("q",), prefetch=50)] * 2, QUICK_BEHIND_LONG)
    assert run_fleet(1, plan).violations == ()


def test_a_rated_queue_beside_a_backlog_gets_its_rate():
    plan = FleetPlan(
        {"reports": {}, "mails": {"delivery_rate": "12/m"}},
        [WorkerPlan(("reports", "mails"))],
        [Work(0, "reports", 2)] * 25 + [Work(0, "mails", 0.01)] * 10,
    )
    result = run_fleet(1, plan, table=True)
    assert result.violations == ()
    starts = [event.now for event in result.events if "starts mails" in event.text]
    assert starts[6] - starts[0] < 41e6  # Each waits for a token, and then for a report to end.


def test_an_overdue_handler_keeps_its_key_on_a_queue_that_is_limited_per_key():
    plan = FleetPlan(
        {"q": {"max_in_flight_per_key": 1, "max_handling_time": 1}},
        [WorkerPlan(("q",), concurrency=4)],
        [Work(1, "q", 6, b"a"), Work(1, "q", 0.1, b"a")],
    )
    assert run_fleet(1, plan).violations == ()


def test_isolated_suspects_leave_the_other_processes_working():
    plan = FleetPlan(
        {"q": {}},
        [WorkerPlan(("q",), concurrency=2, processes=3)],
        [Work(1, "q", 10)] * 2 + [Work(10, "q", 0.1)] * 20,
        [Restart(3, 0), Restart(7, 0)],
    )
    assert run_fleet(1, plan).violations == ()


def test_a_backlog_starves_no_other_queue():
    jobs = [Work(0, "a", 0.1)] * 80 + [Work(1, "b", 0.1)] * 5
    plan = FleetPlan({"a": {}, "b": {}}, [WorkerPlan(("a", "b"))], jobs)
    assert run_fleet(1, plan).violations == ()


def test_drawn_fleets_keep_the_rules():
    assert {seed: found for seed in range(1, 9) if (found := run_fleet(seed).violations)} == {}


def test_a_seed_repeats_its_run():
    first, second = run_fleet(3), run_fleet(3)
    assert first.counters["operations"] >= first.counters["acknowledged"] > 0
    assert (first.trace_hash, first.counters) == (second.trace_hash, second.counters)
