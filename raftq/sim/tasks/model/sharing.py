"""The model's rules for calls that have a key, a dedup id or a `unique` value in common."""

import itertools
from collections import defaultdict
from typing import Final

from raftq.sim.tasks.model import causes
from raftq.sim.tasks.model.allowances import Allowance
from raftq.sim.tasks.model.catalog import DAY, DELAY
from raftq.sim.tasks.model.history import Call, History, RecordedRun
from raftq.sim.tasks.model.verdict import Verdict

_EXPIRING_SECONDS: Final = 2
"""A queue notices an expiry within this time."""


def check_sharing(history: History, verdict: Verdict) -> None:
    groups: dict[tuple[str, object], list[Call]] = defaultdict(list)
    for call in history.calls.values():
        if not call.is_rolled_back:
            groups[call.task, call.group].append(call)
        if call.declared.has_key:
            for first, second in itertools.pairwise(history.runs_of(call.token)):
                _require_turns(history, verdict, first, second, may_swap=False)
        _check_own_job(history, verdict, call)
    for calls in groups.values():
        declared = calls[0].declared
        for earlier, later in itertools.combinations(calls, 2):
            if declared.has_key:
                _check_key(history, verdict, earlier, later)
            if declared.has_dedup_id:
                _check_dedup_id(history, verdict, earlier, later, calls)
        if declared.is_unique:
            for call in calls:
                _check_unique_runs(history, verdict, call)
                _check_absorption(history, verdict, call, calls)


def _check_own_job(history: History, verdict: Verdict, call: Call) -> None:
    may_share = call.declared.has_dedup_id or call.declared.is_unique
    strangers = [
        other
        for other in history.sharing_job(call)
        if other is not call and not (may_share and (other.task, other.group) == (call.task, call.group))
    ]
    verdict.require("a call gets its own job", not strangers, call, *strangers)


def _check_key(history: History, verdict: Verdict, earlier: Call, later: Call) -> None:
    is_ordered = earlier.flow is None and earlier.ended < later.began
    for first, second in itertools.product(history.runs_of(earlier.token), history.runs_of(later.token)):
        is_retried = causes.is_retried(history, earlier, earlier.began, first.began)
        _require_turns(history, verdict, first, second, may_swap=not is_ordered or is_retried)


def _require_turns(
    history: History, verdict: Verdict, first: RecordedRun, second: RecordedRun, *, may_swap: bool
) -> None:
    is_swapped = second.ended <= first.began
    is_in_turn = first.ended <= second.began or (may_swap and is_swapped)
    # A worker knows its own running tasks, so no fault excuses two of them with one key.
    may_be_unaware = is_swapped or first.worker != second.worker
    is_lost = causes.may_be_lost(history, first) or causes.may_be_lost(history, second)
    is_in_turn = is_in_turn or verdict.allows(Allowance.LOST_ATTEMPT_RUNS_ON, is_lost and may_be_unaware)
    verdict.require("a key's jobs run in turn", is_in_turn, first, second)


def _check_dedup_id(history: History, verdict: Verdict, earlier: Call, later: Call, calls: list[Call]) -> None:
    is_same_job = earlier.job_id == later.job_id
    commands = causes.commands_for(history, earlier)
    if any(each.is_stop and each.is_confirmed and each.ended < later.began for each in commands):
        verdict.require("a cancelled job swallows no call", not is_same_job, earlier, later)
    if _has_expired(history, earlier, later.began):
        verdict.require("an expired job swallows no call", not is_same_job, earlier, later)
    if _may_be_unhandled(history, earlier, later.ended) or _may_be_unhandled(history, later, earlier.ended):
        return
    opened = min(each.began for each in history.sharing_job(earlier))
    if later.ended - opened < DAY:
        have_both_run = history.runs_of(earlier.token) and history.runs_of(later.token)
        has_old_window = any(
            _may_be_unhandled(history, each, earlier.ended) and opened - DAY < each.ended
            for each in calls
            if later.ended - each.began >= DAY
        )
        has_one_job = is_same_job and not have_both_run
        has_one_job = has_one_job or verdict.allows(Allowance.REPLACEMENT_KEEPS_OLD_WINDOW, has_old_window)
        verdict.require("a dedup id has one job", has_one_job, earlier, later)
    elif later.began - opened > 2 * DAY:
        verdict.require("a dedup id lapses", not is_same_job, earlier, later)


def _may_be_unhandled(history: History, call: Call, by: float) -> bool:
    return causes.is_asked_to_stop(history, call, by) or causes.may_have_expired(history, call, by)


def _has_expired(history: History, call: Call, by: float) -> bool:
    """Return whether the call's job has surely expired: it has never run, and no worker can have held it since."""
    expires = call.declared.expires
    if expires is None or by < call.ended + DELAY + expires + _EXPIRING_SECONDS:
        return False
    has_begun = any(run.began <= by for run in causes.runs_for(history, call))
    is_touched = any(command.began <= by for command in causes.commands_for(history, call))
    return not (has_begun or is_touched or causes.has_worker(history, call, call.began, by))


def _check_unique_runs(history: History, verdict: Verdict, call: Call) -> None:
    """Every call is followed by a run, which has therefore read all that came before the call."""
    if not any(look.is_last and look.token == call.token for look in history.looks):
        return
    is_followed = any(run.began >= call.began for run in causes.runs_for(history, call))
    is_followed = is_followed or verdict.allows(
        Allowance.CANCEL_TAKES_ABSORBED_CALLS,
        any(
            command.is_stop and (command.ended >= call.began or not command.is_confirmed)
            for command in causes.commands_for(history, call)
        ),
    )
    verdict.require("a unique call is followed by a run", is_followed, call)


def _check_absorption(history: History, verdict: Verdict, call: Call, group: list[Call]) -> None:
    """A call makes no job while an equal one waits for certain."""
    if history.sharing_job(call) != [call]:
        return
    for waiting in group:
        is_equal = waiting.delay == call.delay and waiting.ended < call.began
        has_begun = any(run.began <= call.ended for run in causes.runs_for(history, waiting))
        is_touched = any(each.began <= call.ended for each in causes.commands_for(history, waiting))
        is_due = causes.first_due(history, waiting) <= call.ended
        if not is_equal or has_begun or is_touched or (call.delay and is_due):
            continue
        is_mixed = any(
            other.version != call.version and waiting.began <= other.ended and other.began <= call.ended
            for other in group
        )
        is_excused = (
            verdict.allows(Allowance.EXTRA_JOB_IF_OLD, call.ended - waiting.began >= DAY)
            or verdict.allows(Allowance.EXTRA_JOB_IF_CLASS_CHANGED, is_mixed)
            or verdict.allows(
                Allowance.EXTRA_JOB_IF_PREFETCHED,
                is_due and causes.has_worker(history, call, waiting.began, call.ended),
            )
        )
        verdict.require("a waiting job absorbs a call", is_excused, waiting, call)
