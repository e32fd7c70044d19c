"""The findings on generated days, through the real pairing and roll-ups. None of this starts Spark."""

from dataclasses import replace

import pytest
from support import seeds

pytest.importorskip("pyspark", reason="pyspark is not installed")

from bench.days.fleet import EPOCH, Fleet
from bench.days.plans import DAY, INCIDENTS, MAIN_QUEUE, Incident, Job, QueuePlan, plan
from bench.days.score import mark, play
from raftq.base.worker_errors import UNKNOWN_TASK
from raftq.spark.analysis.aggregates import Stretch
from raftq.spark.analysis.analysis_report import make_report

SEEDS = (0, 9, 37, 2, 39, 22, 14, 33, 7, 44)
"""A healthy day, and one for each kind of incident in which it made jobs late."""


def steady(seconds, rate, **options):
    """Two tasks in turn, which keep half of four slots busy."""
    jobs = [Job(number / rate, "mail" if number % 2 else "charge", 2 / rate) for number in range(round(seconds * rate))]
    return QueuePlan(name=MAIN_QUEUE, jobs=jobs, workers=2, concurrency=2, **options)


def report_of(queue, *, seed=1, outages=None, **options):
    aggregates = play([queue], seed=seed, **options).aggregates
    return make_report("day", aggregates if outages is None else replace(aggregates, outages=outages))


@pytest.mark.parametrize(("incident", "seed"), list(zip([None, *INCIDENTS], SEEDS, strict=True)))
def test_a_day_gets_its_cause_and_its_culprit(monkeypatch, incident, seed):
    # These are worked examples. On other days an incident may be harmless, and the rules miss a few.
    seeds.keep_fixed(monkeypatch)
    assert mark(play(plan(seed, incident), seed=seed)) == "right"


@pytest.mark.soak
@pytest.mark.parametrize("incident", [None, "failing dependency"])
def test_thirty_days_have_no_finding_but_their_incident(incident):
    played = play(plan(1, incident, days=30), seed=1, seconds=30 * DAY)
    assert mark(played) == "right"
    assert len(make_report("month", played.aggregates).findings) == (incident is not None)


def test_a_short_outage_reads_the_same_in_an_hour_and_in_a_month():
    queue = steady(1800, 1, incident=Incident("failing dependency", 1000, 1080, task="charge"))
    hour, month = (report_of(queue, seconds=seconds).to_map() for seconds in (3600, 30 * 86_400))
    [finding] = hour["findings"]
    assert (finding["kind"], finding["causes"], finding["task"]) == ("late", ["jobs_failed"], "charge")
    assert "ConnectionError" in finding["text"]
    assert month["findings"] == [finding]
    charge, mail = hour["queues"][0]["tasks"]
    assert (charge["late"], mail["late"]) == (finding["count"], 0)
    assert mail["completion_seconds"]["max"] < 30 < charge["completion_seconds"]["p99"]


@pytest.mark.parametrize("seed", range(5))
def test_one_minute_tells_an_outage_from_errors_whose_backoff_exceeds_the_slo(seed):
    queue = steady(60, 10, error_share=0.02)
    healthy = report_of(queue, seed=seed, seconds=75, slo=2)
    assert healthy.findings == []
    assert "in no clear incident" in healthy.queues[0].note
    queue.incident = Incident("failing dependency", 30, 34)
    finding = report_of(queue, seed=seed, seconds=75, slo=2).findings[0]
    assert (finding.causes, finding.task) == (["jobs_failed"], None)
    assert 25 < finding.start - EPOCH < 31


def test_two_incidents_in_one_minute_are_told_apart():
    queue = steady(40, 10, incident=Incident("pause", 8, 13), deploys=[(28, 32)])
    findings = report_of(queue, seconds=45, slo=2).findings
    assert [each.causes for each in findings] == [["paused"], ["consumers_gone"]]


def test_a_batch_is_a_finding_only_if_it_delays_other_jobs_or_is_not_served():
    batch = [Job(1000, "digest", 2)] * 300
    alone = replace(steady(0, 1), jobs=batch)
    report = report_of(alone)
    assert report.findings == []
    assert "batches" in report.queues[0].note
    alone.incident = Incident("whole fleet lost", 900, 1300)
    assert report_of(alone).findings[0].causes == ["consumers_gone"]
    shared = steady(1800, 1)
    shared.jobs += batch
    assert [each.title for each in report_of(shared).findings] == ["arrivals of digest rose"]


