"""`raftq analyze` on Spark, against a workload that notes the truth, and against a model."""

import asyncio
import json
import math
import shutil
from collections import Counter
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow as pa
import pyarrow.parquet as pq
from spark_queue_model import EPOCH, SLO, aggregate_rows, aggregates_of, at, attempt, during, micros, rows_of, run_fleet
from spark_workload import POISON, Shop
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.embedded import Cluster
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.spark.analysis import aggregates, parquet_files
from raftq.spark.analysis import analyze as analyze_module
from raftq.spark.analysis.analysis_report import make_report
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.frequent_values import error_group
from raftq.spark.analysis.html_report import render_html
from raftq.spark.analysis.pairing import PERIODS
from raftq.spark.analysis.span_reading import SpanReading
from raftq.spark.cluster_connection import loop_thread
from raftq.spark.datasets import dataset_of


class ShopWithHandovers(Shop):
    async def _run(self, client):
        await asyncio.gather(super()._run(client), self._hand_over(client))

    async def _hand_over(self, client):
        """Each message waits 3 s for each of its deliveries. Only the first waits more than the SLO in all."""
        give_back = {"count": False}
        postpone = {"count": False, "delay": 20}
        fail = {}
        await client.create_queue("handovers", backoff=None)
        for nacks in ([give_back] * 3, [give_back, fail, give_back], [postpone]):
            await client.send("handovers", b"job")
            for options in [*nacks, None]:
                await asyncio.sleep(3)
                [message] = await client.receive("handovers", wait=60)
                await (message.ack() if options is None else message.nack(**options))


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    data = tmp_path_factory.mktemp("shop")
    recorded = ShopWithHandovers(seconds=300, rate=0.5).record(data)
    recorded.data = data
    return recorded


