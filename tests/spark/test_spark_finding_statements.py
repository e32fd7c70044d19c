"""What findings may claim where troubles overlap, recur or span Raft groups. None of this starts Spark."""

from dataclasses import replace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_queue_model import SLO, aggregate_rows, attempt, during, rows_of, run_fleet

from raftq.base.worker_errors import WORKER_DIED
from raftq.spark.analysis.aggregates import Stretch
from raftq.spark.analysis.analysis_report import make_report
from raftq.spark.analysis.causes import episode_evidence
from raftq.spark.analysis.causes.episode_evidence import Cause
from raftq.spark.analysis.problems import DEAD_LETTERS, SLO_MISSED, Problem, incidents_of

SECONDS = 1200


def findings_of(rows, **changes):
    return make_report("log", replace(aggregate_rows(rows, seconds=SECONDS), **changes)).findings


def successes(times, task="mail"):
    return [attempt(time, time, time + 0.5, task=task, session=1) for time in times]


def failures(times, task, error="KeyError: 'name'"):
    return [attempt(time, time, time + 0.5, "nacked", task=task, error=error, session=1) for time in times]


def timeouts(times, **columns):
    ending = {"is_timed_out": True, "is_failed": True}
    return [attempt(time, time, time + 2, "expired", **ending, **columns) for time in times]


def test_many_rare_tasks_that_always_fail_are_one_finding():
    rows = successes(range(SECONDS - 1))
    for number in range(7):
        rows += failures(range(number * 40, SECONDS - 1, 300), f"report-{number}")
    [finding] = findings_of(rows)
    assert (finding.kind, finding.count) == ("failing_task", 28)
    assert finding.title == "7 tasks do not succeed"


def test_a_short_outage_does_not_hide_a_task_that_always_fails():
    rows = failures(range(50, SECONDS, 200), "report")
    for task in ("mail", "charge"):
        rows += successes([*range(600), *range(630, SECONDS - 1)], task)
        rows += failures(range(600, 630), task, "ConnectionError: no database")
    found = {(finding.kind, finding.task) for finding in findings_of(rows)}
    assert found == {("failure_spike", None), ("failing_task", "report")}


def test_standing_timeouts_do_not_hide_a_spike_of_errors_without_task_names():
    rows = successes([*range(600), *range(660, SECONDS - 1)], None)
    rows += failures(range(600, 660), None) + timeouts(range(0, SECONDS - 5, 6))
    assert sorted(finding.causes[0] for finding in findings_of(rows)) == ["jobs_failed", "timed_out"]


@pytest.mark.parametrize(("unknown", "title"), [(1, "always failed"), (6, "did not know")])
def test_a_task_is_called_unknown_only_if_most_of_its_errors_say_so(unknown, title):
    times = range(50, SECONDS, 200)
    rows = successes(range(SECONDS - 1))
    rows += failures(times[:unknown], "report", "UnknownTask: report")
    rows += failures(times[unknown:], "report", "ValueError: no such month")
    [finding] = findings_of(rows)
    assert title in finding.title


def test_letters_that_expired_are_not_blamed_on_timeouts():
    rows = successes(range(SECONDS - 1)) + timeouts(range(0, SECONDS - 5, 6))
    rows.append({"due_at": 5, "left_at": 6, "outcome": "dead", "reason": "expired"})
    [dead] = [finding for finding in findings_of(rows) if finding.kind == DEAD_LETTERS]
    assert (dead.title, dead.causes) == ("1 dead letter", ())


def test_a_few_timeouts_do_not_explain_a_slowdown_of_consumers_that_prefetch():
    rows = rows_of(run_fleet(seconds=SECONDS, seed=1, prefetch=5, job=during(600, 720, 6, 1)))
    rows += timeouts(range(610, 700, 15))
    assert findings_of(rows)[0].causes == ["jobs_slowed"]


def test_a_finding_without_a_close_up_does_not_deny_a_limit_on_deliveries():
    [finding] = findings_of(failures(range(50, SECONDS, 200), "report"))
    assert "No limit of the queue ended a delivery or a message." in finding.text


