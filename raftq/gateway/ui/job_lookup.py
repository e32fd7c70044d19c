"""Finds the job or the jobs that the parameters of a dashboard URL name, for the Jobs pages and their buttons."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final, TypeVar

from raftq.errors import InvalidArgument, JobNotFound
from raftq.gateway.ui.visit import Params, Visit
from raftq.jobs.calls.finding import JobDetails
from raftq.jobs.calls.resolving import find_job
from raftq.jobs.calls.scan import JobSelection

_FIND_SECONDS: Final = 10.0
_Found = TypeVar("_Found")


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
