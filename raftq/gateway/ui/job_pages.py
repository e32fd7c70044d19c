"""The dashboard's pages and actions for jobs.

The pages show the counts by task and state with the schedules, a list of a queue's or a task's jobs, and one job. The
counts come from scanning the queues' messages within limits, so the page also says which are incomplete.

The buttons are Retry, Cancel, Abort and "Run now". Each action returns the URL of the page to show next, with the
outcome in its parameters.
"""

import asyncio
import re
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final, TypeVar

from raftq import QueueStats
from raftq.base.task_groups import together
from raftq.base.text.quantities import counted
from raftq.client.internal.call_results import is_possibly_incomplete
from raftq.client.internal.control_requests import ControlRequests
from raftq.errors import InvalidArgument, JobNotFound, RaftqError
from raftq.gateway.ui import pages
from raftq.gateway.ui.browse import PAGE_BYTES
from raftq.gateway.ui.forms import integer, require_count
from raftq.gateway.ui.rendering import jobs_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.aborting import abort_job
from raftq.jobs.calls.aborts import ABORTABLE
from raftq.jobs.calls.census import JobCensus, SuccessList, SuccessSearch, TaskCount
from raftq.jobs.calls.finding import JobDetails
from raftq.jobs.calls.flows.advice import advise_on_flows
from raftq.jobs.calls.job_actions import ACTS_ON, Action, RetryOrCancel
from raftq.jobs.calls.job_diagnosis import read_activity, read_situation, why_still_running
from raftq.jobs.calls.job_queues import lacks_worker, may_have_jobs
from raftq.jobs.calls.job_summary import LISTED_STATES, STATES
from raftq.jobs.calls.message_names import find_job
from raftq.jobs.calls.run_now import REFUSALS, RunNow
from raftq.jobs.calls.scan import JobListing, JobScan, JobSelection, ListingCursor, ScanLeg
from raftq.jobs.calls.schedule_search import REMOVED, ScheduleSearch

_FIND_SECONDS: Final = 10.0
_Found = TypeVar("_Found")

TASKS_SHOWN: Final = 200
FINISHED_MAX: Final = 10_000
"""Successes are counted among this many of a queue's messages."""
_FINISHED_SECONDS: Final = 2.0
_FURTHER_MAX: Final = 500_000
"""The limit in place of `FINISHED_MAX` when the visitor asks to look further."""
_FURTHER_SECONDS: Final = 10.0
_SCHEDULES_SECONDS: Final = 3.0
_SCHEDULES_MAX: Final = 2_000
_QUICK_FINISHED_MAX: Final = 2_000
_QUICK_QUEUES_MAX: Final = 20
_QUICK_STEPS_MAX: Final = 500
_SLOW_REFRESH_SECONDS: Final = 20
"""The refresh interval of a page that has exceeded one of the three limits above."""
_LIVE_MESSAGES_MAX: Final = 2_000
"""A page that has read more does not refresh itself, which would keep the gateway busy."""

JOBS_PER_PAGE: Final = 50
_LIST_SECONDS: Final = 3.0
_ACTIVITY_SECONDS: Final = 10.0
_OFFSETS: Final = re.compile(r"[0-9]{1,19}(\.[0-9]{1,19})*")


def selection_of(params: Params, states: tuple[str, ...]) -> JobSelection:
    state = params.get("state")
    if state and state not in states:
        raise InvalidArgument(f"state is one of {', '.join(states)}")
    if not params.get("queue"):
        raise InvalidArgument("give the queue of the jobs")
    return JobSelection(params["queue"], params.get("task"), (state,) if state else states)


async def find_requested_job(visit: Visit, params: Params) -> JobDetails:
    return await found_in_time(find_job(visit.client, params.get("id", ""), params.get("queue") or None))


async def found_in_time(search: Awaitable[_Found]) -> _Found:
    """Await a search for a job's id under a time limit, since it may scan queues. Raises: JobNotFound."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_FIND_SECONDS):
            return await search
    raise JobNotFound(f"the id was not found within {_FIND_SECONDS:g} s; `raftq job show` searches without a limit")


async def run_one(visit: Visit, params: Params) -> str:
    details = await find_requested_job(visit, params)
    request = RunNow(visit.client)
    await request.run_named([details])
    if refusal := REFUSALS.get(request.skipped.get(details.id, "")):
        raise InvalidArgument(f"the job cannot run now: {refusal}")
    return jobs_url("job", id=details.id, **_result_params(request))


def selected(visit: Visit, params: Params) -> tuple[str, str]:
    """The queue and the task that a form names. Raises: AccessDenied, InvalidArgument."""
    selection = selection_of(params, ("retrying",))
    if selection.task is None:
        raise InvalidArgument("give the task of the jobs")
    visit.require("manage", selection.queue)
    return selection.queue, selection.task


async def run_all(visit: Visit, params: Params) -> str:
    """Run a task's retrying jobs."""
    queue, task = selected(visit, params)
    request = RunNow(visit.client)
    try:
        await request.run_retrying(queue, task)
    except RaftqError as error:
        if not request.changed:
            raise
        raise RaftqError(f"stopped after {request.changed} of the jobs: {error}") from error
    return jobs_url("", **_result_params(request))


