"""The model's rules for reports of progress: what is stored, where a run resumes, and when a stale one stops."""

import itertools
from typing import Final

from raftq.sim.tasks.model import causes
from raftq.sim.tasks.model.allowances import Allowance
from raftq.sim.tasks.model.catalog import DAY
from raftq.sim.tasks.model.history import History, Look, RecordedRun, Report
from raftq.sim.tasks.model.verdict import Verdict

_STORING_SECONDS: Final = 1.5
"""Without a fault, a report is stored within this time."""
_OVERLAP_SECONDS: Final = 4
"""Two runs that both report have each tried several writes in this time, so the stale one knows what it is."""


def check_progress(history: History, verdict: Verdict) -> None:
    for call in history.calls.values():
        runs = history.runs_of(call.token)
        for position, run in enumerate(runs):
            if run.reports:
                _check_resumption(history, verdict, run, runs[:position])
        for run, later in itertools.combinations(runs, 2):
            if run.reports and later.reports and run.job_id == later.job_id:
                _check_overlap(history, verdict, run, later)
    for look in history.looks:
        if history.calls[look.token].rows and look.outcome != "forgotten":
            _check_stored(history, verdict, look)


def _is_reported(runs: list[RecordedRun], wanted: Report | None) -> bool:
    return wanted is None or any(report == wanted for run in runs for _, report in run.reports)


def _surely_stored(history: History, run: RecordedRun, by: float) -> float:
    """Return the `done` of the run's last report that no fault can have lost by then."""
    if run.ended + causes.SETTLING_SECONDS <= by and not causes.is_disturbed(history, run):
        return run.reports[-1][1].done
    faults = causes.faults_between(history, run.began, by, run.worker)
    safe_until = min([by, *(fault.began for fault in faults)]) - _STORING_SECONDS
    return max((report.done for at, report in run.reports if at <= safe_until), default=0)


def _check_resumption(history: History, verdict: Verdict, run: RecordedRun, earlier: list[RecordedRun]) -> None:
    call = history.calls[run.token]
    verdict.require("progress is the job's own", _is_reported(history.runs_of(run.token), run.resumed), run)
    reporting = [each for each in earlier if each.reports]
    if not reporting or any(causes.may_be_lost(history, each) for each in (*earlier, run)):
        return
    last = reporting[-1]
    is_replacement = call.flow is not None and causes.is_asked_to_stop(history, call, run.began)
    if last.job_id != run.job_id and (is_replacement or causes.has_gap(history, last.ended, run.began, seconds=DAY)):
        return  # A flow has replaced a cancelled or forgotten member with a new job.
    done = run.resumed.done if run.resumed else 0
    has_resumed = done == last.reports[-1][1].done or verdict.allows(
        Allowance.CRASH_LOSES_REPORTS,
        causes.is_disturbed(history, last) and done >= _surely_stored(history, last, run.began),
    )
    verdict.require("a run resumes", has_resumed, run, f"it began at row {done}", f"after {last}")


def _check_overlap(history: History, verdict: Verdict, run: RecordedRun, later: RecordedRun) -> None:
    end = min(run.reports[-1][0], later.reports[-1][0])
    if end <= later.began:
        return
    faults = [
        fault
        for each in (run, later)
        for fault in causes.faults_between(history, run.began, end, each.worker)
        if fault.kind in {"freeze", "outage"}
    ]
    start = max([later.reports[0][0], *(fault.ended for fault in faults)])
    is_brief = verdict.allows(Allowance.ATTEMPTS_OVERLAP, faults and end - start <= _OVERLAP_SECONDS)
    verdict.require("a superseded run stops", is_brief, run, later, f"both report at {end:.3f} s")


def _check_stored(history: History, verdict: Verdict, look: Look) -> None:
    runs = history.runs_of(look.token)
    verdict.require("progress is the job's own", _is_reported(runs, look.progress), look)
    reporting = [run for run in runs if run.reports and run.began <= look.ended]
    if not reporting or reporting[-1].job_id != look.job_id:
        return
    newest = reporting[-1]
    stored = _surely_stored(history, newest, look.began)
    if stored and not causes.may_be_lost(history, newest):
        is_current = look.progress and look.progress.run >= newest.number and look.progress.done >= stored
        verdict.require("the newest run's progress is stored", is_current, look, look.progress, newest)