@pytest.fixture(scope="module")
def analyzed(spark, shop, tmp_path_factory):
    """One run of the command, into a directory with a user's files and those of an earlier run."""
    output = tmp_path_factory.mktemp("analyzed 100% [new]")
    (output / "_notes.txt").write_text("mine")
    (output / "raftq-attempts-00007.parquet").write_text("of an earlier run")
    arguments = [shop.data, "--slo", f"{SLO}s", "--to", output, "--html", output / "_report.html"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(analyze_module, "_own_session", lambda *_: nullcontext(spark))
        result = CliRunner().invoke(app, ["analyze", *map(str, arguments), "--json"])
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    queues = {(queue["name"], queue["subscription"]): queue for queue in report["queues"]}
    return SimpleNamespace(report=report, queues=queues, output=output)


def percentiles(values):
    ordered = sorted(values)
    shares = {"p50": 0.5, "p99": 0.99, "max": 1}
    ranked = {name: ordered[math.ceil(share * len(ordered)) - 1] for name, share in shares.items()}
    return pytest.approx(ranked, rel=0.02, abs=0.02)


def met_count(truth, slo):
    """In this workload, whatever still waits has done so for more than the SLO."""
    return sum(
        body not in truth.due and all(each.delivered - each.due <= slo for each in attempts)
        for body, attempts in truth.attempts.items()
    )


def test_the_figures_are_those_that_the_workload_noted(analyzed, shop):
    assert analyzed.queues.keys() == {*shop.truths, ("handovers", "default")}
    assert analyzed.report["gaps"] == []
    for name, truth in shop.truths.items():
        queue = analyzed.queues[name]
        attempts = truth.all_attempts()
        outcomes = Counter(attempt.outcome for attempt in attempts)
        assert queue["messages"] == len(truth.attempts.keys() | truth.due.keys())
        assert queue["attempts"] == len(attempts)
        assert Counter(queue["outcomes"]) == outcomes
        assert queue["dead"] == outcomes["dead"]
        assert queue["waiting"] == len(truth.due)
        assert queue["wait_seconds"] == percentiles(each.delivered - each.due for each in attempts)
        assert queue["in_flight_seconds"] == percentiles(each.in_flight for each in attempts)
        lowest, highest = (met_count(truth, SLO + error) for error in (-0.02, 0.02))
        assert lowest / queue["messages"] <= queue["slo_share"] <= highest / queue["messages"]


def test_each_planted_incident_is_named_and_the_healthy_queue_is_not(analyzed):
    findings = [
        (finding["name"], finding["kind"], *finding["causes"])
        for finding in analyzed.report["findings"]
        if finding["name"] != "handovers"
    ]
    # The share of failed payments is about at the threshold for a finding.
    assert set(findings) - {("payments", "failures")} == {
        ("payments", "slo_missed", "jobs_slowed"),
        ("payments", "dead_letters"),
        ("emails", "slo_missed", "arrivals_rose"),
        ("thumbnails", "slo_missed", "consumers_gone"),
    }
    page = (analyzed.output / "_report.html").read_text()
    assert all(finding["title"] in page for finding in analyzed.report["findings"])


def test_the_backlog_of_a_dead_fleet_stays(analyzed, shop):
    never_delivered = len(shop.truths["thumbnails", "default"].due)
    timeline = analyzed.queues["thumbnails", "default"]["timeline"]
    assert timeline[-1]["backlog"] == never_delivered > 20
    assert timeline[-1]["in_flight"] == 0


def test_errors_retries_and_keys(analyzed, shop):
    payments = analyzed.queues["payments", "default"]
    attempts = shop.truths["payments", "default"].all_attempts()
    failed = [attempt for attempt in attempts if attempt.outcome != "acked"]
    declined = sum(attempt.key == POISON for attempt in failed)
    assert {group["error"]: group["attempts"] for group in payments["errors"]} == {
        "CardDeclined: card # of order #": declined,
        "TimeoutError: no answer from # after #": len(failed) - declined,
    }
    retries = [attempt for attempt in attempts if attempt.number > 1]
    wasted = [attempt.in_flight for attempt in retries if attempt.outcome != "acked"]
    assert payments["retries"] == {
        "attempts": len(retries),
        "succeeded": len(retries) - len(wasted),
        "failed": len(wasted),
        "failed_seconds": pytest.approx(sum(wasted), rel=0.02),
    }
    loads = Counter()
    for each in attempts:
        loads[each.key.decode()] += each.in_flight
    heaviest = {load["key"]: load["in_flight_seconds"] for load in payments["keys"][:3]}
    assert heaviest == pytest.approx(dict(loads.most_common(3)), rel=0.02)


def test_a_message_that_is_given_back_has_not_failed_and_goes_on_waiting(analyzed):
    queue = analyzed.queues["handovers", "default"]
    assert (queue["messages"], queue["attempts"], queue["outcomes"]["nacked"]) == (3, 10, 7)
    assert (queue["given_back"], queue["failed"]) == (5, 1)
    assert [(group["error"], group["attempts"]) for group in queue["errors"]] == [("(no reason given)", 1)]
    assert queue["retries"] == {"attempts": 1, "succeeded": 1, "failed": 0, "failed_seconds": 0}
    assert (queue["slo_met"], queue["slo_missed"]) == (2, 1)
    assert queue["wait_seconds"]["max"] == pytest.approx(12, abs=0.5)
    assert [period["missed"] for period in queue["worst_periods"]] == [1]
    sums = [sum(step[name] for step in queue["timeline"]) for name in ("arrived", "retried")]
    assert sums == [3, 1]


def test_parquet_files_replace_only_those_of_an_earlier_run(analyzed):
    names = {path.name for path in analyzed.output.iterdir()}
    assert names == {"_notes.txt", "_report.html", "raftq-attempts-00000.parquet"}
    table = pq.read_table(analyzed.output)
    assert len(table) == sum(queue["attempts"] for queue in analyzed.queues.values())
    assert "due_by" not in table.column_names


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ({"slo": 0}, "--slo must be a positive duration"),
        ({"slo": "nan"}, "--slo must be a positive duration"),
        ({"slo": 1e30}, "--slo must be between"),
        ({"since": "1h", "until": "2h"}, "--since must be before --until"),
        ({"since": "yesterday"}, "--since"),
        ({"to": "s3://bucket/attempts"}, "local or mounted directory"),
        ({"to": f"{__file__}/attempts"}, "not a writable directory"),
        ({"source": f"{__file__}-missing"}, "not a directory"),
    ],
)
def test_bad_arguments_are_refused_before_spark_starts(arguments, advice, tmp_path, monkeypatch):
    monkeypatch.setattr(analyze_module, "_own_session", None)
    with pytest.raises(InvalidArgument, match=advice):
        analyze(**{"source": tmp_path} | arguments)