def _result_params(request: RunNow) -> dict[str, object]:
    return {
        "made_ready": request.changed,
        "behind_key": len(request.waiting_for_key) or None,
        "paused": len(request.paused_queues) or None,
    }


def run_outcome(params: Params) -> Context | None:
    """Return what a "Run now" button has done, if one has led to this page. Only numbers come from the URL."""
    changed = integer(params, "made_ready")
    if changed is None:
        return None
    return {
        "changed": changed,
        "behind_key": integer(params, "behind_key"),
        "is_paused": bool(params.get("paused")),
    }


async def change_one(action: Action, visit: Visit, params: Params) -> str:
    details = await find_requested_job(visit, params)
    operation = RetryOrCancel(visit.client, action)
    new_ids = await operation.change([details.seen] if details.seen else [])
    _report_kept(operation)
    job_id = next(iter(new_ids.values()), details.id)
    return jobs_url("job", id=job_id, action=action, changed=operation.changed)


async def abort_one(visit: Visit, params: Params) -> str:
    """Abort a job. The next page tells what has come of it, from the job's state at that time."""
    details = await find_requested_job(visit, params)
    visit.require("send", details.queue)
    if details.seen is not None:
        await abort_job(visit.client, details.seen)
    return jobs_url("job", id=details.id, action="abort")


def _selected(action: Action, visit: Visit, params: Params) -> JobSelection:
    """The jobs of the task that a form names. Raises: AccessDenied, InvalidArgument."""
    selection = selection_of(params, ACTS_ON[action])
    if selection.task is None:
        raise InvalidArgument("give the task of the jobs")
    visit.require("manage" if action == "retry" else "send", selection.queue)
    return selection


async def count_all(action: Action, visit: Visit, params: Params) -> int:
    """The number of jobs that `change_all` would change."""
    planned = RetryOrCancel(visit.client, action, dry_run=True)
    await planned.change_all(_selected(action, visit, params))
    return planned.changed


async def change_all(action: Action, visit: Visit, params: Params) -> str:
    """Retry or cancel all selected jobs of a task. There is no time limit, which would leave some jobs out."""
    selection = _selected(action, visit, params)
    if action == "cancel":
        require_count(params, await count_all(action, visit, params))
    operation = RetryOrCancel(visit.client, action)
    try:
        await operation.change_all(selection)
    except RaftqError as error:
        if not operation.changed:
            raise
        raise RaftqError(f"stopped after {operation.changed} of the jobs: {error}") from error
    _report_kept(operation)
    missed, flows = operation.missed or None, len(operation.flows) or None
    return jobs_url(action=action, changed=operation.changed, missed=missed, flows=flows)


def _report_kept(operation: RetryOrCancel) -> None:
    """Fail with `InvalidArgument`, which the page shows, if some jobs had to stay as they are."""
    if operation.kept:
        verb = "retried" if operation.action == "retry" else "cancelled"
        done = f"{verb} {counted(operation.changed, 'job')}"
        raise InvalidArgument("; ".join([done, *operation.describe_kept()]))


def outcome_of(params: Params) -> Context:
    """Return the template's data on what the button that has led to this page has done."""
    return {
        "outcome": {
            "is_retry": params.get("action") == "retry",
            "is_abort": params.get("action") == "abort",
            "changed": integer(params, "changed"),
            "missed": integer(params, "missed"),
            "flows": integer(params, "flows"),
            "run": run_outcome(params),
        }
    }


