"""`raftq bench queues`: its arguments, its rows and tables on a fake broker, and a run on real nodes."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from fake_broker import FakeBroker

from raftq.bench import many_queues
from raftq.bench.brokers.broker_processes import ResourceUsage
from raftq.bench.brokers.raftq_client import Raftq
from raftq.cli.bench import cases
from raftq.errors import Busy, ConnectionFailed

PLAN = many_queues.QueueCountPlan([20, 100, 1_000], time_limit=60, seconds=0.01)


class Counting(FakeBroker):
    """A queue costs 2 ms and 500 bytes, and there is room for 50."""

    def __init__(self):
        super().__init__()
        self.created = {0}

    @asynccontextmanager
    async def catalog(self, number):
        yield self

    async def create(self, queue):
        await asyncio.sleep(0)
        assert queue not in self.created
        if len(self.created) == 50:
            raise Busy("no room")
        self.created.add(queue)

    async def look_up(self, queue):
        assert queue in self.created

    async def first_page(self):
        return 7

    def costs(self):
        return ResourceUsage(0.002 * len(self.created), 10**6 + 500 * len(self.created))


def rows_of(driver, plan=PLAN):
    return list(many_queues.rows(driver, plan, lambda step: None, users=False))


def test_a_refused_count_says_how_far_it_got_and_larger_ones_are_not_tried():
    reached, refused, skipped = rows = rows_of(Counting)
    assert [(row["count"], row["queues"], row["not_reached"]) for row in rows] == [
        (20, 20, None),
        (100, 50, "a create failed: no room"),
        (1_000, 50, "not tried, because it did not reach 100"),
    ]
    assert [row["node_cpu_ms_per_create"] for row in rows] == [2, None, None]
    assert [row["bytes_per_queue"] for row in rows] == [500, 500, None]
    assert reached.keys() == refused.keys() == skipped.keys()
    assert reached["creating_sends"] > 0
    assert refused["creating_p99_ms"] is None


def test_a_broker_that_runs_out_of_time_is_measured_where_it_got():
    class Slow(Counting):
        async def create(self, queue):
            await asyncio.sleep(0.5)
            await super().create(queue)

    (row,) = rows_of(Slow, many_queues.QueueCountPlan([1_000], time_limit=0.25, seconds=0.25))
    assert row["not_reached"] == "the time limit of 0.25 s passed"
    assert row["queues"] == 1 + 2 * many_queues.CREATORS
    assert (row["node_cpu_ms_per_create"], row["bytes_per_queue"]) == (2, 500)


def test_a_broker_that_takes_too_much_memory_is_measured_where_it_got(monkeypatch):
    monkeypatch.setattr(many_queues, "_MEMORY_CHECK_QUEUES", 10)
    monkeypatch.setattr(many_queues, "_NODE_BYTES_MAX", 10**6 + 500 * 10)
    (row,) = rows_of(Counting, PLAN._replace(counts=[100], seconds=0.25))
    assert row["not_reached"] == "a node took a fifth of the machine's memory"
    assert (row["queues"], row["node_cpu_ms_per_create"]) == (30, 2)


def test_a_late_failure_keeps_the_earlier_figures_and_stops_the_nodes():
    class Failing(Counting):
        async def restart(self):
            raise ConnectionFailed("n1 ended")

    broker = Failing()
    (row,) = rows_of(lambda: broker, PLAN._replace(counts=[20]))
    assert (row["not_measured"], row["page_queues"], row["queues"]) == ("n1 ended", 7, 20)
    assert broker.calls[-1] == "stop"


def test_a_failed_send_does_not_end_the_creates():
    class Dropping(Counting):
        async def create(self, queue):
            self.links[0].fail()
            await asyncio.sleep(0.01)
            await super().create(queue)

    (row,) = rows_of(Dropping, PLAN._replace(counts=[20]))
    assert row["not_measured"] == "a send to the busy queue failed: gone"
    assert (row["queues"], row["creating_p99_ms"]) == (20, None)


def test_the_table_has_a_column_for_each_count_and_a_refusal_is_no_error(run, monkeypatch):
    monkeypatch.setattr(cases, "Raftq", Counting)
    result = run("bench", "queues", "--counts", "1000,20", "--seconds", 0.2, "--no-users")
    assert result.exit_code == 0, result.stderr
    lines = [line.split() for line in result.stdout.splitlines()]
    assert lines[:2] == [["fake", "20", "1,000"], ["queues", "20", "50"]]
    assert "1,000 not reached: a create failed: no room" in result.stdout


@pytest.mark.parametrize(
    "arguments",
    [
        *(("--counts", counts) for counts in ("", "9", "many", "100,", "10000000")),
        ("--peers", "redis"),
        ("--seconds", 0),
        ("--time-limit", 1),
    ],
)
def test_bad_arguments_are_usage_errors(run, arguments):
    result = run("bench", "queues", *arguments)
    assert result.exit_code == 2
    assert arguments[0] in result.stderr


@pytest.mark.cluster
@pytest.mark.soak
def test_real_nodes_give_every_figure_with_and_without_users(run, monkeypatch):
    monkeypatch.setattr(Raftq, "until_balanced", lambda self: asyncio.sleep(0))
    result = run("bench", "queues", "--counts", 20, "--seconds", 0.2, "--json")
    assert result.exit_code == 0, result.stderr
    rows = [json.loads(line) for line in result.stdout.splitlines()]
    assert [(row["users"], row["queues"]) for row in rows] == [(False, 20), (True, 20)]
    for row in rows:
        assert [name for name in row if row[name] is None] == list(many_queues.REASONS)
        assert row["page_queues"] == 20


@pytest.mark.cluster
def test_shards_count_every_lookup_once(run, monkeypatch):
    monkeypatch.setattr(cases, "Raftq", Counting)
    arguments = ("--counts", 30, "--seconds", 0.2, "--no-users", "--shards", 2, "--json")
    result = run("bench", "queues", *arguments)
    assert result.exit_code == 0, result.stderr
    row = json.loads(result.stdout.splitlines()[-1])
    assert (row["shards"], row["queues"], row["lookups"]) == (2, 30, 30)
    assert row["smallest_share"] + row["largest_share"] == pytest.approx(1, abs=0.002)
