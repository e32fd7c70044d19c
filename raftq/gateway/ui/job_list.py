"""Loads the data of the dashboard's page that lists a queue's or a task's jobs, in one state or all."""

import asyncio
import re
from contextlib import suppress
from typing import Final

from raftq.base.task_groups import together
from raftq.errors import InvalidArgument
from raftq.gateway.ui.browse import PAGE_BYTES
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.job_actions import outcome_of
from raftq.gateway.ui.job_lookup import selection_of
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.job_queues import lacks_worker
from raftq.jobs.calls.scan import JobListing, JobScan, JobSelection, ListingCursor, ScanLeg
from raftq.jobs.calls.seen import LISTED_STATES, STATES
from raftq.jobs.calls.situation import read_activity
from raftq.jobs.calls.successes import SuccessList, SuccessSearch

JOBS_PER_PAGE: Final = 50
_LIST_SECONDS: Final = 3.0
_ACTIVITY_SECONDS: Final = 10.0
_OFFSETS: Final = re.compile(r"[0-9]{1,19}(\.[0-9]{1,19})*")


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