def test_an_unwritable_report_is_refused_before_spark_starts(tmp_path, monkeypatch):
    monkeypatch.setattr(analyze_module, "_own_session", None)
    result = CliRunner().invoke(app, ["analyze", str(tmp_path), "--html", str(tmp_path / "a/b")])
    assert result.exit_code == 1
    assert "--html takes a file in an existing directory" in result.stderr


def test_a_failed_write_leaves_the_earlier_files(tmp_path):
    def fail(_path):
        raise OSError("the disk is full")

    earlier = tmp_path / "raftq-attempts-00000.parquet"
    earlier.write_text("of an earlier run")
    with pytest.raises(OSError, match="full"):
        parquet_files.write_attempts(SimpleNamespace(write=SimpleNamespace(parquet=fail)), tmp_path)
    assert list(tmp_path.iterdir()) == [earlier]


def test_periods_and_timelines_equal_their_definitions():
    waits = run_fleet(seconds=600, seed=1, prefetch=2, job=during(100, 160, 6, 1), fleet=during(500, 600, 0, 4))
    [(totals, details)] = aggregate_rows(rows_of(waits), seconds=600).subscriptions
    [(expected_totals, expected)] = aggregates_of(waits, seconds=600, slo=SLO).subscriptions
    assert (totals.met, totals.missed) == (expected_totals.met, expected_totals.missed)
    assert [each.missed for each in details.periods] == [each.missed for each in expected.periods]
    assert len(details.periods) >= 2
    for actual, wanted in zip(details.timeline, expected.timeline, strict=True):
        released = wanted._fields.index("sessions") + 1
        assert actual[:released] == pytest.approx(wanted[:released], abs=0.001, rel=0)


def test_each_kind_of_message_counts_toward_the_slo_as_specified():
    cases = {
        "prompt": [attempt(0, SLO, 50)],
        "slow-retry": [
            attempt(0, 1, 2, "nacked", offset=0),
            attempt(5, 30, 31, is_first=False, is_retry=True, offset=0),
        ],
        "overdue": [{"due_at": 50, "outcome": "waiting"}],
        "just-sent": [{"due_at": 95, "outcome": "waiting"}],
        "scheduled": [{"due_at": 500, "outcome": "waiting"}],
        "expired": [{"due_at": 5, "left_at": 6, "outcome": "dead", "reason": "expired"}],
        "cancelled": [{"due_at": 5, "left_at": 6, "outcome": "discarded", "reason": "cancelled"}],
        "purged-early": [{"due_at": 50, "left_at": 6, "outcome": "discarded", "reason": "purged"}],
        "old-backlog": [attempt(None, 40, 41, due_by=0)],
        "undated": [attempt(None, 40, 41)],
    }
    rows = [row | {"queue_name": name} for name, rows in cases.items() for row in rows]
    rows.append(attempt(-90, -1, 50, queue_name="prompt"))
    found = {
        totals.name: (totals.messages, totals.slo_share, totals.waiting, totals.dead)
        for totals, _ in aggregate_rows(rows, seconds=100).subscriptions
    }
    assert found == {
        "prompt": (1, 1, 0, 0),
        "slow-retry": (1, 0, 0, 0),
        "overdue": (1, 0, 1, 0),
        "just-sent": (1, None, 1, 0),
        "scheduled": (1, None, 0, 0),
        "expired": (1, 0, 0, 1),
        "cancelled": (1, None, 0, 0),
        "purged-early": (1, None, 0, 0),
        "old-backlog": (1, 0, 0, 0),
        "undated": (1, None, 0, 0),
    }


