"""The Jobs page, the list of a task's jobs, and the page of one job."""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.calls.census import Census, TaskCount
from raftq.calls.scan import Cursor, JobScan, Listing
from raftq.calls.seen import RESULTS_LOG, STATES
from raftq.client.administration.stats import QueueStats
from raftq.client.browse import PAGE_BYTES
from raftq.gateway.ui import pages
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.job_actions import outcome_of
from raftq.gateway.ui.job_lookup import find_story, selection_of
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.security.permissions import SYSTEM_QUEUES

TASKS_SHOWN: Final = 200
JOBS_PER_PAGE: Final = 50
_LIST_SECONDS: Final = 3.0
_LIVE_MESSAGES_MAX: Final = 2_000
"""A page that has read more does not refresh itself, which would keep the gateway busy."""


async def overview(visit: Visit, params: Params) -> Context:
    name, text = params.get("queue", ""), params.get("q", "").strip()
    queues = await _queues(visit, name)
    readable = [each for each in queues.values() if visit.user.may("receive", each.name)]
    census = Census(JobScan(visit.client), readable)
    await census.take()
    is_dead_letter_queue = bool(name and name in queues and queues[name].dead_letter_sources)
    tasks = [
        each
        for each in census.tasks.values()
        if (is_dead_letter_queue or name in {"", each.queue}) and _mentions(each, text.casefold())
    ]
    tasks.sort(key=lambda each: (-each.failing, each.queue, each.task))
    hidden = {
        target
        for each in readable
        if (target := each.dead_letter_queue) and not visit.user.may("receive", target)
    }
    partial = {
        queue: _partial_states(census, queues.get(queue), hidden)
        for queue in {each.queue for each in tasks}
    }
    gaps = [each for each in census.coverage.values() if not each.is_complete]
    partial_totals = set[str]().union(*partial.values())
    if any(each.unreadable or not each.examined.total() for each in gaps):
        partial_totals.update(STATES)  # Whole tasks may be missing.
    examined = sum(each.examined.total() for each in census.coverage.values())
    return outcome_of(params) | {
        "queue_name": name,
        "text": text,
        "states": STATES,
        "tasks": tasks[:TASKS_SHOWN],
        "task_count": len(tasks),
        "totals": {state: sum(each.states[state] for each in tasks) for state in STATES},
        "partial": partial,
        "partial_totals": partial_totals,
        "gaps": gaps,
        "hidden": sorted(hidden | (queues.keys() - {each.name for each in readable})),
        "is_live": examined <= _LIVE_MESSAGES_MAX,
    }


async def _queues(visit: Visit, name: str) -> dict[str, QueueStats]:
    """The queues that can hold jobs: all, or one with its dead-letter queue."""
    if name:
        visit.require("receive", name)
        found = await visit.client.queue_stats(name)
        if found[0].dead_letter_queue_depth is not None:
            found += await visit.client.queue_stats(found[0].dead_letter_queue)
    else:
        found = await pages.queues_in_use(visit)
    return {
        each.name: each
        for each in found
        if not each.name.endswith(RESULTS_LOG) and each.name not in SYSTEM_QUEUES
    }


def _mentions(count: TaskCount, text: str) -> bool:
    parts = (count.task, count.queue, *(error.example for error in count.errors.values()))
    return any(text in part.casefold() for part in parts)


def _partial_states(census: Census, queue: QueueStats | None, hidden: set[str]) -> set[str]:
    """The states in which a queue may have more jobs than were counted."""
    if queue is None:
        return set()
    own = census.coverage.get(queue.name)
    states = {state for state in STATES if own and own.lacks(state)}
    target = census.coverage.get(queue.dead_letter_queue or "")
    if queue.dead_letter_queue in hidden or (target and target.lacks("ready")):
        states.add("dead")
    return states


async def listing(visit: Visit, params: Params) -> Context:
    selection = selection_of(params, STATES)
    visit.require("receive", selection.queue)
    scan = JobScan(visit.client)
    legs = await scan.legs(selection.queue, selection.states)
    start = Cursor(integer(params, "leg") or 0, integer(params, "offset") or 0)
    found = Listing(start, max_bytes=PAGE_BYTES)
    with suppress(TimeoutError):
        async with asyncio.timeout(_LIST_SECONDS):
            await scan.fill(found, legs, selection, JOBS_PER_PAGE)
    return outcome_of(params) | {
        "queue_name": selection.queue,
        "task": selection.task,
        "state": params.get("state") or None,
        "states": STATES,
        "listing": found,
        "is_first": not any(start),
        "is_full": found.is_full(JOBS_PER_PAGE),
        "hidden": scan.denied,
    }


async def job(visit: Visit, params: Params) -> Context:
    return outcome_of(params) | {"story": await find_story(visit, params)}