def test_only_a_log_may_have_no_consumer():
    aggregates = play([replace(steady(100, 1), workers=0)], seed=1).aggregates
    assert make_report("log", aggregates).findings == []
    unserved = steady(100, 1, incident=Incident("whole fleet lost", 0, DAY))
    assert [each.title for each in report_of(unserved).findings] == ["no consumer took any message"]


def test_workers_that_exit_at_the_end_are_not_blamed_for_an_earlier_slowdown():
    slow = Incident("all twice as slow", 600, 1200, strength=3)
    report = report_of(steady(1200, 1, incident=slow, deploys=[(1170, DAY)]), seconds=1260)
    assert report.findings[0].causes == ["jobs_slowed"]


def test_an_election_in_an_idle_group_is_not_blamed():
    queue = steady(1200, 1, incident=Incident("whole fleet lost", 600, 800))
    report = report_of(queue, outages=[Stretch(EPOCH + 100, EPOCH + 790)])
    assert report.findings[0].causes == ["consumers_gone"]


def test_a_frozen_node_is_not_blamed_on_the_consumers():
    queue = steady(1200, 1, incident=Incident("cluster down", 600, 800))
    assert report_of(queue, outages=[]).findings[0].causes == ["stalled"]


def test_late_jobs_without_evidence_get_figures_and_no_cause():
    queue = QueuePlan(name="new", jobs=[Job(0, "import", 200)] * 40, workers=1, concurrency=40)
    [finding] = report_of(queue, seconds=201).findings
    assert finding.causes == []
    assert "40 messages took longer than the SLO" in finding.text


@pytest.mark.parametrize("seconds", [120, 30 * 86_400])
@pytest.mark.parametrize("task", [None, "charge"])
def test_failures_for_a_twelfth_of_a_run_are_found_though_nothing_is_late(task, seconds):
    outage = Incident("failing dependency", 30, 35, task=task)
    report = report_of(steady(60, 10, error_share=0.01, incident=outage), seconds=seconds, slo=60)
    assert report.queues[0].totals.late == 0
    [spike] = [each for each in report.findings if each.kind == "failure_spike"]
    assert (spike.causes, spike.task) == (["jobs_failed"], task)
    assert 28 < spike.start - EPOCH < spike.stop - EPOCH < 37
    assert not spike.is_ongoing


def test_a_task_that_workers_did_not_know_is_not_said_to_have_failed(monkeypatch):
    queue = steady(60, 10, incident=Incident("failing dependency", 30, 35, task="charge"))
    assert report_of(queue, seconds=120, slo=60).findings[0].title == "charge failed"
    attempt = Fleet._attempt

    def attempt_in_old_worker(fleet, job):
        seconds, error = attempt(fleet, job)
        return seconds, error and f"{UNKNOWN_TASK}'charge' is not declared in this worker"

    monkeypatch.setattr(Fleet, "_attempt", attempt_in_old_worker)
    spike = report_of(queue, seconds=120, slo=60).findings[0]
    assert spike.title == "workers did not know charge"


def test_a_spike_that_lasts_says_so():
    queue = steady(60, 10, incident=Incident("failing dependency", 55, DAY, task="charge"))
    [spike] = report_of(queue, seconds=60).findings
    assert spike.is_ongoing


@pytest.mark.parametrize("error_share", [0.05, 0.3])
def test_steady_errors_are_no_spike(error_share):
    report = report_of(steady(120, 10, error_share=error_share), seconds=120, slo=600)
    assert "failure_spike" not in [each.kind for each in report.findings]


def busy_minute(**options):
    """Jobs that keep 85% of the slots busy, so that any trouble delays them all."""
    queue = steady(60, 10, **options)
    return replace(queue, jobs=[job._replace(seconds=0.34) for job in queue.jobs])


def test_a_hot_key_is_named_though_it_delays_the_other_jobs():
    queue = busy_minute()
    queue.jobs += [Job(25 + number / 10, "sync", 0.34, b"hot") for number in range(80)]
    finding = report_of(queue, seconds=80, slo=1).findings[0]
    assert (finding.causes[0], finding.key) == ("hot_key", b"hot")
    assert "beyond the SLO" in finding.text


def test_failures_are_blamed_for_the_load_of_their_retries():
    queue = busy_minute(incident=Incident("failing dependency", 25, 30))
    [finding] = report_of(queue, seconds=80, slo=1).findings
    assert finding.causes == ["jobs_failed", "retries_rose"]
