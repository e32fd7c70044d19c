"""A finding's table, its baseline and its advice, on incidents that no rule was written for. No JVM starts."""

import asyncio
from itertools import pairwise

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_incident_site import body_of, played
from spark_queue_model import EPOCH, aggregate_rows, attempt, during, rows_of, run_fleet

from raftq.spark.analysis import analyze, html_report
from raftq.spark.analysis.aggregates import Bucket
from raftq.spark.analysis.analysis_report import make_report
from raftq.spark.analysis.html_report import render_html

START = 60


def report_of(rows, seconds=1200):
    report = make_report("log", aggregate_rows(rows, seconds=seconds), archive="/archive")
    for finding in report.to_map()["findings"]:
        whole, *parts = finding["breakdown"]["rows"]
        assert len(parts) <= 24
        for by in {row["by"] for row in parts}:
            for phase in ("before", "during") if whole["before"] else ("during",):
                for name, total in whole[phase].items():
                    own = sum(row[phase][name] for row in parts if row["by"] == by)
                    assert own == pytest.approx(total, abs=0.01)
    return report


def rows_by(finding, by):
    return {row.name: row for row in finding.facts.breakdown.rows if row.by == by}


@pytest.fixture
def findings_of(tmp_path, monkeypatch):
    monkeypatch.setattr(analyze, "_archive_place", lambda _: "/archive")
    return lambda play: played(play, tmp_path, until=170, has_healthy_queue=False)[1].findings


@pytest.mark.parametrize(("bad", "title"), [(1, "one consumer"), (2, "2 consumers")])
def test_failures_on_some_workers_show_with_a_baseline_that_has_none(bad, title):
    rows = []
    for number in range(4 * 1190):
        time = number / 4
        own = {"session": 1 + number % 5, "task": "mail", "key": b"%d" % (number % 1000)}
        # The fault begins with a trickle, which is no spike yet.
        is_faulty = 600 <= time < 700 or (560 <= time < 600 and number % 20 < 5)
        if is_faulty and own["session"] <= bad:
            rows += [attempt(time, time, time + 0.1, "nacked", error="no database", **own)] * 3
        else:
            rows.append(attempt(time, time, time + 0.5, **own))
    [finding] = report_of(rows).findings
    assert finding.title == f"mail failed on {title}"
    failing = {name for name, row in rows_by(finding, "worker").items() if row.during.failed}
    assert failing == {f"session {session + 1}" for session in range(bad)}
    failed = sum(row["is_failed"] for row in rows)
    assert rows_by(finding, "error")["no database"].during.failed == failed
    breakdown = finding.facts.breakdown
    start, stop = (time - EPOCH for time in breakdown.baseline)
    assert stop <= 560
    assert breakdown.arrived == sum(start <= row["due_at"] < stop for row in rows)
    assert f"{breakdown.arrived} messages arrived, and 0 of" in finding.text
    assert "against 0 of" in finding.text


def test_the_baseline_of_jobs_that_are_always_late_has_their_arrivals():
    rows = [attempt(time, time, time + 12, session=1) for time in range(0, 1180, 6)]
    rows += [attempt(600, 600 + wait, 612 + wait, session=1) for wait in range(0, 200, 2)]
    finding = report_of([row | {"message_due_at": row["due_at"]} for row in rows]).findings[0]
    assert finding.causes == ["arrivals_rose"]
    assert 60 * finding.facts.change.before.arrival_rate == pytest.approx(10, abs=1)


def test_a_baseline_leaves_out_an_earlier_incident():
    fleet = during(500, 540, 0, 4)
    rows = rows_of(run_fleet(seconds=1200, seed=1, fleet=fleet, job=during(700, 760, 6, 1)))
    earlier, later = sorted(report_of(rows).findings[:2], key=lambda each: each.start)
    assert earlier.stop <= later.facts.breakdown.baseline.start
    assert later.replay_command is not None, "more consumers would have helped"


