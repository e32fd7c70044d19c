"""Prepares the cluster for a starting worker of `Jobs` or Django.

It creates the worker's queues and result log, and warns where they do not suit the application.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from raftq import QueueSummary
from raftq.base.backoff import Backoff
from raftq.errors import InvalidArgument, RaftqError
from raftq.jobs.core.findings import warn_of
from raftq.jobs.core.queue_rules import queue_findings, result_log_findings
from raftq.jobs.core.queues import TaskQueues, plain_queue_problem
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.settings import Settings
from raftq.jobs.core.workload import Workload
from raftq.worker.logs import log

Result = TypeVar("Result")

_RETRY_SECONDS: Final = Backoff(first=0.1, limit=2.0)


async def prepare_queues(queues: TaskQueues, work: Workload) -> dict[str, float]:
    """Create and check the queues, and return each one's default time limit by its name in the cluster.

    Raises: RaftqError.
    """
    time_limits = {}
    for name in work.used_queues:
        # A deletion can take long, and a queue that only gets scheduled runs must not hold up the others.
        queue = await provide_for_worker(queues, name, work, awaits_deletion=name in work.queue_names)
        if problem := plain_queue_problem(queue, queues.settings):
            log.warning("%s, nor scheduled runs. %s", problem, queues.settings.migration(name))
        warn_of(queue_findings(queue, queues.settings, work))
        time_limits[queue.name] = work.time_limit(queue)
    for each in work.schedules:
        each.schedule.adapt_to = partial(
            each.set_level_and_key, queues=queues, may_get_own_key=work.may_get_own_key(each.queue_name)
        )
        each.schedule.require_encryption = queues.require_encryption
    return time_limits


async def provide_for_worker(
    queues: TaskQueues, name: str, work: Workload, *, awaits_deletion: bool = True
) -> QueueSummary:
    """Create a queue if it is missing, and return it. Raises: RaftqError."""
    provide = partial(queues.summary, name, awaits_deletion=awaits_deletion)
    try:
        return await through_outage(provide)
    except InvalidArgument as error:
        may_go_on = await is_draining(queues, work)
        if not may_go_on or not await through_outage(partial(queues.create_without_plain_target, name)):
            raise
        log.error("the queue %r keeps its dead letters itself: %s", queues.settings.queue(name), error)
    return await through_outage(provide)


async def is_draining(queues: TaskQueues, work: Workload) -> bool:
    """Return whether the worker consumes a plain queue that a key fits.

    Such a worker must start although a new, encrypted queue does not suit the old ones, or their jobs would never end.
    """
    for name in filter(queues.settings.has_key_for, work.queue_names):
        options = await queues.current_options(name)
        if options is not None and not options.get("encrypted"):
            return True
    return False


async def prepare_results(results: ResultLog, settings: Settings, queue_names: Sequence[str]) -> None:
    """Create the result log. Raises: RaftqError if the worker could not store these queues' results."""
    queue = await through_outage(partial(results.provide, queue_names))
    if problem := await through_outage(partial(results.encryption_problem, queue_names)):
        log.warning("%s", problem)
    await through_outage(results.check_access)
    warn_of(result_log_findings(queue, settings))


async def through_outage(request: Callable[[], Awaitable[Result]]) -> Result:
    """Retry a request with backoff for as long as the cluster is unavailable."""
    pauses = _RETRY_SECONDS.pauses()
    while True:
        try:
            return await request()
        except RaftqError as error:
            if not error.retriable:
                raise
            log.warning("cannot reach the queues, and will try again: %s", error)
        await asyncio.sleep(next(pauses))
