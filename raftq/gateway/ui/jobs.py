"""Loads the data of the dashboard's Jobs page (job counts by task and state, and schedules) and of one job's page.

The counts come from scanning the queues' messages within limits, so the page also says which are incomplete.
"""

import asyncio
from typing import Final

from raftq import QueueStats
from raftq.client.internal.requests import ControlRequests
from raftq.client.internal.results import is_possibly_incomplete
from raftq.errors import RaftqError
from raftq.gateway.ui import pages
from raftq.gateway.ui.job_actions import outcome_of
from raftq.gateway.ui.job_lookup import find_requested_job
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.aborts import ABORTABLE
from raftq.jobs.calls.census import JobCensus, TaskCount
from raftq.jobs.calls.flows.advice import advise_on_flows
from raftq.jobs.calls.job_queues import lacks_worker, may_have_jobs
from raftq.jobs.calls.scan import JobScan
from raftq.jobs.calls.schedules import REMOVED, ScheduleSearch
from raftq.jobs.calls.seen import LISTED_STATES, STATES
from raftq.jobs.calls.situation import read_situation, why_still_running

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