def test_a_group_whose_archive_ends_earlier_has_no_outage():
    rows = [{"due_at": due, "outcome": "waiting"} for due in (38, 45)]
    rows.append({"due_at": 5, "outcome": "waiting", "queue_name": "abandoned"})
    abandoned, jobs = aggregate_rows(rows, seconds=100, lag=60).subscriptions
    assert (jobs.totals.waiting, jobs.totals.missed, jobs.details.periods) == (2, 0, [])
    [period] = abandoned.details.periods
    assert (period.longest_wait, period.is_ongoing) == (35, True)


def test_a_span_can_begin_after_one_group_of_an_archive_ends():
    rows = [{"due_at": -100, "outcome": "waiting"}]
    report = make_report("archive", aggregate_rows(rows, seconds=100, lag=150))
    [finding] = report.findings
    assert finding.start == finding.stop == EPOCH
    assert finding.title in render_html(report)


@pytest.fixture
def ends_at_1000(monkeypatch):
    """A function that analyzes a log from 0 to 1000 s, in which one message waits."""
    row = {"queue_name": "jobs", "subscription": "default", "outcome": "waiting", "due_at": at(0)}
    row |= dict.fromkeys(("is_first", "is_retry", "is_failed", "is_given_back"), False)

    def report_of(source, *, since=0, archive_end=None):
        reading = SpanReading(
            periods=dataset_of(None, [pa.Table.from_pylist([row], PERIODS)]),
            buckets=1,
            names={},
            marks=[],
            gaps=[],
            since=micros(min(since, 1000)),
            until=micros(1000),
            archive_end=None if archive_end is None else micros(archive_end),
            intervals_replayed=0,
        )
        monkeypatch.setattr(analyze_module, "read_periods", lambda *_, **__: reading)
        return analyze(source, queues="jobs", since=at(since), until=at(3000), spark=object())

    return report_of


def test_an_archive_whose_groups_end_far_apart_has_a_gap(ends_at_1000, tmp_path):
    assert ends_at_1000(tmp_path, archive_end=990).gaps == []
    assert ends_at_1000(tmp_path, archive_end=600).gaps == [
        f"some groups are archived only up to {at(600):%Y-%m-%dT%H:%M:%SZ}"
    ]


@pytest.mark.parametrize("output", [[], ["--json"]], ids=["text", "json"])
@pytest.mark.parametrize(("archive_end", "status"), [(990, 0), (600, 1)])
def test_a_gap_sets_the_exit_status_after_the_report(ends_at_1000, tmp_path, monkeypatch, archive_end, status, output):
    report = ends_at_1000(tmp_path, archive_end=archive_end)
    monkeypatch.setattr(analyze_module, "analyze", lambda *_, **__: report)
    result = CliRunner().invoke(app, ["analyze", str(tmp_path), "--html", str(tmp_path / "page"), *output])
    assert (result.exit_code, "AnalysisIncomplete" in result.stderr) == (status, bool(status))
    assert "jobs" in result.stdout
    assert "jobs" in (tmp_path / "page").read_text("utf-8")


def test_a_source_that_ends_before_the_span_has_a_gap(ends_at_1000, tmp_path):
    assert ends_at_1000(tmp_path, since=2000).gaps == [f"the source has nothing from {at(2000):%Y-%m-%dT%H:%M:%SZ} on"]


def test_the_span_of_an_idle_cluster_is_the_one_asked_for(ends_at_1000):
    report = ends_at_1000("raftq://127.0.0.1:7400", since=2000)
    assert (report.since, report.until, report.gaps) == (EPOCH + 2000, EPOCH + 3000, [])


def test_the_driver_gets_few_rows_of_a_month_of_many_queues_errors_and_keys(monkeypatch):
    monkeypatch.setattr(aggregates, "SUBSCRIPTIONS_MAX", 100)
    month = 30 * 86_400
    errors = [
        "".join(chr(ord("g") + int(digit)) for digit in f"{n:04}") + f" é-{n} a@b.io 0xff [1, -2.5]"
        for n in range(2000)
    ]
    rows = [attempt(0, 1, 2, queue_name=f"queue-{n}") for n in range(2000)]
    rows += [
        attempt(n * 1000, n * 1000 + 20, n * 1000 + 21, "nacked", error=error, key=b"%d" % n)
        for n, error in enumerate(errors)
    ]
    result = aggregate_rows(rows, seconds=month)
    assert (len(result.subscriptions), result.omitted) == (100, 1901)
    assert sum(each.details is not None for each in result.subscriptions) == aggregates.DETAILED_MAX
    totals, details = result.subscriptions[0]
    assert (totals.name, totals.missed) == ("jobs", 2000)
    sizes = map(len, (details.timeline, details.periods, details.errors, details.keys))
    assert list(sizes) == [120, 5, 10, 10]
    assert all(group.error == error_group(group.example) for group in details.errors)


