"""The scheduling rules, on exact plans and on drawn fleets."""

import re
from collections import Counter
from unittest import mock

import pytest

from raftq.client.consuming import feed, skipped_backlog
from raftq.sim.bugs import BUGS, run_bug
from raftq.sim.fleet.fleet_plan import GENEROUS, Change, FleetPlan, PlannedJob, Restart, WorkerPlan
from raftq.sim.fleet.fleet_run import run_fleet

pytestmark = pytest.mark.simulation

QUICK_BEHIND_LONG = BUGS["busy-worker-keeps-jobs"]
HOT_KEY = BUGS["hot-key-fills-buffer"]


def starts_of(plan):
    """The worker and offset of each start, in a run that keeps the rules."""
    result = run_fleet(1, plan, table=True)
    assert result.violations == ()
    found = (re.match(r"(\w+) starts q/0/(\d+)", event.text) for event in result.events)
    return [(each[1], int(each[2])) for each in found if each]


def assert_keys_in_order(plan):
    offsets = [offset for _, offset in starts_of(plan)]
    for key in {job.key for job in plan.jobs}:
        sent = [offset for offset, job in enumerate(plan.jobs) if job.key == key]
        assert [offset for offset in offsets if offset in sent] == sent


@pytest.mark.parametrize("bug", [name for name in BUGS if isinstance(BUGS[name], FleetPlan)])
def test_a_plan_keeps_the_rules_without_its_bug(bug):
    assert run_bug(bug, 1, inject=False).violations == ()


@pytest.mark.parametrize("member", [{"kind": "consumer"}, {"prefetch": 50}])
def test_quick_jobs_behind_a_long_one_with_other_members(member):
    plan = QUICK_BEHIND_LONG._replace(workers=[WorkerPlan(("q",), **member)] * 2)
    assert run_fleet(1, plan).violations == ()


def test_quick_jobs_behind_a_long_one_free_the_slots_of_their_keys():
    jobs = [PlannedJob(2, "q", 10 if number == 100 else 0.001, b"%d" % (number % 40)) for number in range(200)]
    plan = FleetPlan({"q": {"max_in_flight_per_key": 1}}, [WorkerPlan(("q",))] * 2, jobs)
    assert len(starts_of(plan)) == len(jobs)
    with mock.patch.object(feed.ConsumerFeed, "tick", return_value=[]):
        assert "rule 1 (in a worker)" in " ".join(run_fleet(1, plan).violations)


def test_a_rated_queue_beside_a_backlog_gets_its_rate():
    result = run_fleet(1, BUGS["limited-without-slot"], table=True)
    starts = [event.now for event in result.events if "starts mails" in event.text]
    assert starts[6] - starts[0] < 41e6  # Each waits for a token, and then for a report to end.


@pytest.mark.parametrize(
    ("queues", "prefetch", "options"),
    [
        (("q",), None, {"visibility_timeout": 2}),
        (("q", "other"), None, {}),
        (("q", "other"), 0, {"max_in_flight": GENEROUS}),
    ],
)
def test_skipped_keys_stay_in_order(queues, prefetch, options, monkeypatch):
    monkeypatch.setattr(feed, "DEFAULT_PREFETCH", 20)
    jobs = [PlannedJob(1, "q", 0.15, b"slow"), PlannedJob(1, "q", 0.05, b"quick")] * 40
    jobs += [PlannedJob(at, "q", 0.1, key) for at in (2, 3, 4) for key in (b"slow", b"cold")]
    worker = WorkerPlan(queues, concurrency=3, prefetch=prefetch)
    assert_keys_in_order(FleetPlan(dict.fromkeys(queues, options | {"partitions": 1}), [worker], jobs))


def test_a_backlog_that_trickles_in_is_skipped_too(monkeypatch):
    monkeypatch.setattr(skipped_backlog, "CHUNKS_MAX", 12)
    monkeypatch.setattr(feed, "_LINGER_TICKS", 100)
    trickle = [PlannedJob(5 + number / 20, "q", 0.01, b"hot") for number in range(60)]
    jobs = [PlannedJob(1, "q", 11, b"hot"), *HOT_KEY.jobs[:10], *trickle]
    jobs += [PlannedJob(at, "q", 0.1, b"cold") for at in (2, 9)]
    jobs.sort(key=lambda job: job.at)
    assert_keys_in_order(HOT_KEY._replace(jobs=jobs))


@pytest.mark.parametrize("slots", [1, 4])
def test_a_worker_that_skips_a_backlog_shares_it(slots, monkeypatch):
    monkeypatch.setattr(feed, "_LINGER_TICKS", 100)
    workers = [*HOT_KEY.workers, WorkerPlan(("q",), concurrency=slots, prefetch=0)]
    plan = HOT_KEY._replace(workers=workers, events=[Restart(2, 1, is_kill=False)])
    shares = Counter(worker for worker, _ in starts_of(plan))
    assert shares["w1"] < 40
    assert shares["w3"] > 10


@pytest.mark.parametrize(
    "events", [[Restart(2, 0, is_kill=False)], [Change(2, "q", {"paused": True}), Change(8, "q", {"paused": False})]]
)
def test_a_stop_or_a_pause_requeues_what_was_skipped(events, monkeypatch):
    monkeypatch.setattr(feed, "_LINGER_TICKS", 100)
    jobs = [PlannedJob(1, "q", 6, b"hot"), *HOT_KEY.jobs[:30], PlannedJob(1, "q", 0.1, b"cold")]
    plan = HOT_KEY._replace(jobs=jobs, events=events)
    result = run_fleet(1, plan, table=True)
    assert result.violations == ()
    assert next(it.now for it in result.events if "w1 no longer holds q/0/30" in it.text) < 6e6


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 9))
def test_drawn_fleets_keep_the_rules(seed):
    assert run_fleet(seed).violations == ()


def test_a_seed_repeats_its_run():
    first, second = run_fleet(3), run_fleet(3)
    assert first.violations == ()
    assert first.counters["operations"] >= first.counters["acknowledged"] > 0
    assert (first.trace_hash, first.counters) == (second.trace_hash, second.counters)
