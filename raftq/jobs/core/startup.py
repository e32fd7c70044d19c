"""Prepares the cluster for a starting worker of `Jobs` or Django.

It creates the worker's queues and result log, raises their limits to what the code states, and warns where they
still do not suit the application. A queue that does not suit is consumed all the same, or its jobs would never end.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar, cast

from raftq import QueueClient, QueueSummary
from raftq.base.backoff import Backoff
from raftq.client.internal.requests import BaseClient, ControlRequests
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.jobs.core.findings import warn_of
from raftq.jobs.core.log_access import is_granted
from raftq.jobs.core.queue_rules import queue_findings, result_log_findings
from raftq.jobs.core.queues import TaskQueues, plain_queue_problem
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.wanted import queue_raises, result_log_raises
from raftq.jobs.core.workload import Workload
from raftq.worker.logs import log

Result = TypeVar("Result")
_Raises = Callable[[Mapping[str, Any]], dict[str, Any]]
"""Takes a queue's configuration, and returns the options to raise."""

_RETRY_SECONDS: Final = Backoff(first=0.1, limit=2.0)


async def prepare_queues(queues: TaskQueues, work: Workload) -> None:
    """Create, raise and check the queues. Raises: RaftqError."""
    for name in work.used_queues:
        # A deletion can take long, and a queue that only gets scheduled runs must not hold up the others.
        queue = await provide_for_worker(queues, name, work, awaits_deletion=name in work.queue_names)
        raises = partial(queue_raises, given=queues.settings.given_for(name), use=work.use_of(name))
        queue = await _raised(queues.client, queue, raises)
        queues.remember(name, queue)
        if problem := plain_queue_problem(queue, queues.settings):
            log.warning("%s, nor scheduled runs. %s", problem, queues.settings.migration(name))
        warn_of(queue_findings(queue, queues.settings, work))
    for each in work.schedules:
        each.schedule.adapt_to = partial(each.set_level_and_key, may_get_own_key=work.may_get_own_key)
        each.schedule.require_encryption = partial(each.require_fit, queues=queues)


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


async def prepare_results(queues: TaskQueues, results: ResultLog, queue_names: Sequence[str]) -> None:
    """Create the result log for these queues, and raise its retention. Flows use it too, so there may be none.

    Raises: RaftqError if the worker could not store these queues' results.
    """
    settings = queues.settings
    if queue_names:
        queue = await through_outage(partial(results.provide, queue_names))
        if problem := await through_outage(partial(results.encryption_problem, queue_names)):
            log.warning("%s", problem)
        await through_outage(results.check_access)
    elif settings.results_options and (found := await through_outage(partial(_visible, queues.client, results.name))):
        queue = found
    else:
        return
    queue = await _raised(queues.client, queue, partial(result_log_raises, settings=settings))
    warn_of(result_log_findings(queue, settings))


async def _visible(client: QueueClient[Any], name: str) -> QueueSummary | None:
    assert isinstance(client, BaseClient), "a federation has no log of results"
    with suppress(QueueNotFound):
        if await is_granted(client, None, name):
            return await client.get_queue(name)
    return None


async def _raised(client: QueueClient[Any], queue: QueueSummary, raises: _Raises) -> QueueSummary:
    """Raise a queue's options as far as the user may, and return it. The caller's findings show what is left."""

    async def raise_in(cluster: BaseClient[Any]) -> None:
        changes = raises((await cluster.get_queue(queue.name)).config)
        if changes and await is_granted(cluster, "manage", queue.name):
            await ControlRequests(cluster).raise_options(queue.name, changes)
            log.info("raised the options of %r to %r", queue.name, changes)

    async def raise_all() -> QueueSummary:
        if isinstance(client, BaseClient):
            await raise_in(client)
        else:
            # Senders load this module too, and most have no federation.
            from raftq.federation.internal.requests import on_available_parts  # noqa: PLC0415

            await on_available_parts(cast("Any", client), queue.name, raise_in)
        return await client.get_queue(queue.name)

    if not raises(queue.config):
        return queue
    try:
        return await through_outage(raise_all)
    except RaftqError as error:
        log.warning("cannot raise the options of %r: %s", queue.name, error)
        return queue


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