@pytest.mark.parametrize(("deaths", "claim"), [(2, None), (4, "vanished at least 4 times")])
def test_a_worker_dies_once_although_it_has_a_session_in_each_group(deaths, claim):
    rows = successes([*range(600), *range(660, SECONDS - 1)])
    for death in range(deaths):
        time = 600 + 15 * death
        for group in range(4):
            lost = {"is_lost": True, "is_failed": True, "session": 10 * (death + 1) + group}
            rows += [attempt(time, time, time + 1 + group / 10, "requeued", **lost)] * 3
    text = " ".join(each.text for each in findings_of(rows, groups={"jobs": frozenset(range(4))}))
    assert "lost with their worker" in text
    assert claim in text if claim else "vanished" not in text


def crashes(outcome, **ending):
    """Three attempts at one message, among healthy ones."""
    ending |= {"task": "convert", "offset": 9_999, "is_failed": True, "session": 1}
    rows = [attempt(time, time, time + 1, outcome, **ending) for time in (600, 602, 604)]
    return successes(range(SECONDS - 1)) + rows


def test_a_job_that_kills_its_handler_process_has_crashed():
    [finding] = findings_of(crashes("nacked", error="the handler's process was killed by SIGKILL"))
    assert (finding.causes, finding.task) == (["job_crashed"], "convert")
    assert (finding.facts.endings.lost, finding.facts.endings.raised) == (3, 0)


def test_a_crashing_job_that_a_worker_gives_up_is_one_finding():
    rows = crashes("requeued", is_lost=True)
    rejection = attempt(606, 606, 606.1, "dead", is_failed=True, error=WORKER_DIED)
    [finding] = findings_of([*rows, rejection | {"task": "convert", "offset": 9_999}])
    assert finding.title == "1 dead letter: a job of convert crashed its workers"
    assert "lost with its worker 3 times, and became a dead letter" in finding.text


def problem(name, kind, start, stop, cause=None):
    """One with a cause is about a period, and one without about the whole span."""
    fields = {"kind": kind, "name": name, "subscription": "default", "count": 5, "harm": 5}
    whole = Problem(title=kind, explanation="", extent=Stretch(start, stop), **fields)
    if cause is None:
        return whole
    main_cause = Cause(cause, cause, "")
    return replace(whole, main_cause=main_cause, causes=[cause], start=start, stop=stop)


@pytest.mark.parametrize(("time", "is_related"), [(50, True), (5_000, False)])
def test_the_calm_between_the_periods_of_an_incident_is_no_part_of_it(time, is_related):
    problems = [
        problem("sms", SLO_MISSED, 0, 100, episode_evidence.LIMIT_REACHED),
        problem("sms", SLO_MISSED, 9_000, 9_100, episode_evidence.LIMIT_REACHED),
        problem("sms", DEAD_LETTERS, time, time + 1),
        problem("other", SLO_MISSED, time, time + 20),
    ]
    findings = incidents_of(problems, SLO)
    [dead] = [finding for finding in findings if finding.kind == DEAD_LETTERS]
    assert ("It happened in the incident" in dead.text) == is_related
    assert len(findings[0].parts) == (3 if is_related else 2)


@pytest.mark.parametrize("queue", ["shop.raftq-flows", "shop.default"])
def test_only_flows_may_stay_in_flight_through_crashes(queue):
    own = {"queue_name": queue, "task": "raftq.flow"}
    rows = [attempt(time, time, time + 0.5, session=1, **own) for time in range(0, 500, 5)]
    rows += [attempt(time, time, time + 400, session=1, **own) for time in range(500, 600)]
    rows += timeouts(range(0, SECONDS - 5, 5), **own)
    assert bool(findings_of(rows)) == (queue == "shop.default")


def test_flows_that_die_or_wait_for_a_worker_are_findings():
    own = {"queue_name": "raftq-flows", "task": "raftq.flow"}
    rows = [{"due_at": 10, "outcome": "waiting", **own}, attempt(20, 20, 900, "dead", **own)]
    assert {each.kind for each in findings_of(rows)} == {SLO_MISSED, DEAD_LETTERS}