async def overview(visit: Visit, params: Params) -> Context:
    """Return the Jobs page's data. A `Visit` is one request, with the visitor's user and client."""
    name, text = params.get("queue", ""), params.get("q", "").strip()
    all_stats = await _stats(visit, name)
    queues = {each.name: each for each in all_stats if may_have_jobs(each)}
    readable = [each for each in queues.values() if visit.user.may("receive", each.name)]
    census = JobCensus(JobScan(visit.client, accepts_stale=True), readable)
    await census.take()  # Fills its `tasks` with counts, and its `coverage` with how much was read.
    looks_further = bool(params.get("further"))
    if looks_further:
        await census.count_successes(_FURTHER_MAX, _FURTHER_SECONDS)
    else:
        await census.count_successes(FINISHED_MAX, _FINISHED_SECONDS)
    found = await _schedules(visit, readable, census)
    schedules = [
        each
        for each in found.schedules
        if text.casefold() in f"{each.record.name} {each.record.task} {each.record.queue}".casefold()
    ]
    is_dead_letter_queue = bool(name and name in queues and queues[name].dead_letter_sources)
    tasks = [
        each
        for each in census.tasks.values()
        if (is_dead_letter_queue or name in {"", each.queue}) and _mentions(each, text.casefold())
    ]
    tasks.sort(key=lambda each: (-each.failing, each.queue, each.task))
    hidden = {
        target for each in readable if (target := each.dead_letter_queue) and not visit.user.may("receive", target)
    }
    partial = {queue: _partial_states(census, queues.get(queue), hidden) for queue in {each.queue for each in tasks}}
    gaps = [each for each in census.coverage.values() if not each.is_complete]
    partial_totals = set[str]().union(*partial.values())
    if any(each.unreadable or not each.examined.total() for each in gaps):
        partial_totals.update(STATES)  # Whole tasks may be missing.
    searches = census.successes.values()
    unsearched = [each for each in searches if not each.examined and not each.is_complete]
    if unsearched or any(each.may_have_more_successes for each in tasks):
        partial_totals.add("succeeded")
    examined = sum(each.examined.total() for each in census.coverage.values())
    finished = sum(each.examined for each in searches)
    is_quick = finished <= _QUICK_FINISHED_MAX and len(searches) <= _QUICK_QUEUES_MAX
    shown_queues = {each.queue for each in tasks} | {name}
    shown_queues.update(each.record.queue for each in schedules if each.state != REMOVED)
    # `outcome_of` tells what the button that has led here has done.
    return outcome_of(params) | {
        "queue_name": name,
        "text": text,
        "states": LISTED_STATES,
        "tasks": tasks[:TASKS_SHOWN],
        "task_count": len(tasks),
        "totals": {state: sum(each.states[state] for each in tasks) for state in LISTED_STATES},
        "partial": partial,
        "partial_totals": partial_totals,
        "gaps": gaps,
        "possibly_incomplete": not name and is_possibly_incomplete(all_stats),
        "hidden": sorted(hidden | (queues.keys() - {each.name for each in readable})),
        "searches": [each for each in searches if each.seen_tasks or each.unreadable or not each.examined],
        "looks_further": looks_further,
        "schedules": schedules,
        "schedule_problems": found.problems,
        "without_worker": [each.name for each in readable if each.name in shown_queues and lacks_worker(each)],
        "is_live": examined <= _LIVE_MESSAGES_MAX and not looks_further,
        "refresh_seconds": "" if is_quick else _SLOW_REFRESH_SECONDS,
        "unconfirmed_count": len(census.unconfirmed),
        "unsearched_count": len(unsearched),
    }


async def _stats(visit: Visit, name: str) -> list[QueueStats]:
    """All queues, or one with its dead-letter queue."""
    if not name:
        return await pages.queues_in_use(visit)
    visit.require("receive", name)
    found = await visit.client.queue_stats(name)
    if found[0].dead_letter_queue_depth is not None:
        found += await visit.client.queue_stats(found[0].dead_letter_queue)
    return found


async def _schedules(visit: Visit, readable: list[QueueStats], census: JobCensus) -> ScheduleSearch:
    search = ScheduleSearch(visit.client, limit=_SCHEDULES_MAX)
    queues = {each.name: each for each in readable}
    with_jobs = {queue for queue, _ in census.tasks}
    with_jobs.update(each.queue for each in census.successes.values() if each.seen_tasks)
    try:
        async with asyncio.timeout(_SCHEDULES_SECONDS):
            await search.read_records(queues, await ControlRequests(visit.client).known_queues())
            await search.read_newest_ticks(sorted(with_jobs & queues.keys()))
    except TimeoutError, RaftqError:
        search.problems.append("not all schedules were read in time; try `raftq job schedules`")
    return search


def _mentions(count: TaskCount, text: str) -> bool:
    parts = (count.task, count.queue, *(error.example for error in count.errors.values()))
    return any(text in part.casefold() for part in parts)


def _partial_states(census: JobCensus, queue: QueueStats | None, hidden: set[str]) -> set[str]:
    """The states in which a queue may have more jobs than were counted."""
    if queue is None:
        return set()
    own = census.coverage.get(queue.name)
    states = {state for state in STATES if own and own.lacks(state)}
    target = census.coverage.get(queue.dead_letter_queue or "")
    if queue.dead_letter_queue in hidden or (target and target.lacks("ready")):
        states.add("dead")
    return states