def test_each_queue_lists_its_tasks_unless_they_are_free_text():
    rows = [attempt(0, 1, 2, queue_name=f"queue-{n}", task=f"task-{n}") for n in range(40)]
    rows += [attempt(0, 1, 2, queue_name="prompts", task=f"count to {n}") for n in range(2001)]
    queues = make_report("rows", aggregate_rows(rows, seconds=9)).to_map()["queues"]
    tasks = {queue["name"]: [task["name"] for task in queue["tasks"]] for queue in queues}
    assert tasks == {"prompts": [], **{f"queue-{n}": [f"task-{n}"] for n in range(40)}}


def test_a_short_period_in_a_long_episode_has_its_own_peak_backlog():
    rows = [attempt(100, 100, 50_000) for _ in range(5)]
    rows += [attempt(1000, 1001 + SLO, 1002 + SLO) for _ in range(9)]
    [queue] = make_report("rows", aggregate_rows(rows, seconds=60_000)).to_map()["queues"]
    assert [period["peak_backlog"] for period in queue["worst_periods"]] == [9]


@pytest.mark.soak
def test_a_span_and_a_queue_can_be_chosen(spark, shop, analyzed):
    [outage] = analyzed.queues["thumbnails", "default"]["worst_periods"]
    start = datetime.fromisoformat(outage["since"])
    before = analyze(shop.data, queues=["thumbnails"], until=start, slo=SLO, spark=spark)
    assert [queue.totals.slo_share for queue in before.queues] == [1]
    assert before.findings == []
    since = start + timedelta(seconds=30)
    after = analyze(shop.data, queues=["thumbnails"], since=since, slo=SLO, spark=spark)
    [queue] = after.queues
    assert (queue.totals.attempts, queue.totals.slo_share) == (0, 0)
    assert queue.totals.waiting == len(shop.truths["thumbnails", "default"].due)
    assert [finding.causes for finding in after.findings] == [["consumers_gone"]]
    with pytest.raises(QueueNotFound):
        analyze(shop.data, queues=["missing"], spark=spark)


@pytest.mark.soak
def test_damage_is_a_gap(spark, shop, tmp_path):
    data = shutil.copytree(shop.data, tmp_path / "data")
    shutil.rmtree(data / "n1" / "group-1")
    report = analyze(data, spark=spark, to=tmp_path / "attempts")
    assert any("group 1" in gap for gap in report.gaps)
    assert len(pq.read_table(tmp_path / "attempts")) == 0


@pytest.mark.soak
def test_a_secured_cluster_and_its_archive(spark, tmp_path):
    """The log ends with the sends, so only the clock tells how long the backlog has waited."""
    with loop_thread() as thread:
        cluster = Cluster(1, data=tmp_path / "data", groups=1, admin_password="secret")
        thread.run(cluster.start())
        url = cluster.url.replace("://", "://admin:secret@")
        try:
            with raftq.Client(url) as client:
                client.create_queue("jobs")
                client.send_many("jobs", [b"job"] * 10)
                client.ack(client.receive("jobs", max_messages=4, wait=60))
            command = ["archive", str(tmp_path / "archive"), "--url", url]
            result = CliRunner().invoke(app, command)
            assert result.exit_code == 0, result.output
            began = datetime.now(UTC).timestamp()
            live = analyze(url, spark=spark)
        finally:
            thread.run(cluster.stop())
    assert live.until >= began
    assert "secret" not in live.source
    for report in (live, analyze(tmp_path / "archive", spark=spark)):
        [totals] = [queue.totals for queue in report.queues]
        assert (totals.messages, totals.attempts, totals.waiting) == (10, 4, 6)
        assert report.gaps == []