def test_a_finding_on_the_whole_span_has_the_table_too():
    rows = [attempt(time, time, time + 0.5, session=1, task="mail") for time in range(1190)]
    fatal = {"is_failed": True, "error": "<b>", "task": "export", "key": b"\xff", "session": 2}
    report = report_of([*rows, attempt(600, 600, 601, "dead", **fatal)])
    [finding] = report.findings
    culprits = [row.name for row in finding.facts.breakdown.rows if row.during.failed]
    assert culprits == [None, "export", "\\xff", "session 2", "<b>"]
    assert "<td><bdi>&lt;b&gt;</bdi></td>" in render_html(report)


def test_a_backlog_that_was_cancelled_does_not_seem_worked_off(findings_of):
    async def flood(client, _machine):
        await asyncio.sleep(START)
        receipts = await client.send_many("jobs", [body_of("bulk")] * 300)
        await asyncio.sleep(30)
        cancelled.append(await client.cancel("jobs", receipts, ready=True))

    def play(site):
        site.queue("jobs")
        site.traffic("jobs", "mail", rate=0.5)
        site.worker("jobs")
        site.spawn(flood)

    cancelled = []
    [finding] = findings_of(play)
    assert f"{cancelled[0]} waiting messages ended as cancelled" in finding.text
    assert next(iter(rows_by(finding, "task"))) == "bulk"


@pytest.mark.parametrize("has_other_keys", [False, True])
def test_one_stuck_job_that_holds_a_key_needs_no_more_consumers(findings_of, has_other_keys):
    def play(site):
        site.queue("jobs", ordering="key")
        site.traffic("jobs", "sync", rate=0.4, key=b"shop")
        if has_other_keys:
            site.traffic("jobs", "sync", rate=0.4, key=b"other")
        site.batch("jobs", "stuck", 1, at=START, key=b"shop")
        site.worker("jobs", slots=4, stuck=lambda _: asyncio.sleep(60))

    [finding] = findings_of(play)
    assert (finding.causes, finding.key, finding.replay_command) == (["hot_key"], b"shop", None)
    assert rows_by(finding, "task")["stuck"].during.in_flight_seconds > 55


def test_a_starved_queue_needs_workers_of_its_own(findings_of):
    def play(site):
        for queue in ("jobs", "exports"):
            site.queue(queue)
        site.traffic("jobs", "mail", rate=0.8)
        site.traffic("exports", "export", rate=0.05, stop=START)
        site.batch("exports", "backfill", 12, at=START)
        site.worker("jobs", "exports", slots=3, backfill=lambda _: site.work(15))

    [finding] = findings_of(play)
    assert {part.name for part in finding.parts} == {"jobs", "exports"}
    assert finding.replay_command is None
    assert "Give jobs workers of its own" in finding.text


def test_slow_jobs_at_a_limit_need_no_more_consumers(findings_of):
    def play(site):
        site.queue("jobs", max_in_flight=2)
        site.traffic("jobs", "mail", rate=0.8)
        site.worker("jobs", slots=9, mail=lambda _: site.work(6 if START < site.now < 110 else 1))

    [finding] = findings_of(play)
    assert (finding.causes, finding.replay_command) == (["jobs_slowed", "limit_reached"], None)


@pytest.mark.parametrize("seconds", [1, 3.9, 4, 8, 19, 39, 59, 119, 240, 3_500, 4 * 86_400])
def test_time_labels_neither_collide_nor_leave_their_chart(seconds):
    for start in range(0, 60, 7):
        timeline = [Bucket(EPOCH + start + step * seconds / 120, seconds / 120) for step in range(120)]
        labels = html_report.draw(html_report.BACKLOG, timeline, shaded=[], slo_seconds=1).time_ticks
        # A character is at most 6 units wide.
        boxes = [(x - 3 * len(text), x + 3 * len(text)) for x, text in labels]
        assert boxes
        assert all(left[1] < right[0] for left, right in pairwise([*boxes, (280, 280)]))