async def job(visit: Visit, params: Params) -> Context:
    details = await find_requested_job(visit, params)
    # Extras, such as its progress and the steps of a workflow.
    situation = await read_situation(visit.client, details)
    steps = len(situation.flow.steps) if situation.flow else 0
    is_abortable = details.seen is not None and details.seen.state in ABORTABLE
    advice = []
    if params.get("action") == "retry" and details.call and details.call.flow:
        advice = await advise_on_flows(visit.client, {details.call.flow["id"]: details.queue})
    return outcome_of(params) | {
        "flow_advice": advice,
        "story": details,
        "situation": situation,
        "is_unfinished": is_abortable,
        # Any other name would repeat a search of the queues.
        "is_live": details.state in ABORTABLE and params.get("id") == details.id,
        "refresh_seconds": _SLOW_REFRESH_SECONDS if steps > _QUICK_STEPS_MAX else "",
        "why_still_running": why_still_running(details),
    }


async def listing(visit: Visit, params: Params) -> Context:
    """Return the template's data. A `Visit` is one request, with the visitor's user and client."""
    state = params.get("state") or None
    selection = selection_of(params, LISTED_STATES if state else STATES)
    visit.require("receive", selection.queue)
    [stats] = await visit.client.queue_stats(selection.queue)
    scan = JobScan(visit.client, accepts_stale=True)
    if state == "succeeded":
        found = await _successes(scan, selection, params)
    else:
        # A leg is one pass over one partition.
        legs = await scan.legs(selection.queue, selection.states, stats=stats)
        found = await _unfinished_jobs(scan, legs, selection, params)
    # `outcome_of` tells what the button that has led here has done.
    return outcome_of(params) | {
        **found,
        "queue_name": selection.queue,
        "task": selection.task,
        "state": state,
        "states": LISTED_STATES,
        "hidden": scan.denied,  # The dead-letter queues that the visitor may not read.
        "without_worker": [stats.name] if lacks_worker(stats) else [],
    }


async def _unfinished_jobs(scan: JobScan, legs: list[ScanLeg], selection: JobSelection, params: Params) -> Context:
    """Return a page of the jobs that wait, run or are dead. The scan resumes at `offset` in `ScanLeg` `leg`."""
    start = ListingCursor(integer(params, "leg") or 0, integer(params, "offset") or 0)
    found = JobListing(start, max_bytes=PAGE_BYTES)
    with suppress(TimeoutError):
        async with asyncio.timeout(_LIST_SECONDS):
            await scan.fill(found, legs, selection, JOBS_PER_PAGE)
    running = [job for job in found.jobs if job.state == "running"]
    activity, holders = {}, {}
    with suppress(TimeoutError):  # The journal of a flow with many steps takes a while to read.
        async with asyncio.timeout(_ACTIVITY_SECONDS):
            own = legs[-1].messages  # The legs through a dead-letter queue come first.
            details = await together(own.detail_at(job.place.partition, job.place.offset) for job in running)
            holders = {job.id: each.holder for job, each in zip(running, details, strict=True)}
            # Their progress and pending aborts.
            situations = await read_activity(scan.client, selection.queue, running)
            activity = {job.id: each for job, each in zip(running, situations, strict=True)}
    return {
        "found": found.jobs,
        "activity": activity,
        "holders": holders,
        "search": found,
        "next_page": found.next and found.next._asdict(),
        "is_first": not any(start),
        "is_full": found.is_full(JOBS_PER_PAGE),
    }


async def _successes(scan: JobScan, selection: JobSelection, params: Params) -> Context:
    """Return a page of succeeded jobs. The parameter `below` has the offset to resume at in each partition."""
    below = params.get("below", "")
    if below and not _OFFSETS.fullmatch(below):
        raise InvalidArgument("below is a list of offsets, such as 17.40")
    ends = dict(enumerate(map(int, below.split(".")))) if below else {}
    search = SuccessSearch(scan, selection.queue, selection.task, ends)
    found = SuccessList(search, JOBS_PER_PAGE, keep=lambda job: job, max_bytes=PAGE_BYTES)
    with suppress(TimeoutError):
        async with asyncio.timeout(_LIST_SECONDS):
            await found.fill()
    next_page = None
    if (next_ends := found.next_ends) is not None:
        next_page = {"below": ".".join(str(offset) for _, offset in sorted(next_ends.items()))}
    return {
        "found": found.jobs,
        "search": found.search,
        "activity": {},
        "holders": {},
        "since": found.since,
        "next_page": next_page,
        "is_first": not below,
        "is_full": found.is_full,
    }
