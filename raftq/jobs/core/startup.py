"""Prepares the cluster for a starting worker of `Jobs` or Django.

It creates the worker's queues and result log, raises their limits to what the code states, and warns where they
still do not suit the application. A queue that does not suit is consumed all the same, or its jobs would never end.

The pre-deploy check (`--check`) reports the same findings.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar, cast

from raftq import QueueClient, QueueDescription, QueueSummary
from raftq.base.backoff import Backoff
from raftq.base.text.shell_commands import quoted
from raftq.client.internal.control_requests import BaseClient, ControlRequests
from raftq.client.internal.setting_checks import differences, read_queue_options
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.jobs.core.advice import how_to_change
from raftq.jobs.core.app_settings import FEDERATED_QUEUE_OPTIONS, Settings
from raftq.jobs.core.findings import Finding, warn_of
from raftq.jobs.core.log_access import is_granted
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.task_queues import TaskQueues, ignored_key, is_ordered_by_key, plain_queue_problem, uses_keys
from raftq.jobs.core.time_limits import unstoppable_on
from raftq.jobs.core.workload import QueueUse, Workload, queue_raises, result_log_raises
from raftq.worker.worker_log import log

Result = TypeVar("Result")
_Raises = Callable[[Mapping[str, Any]], dict[str, Any]]
"""Takes a queue's configuration, and returns the options to raise."""

_RETRY_SECONDS: Final = Backoff(first=0.1, limit=2.0)


def queue_findings(queue: QueueSummary, settings: Settings, work: Workload) -> Iterator[Finding]:
    name = settings.queue_name(queue.name)  # Without the application's prefix.
    given = settings.given_for(name)
    use = work.use_of(name)
    stated = queue_raises(queue.config, given, use) | given
    yield from _differences(queue, stated, f"the queue {queue.name!r}")
    yield from _capped_tasks(queue, given, use.tasks)
    yield from _ignored_options(queue, name, given, use)
    if work.may_get_own_key(queue):  # A call without a key gets a unique one there.
        yield from _keyless_tenants(queue, use.tasks)
    if name in work.queue_names:
        if problem := unstoppable_on(name, work, settings):
            yield Finding("problem", "time_limit", queue.name, problem)
        yield from _time_limits(queue, work.tasks_on(name), work)


def result_log_findings(results: QueueSummary, settings: Settings) -> Iterator[Finding]:
    subject = f"the log of results, {results.name!r},"
    yield from _differences(results, settings.results_options, subject)
    if "forget_keys" not in settings.results_options and not results.config.get("forget_keys"):
        text = f"{subject} keeps the keys of expired results, and so can fill up"
        yield Finding("note", "options", results.name, text, how_to_change(results, {"forget_keys": True}))


def abandoned_queue(queue: QueueDescription, settings: Settings) -> Finding:
    text = f"no task names the queue {queue.name!r}, which still holds jobs ({queue.depth})"
    remedy = (
        "Unless it is another service's, run a worker that has their tasks with "
        f"`--queue {quoted(settings.queue_name(queue.name))}` until it is empty"
    )
    return Finding("note", "queue_without_worker", queue.name, text, remedy)


def _differences(queue: QueueSummary, given: dict[str, Any], subject: str) -> Iterator[Finding]:
    local = {name: value for name, value in given.items() if name not in FEDERATED_QUEUE_OPTIONS}
    options: dict[str, Any] = read_queue_options(local)
    if "labels" in options:
        # Labels that others have added are no difference.
        options["labels"] = {**queue.options.get("labels", {}), **(options["labels"] or {})}
    changes = {name: value for name, value in options.items() if any(differences(queue, {name: value}))}
    found = list(differences(queue, changes))
    for option in FEDERATED_QUEUE_OPTIONS:
        wanted = given.get(option)
        if wanted and sorted(present := getattr(queue, option, wanted)) != sorted(wanted):
            found.append(f"{option} is {present!r}, not {wanted!r}")
            changes[option] = wanted
    if found:
        text = f"{subject} differs from the code: {'; '.join(found)}"
        yield Finding("problem", "options", queue.name, text, how_to_change(queue, changes))


def _capped_tasks(queue: QueueSummary, given: dict[str, Any], tasks: Sequence[DeclaredTask]) -> Iterator[Finding]:
    """Report the tasks that need more than the settings allow their queue."""
    limit = given.get("delivery_limit")
    remedy = "Raise the queue's option in the settings, or remove it"
    for task in tasks:
        if limit and limit < (wanted := task.options.delivery_limit or 0):
            text = f"the settings limit {queue.name!r} to {limit} attempts, so {task.name} cannot have its {wanted}"
            yield Finding("problem", "options", queue.name, text, remedy)
        if task.needs_dedup_window and "dedup_window" in given and not queue.config.get("dedup_window_us"):
            text = f"the queue {queue.name!r} has no dedup_window, so it refuses {task.name}, which needs one"
            yield Finding("problem", "unfit_queue", queue.name, text, remedy)


def _ignored_options(queue: QueueSummary, name: str, given: dict[str, Any], use: QueueUse) -> Iterator[Finding]:
    if not uses_keys(queue.config):
        for task_name in use.keyed:
            yield Finding("problem", "key_without_order", queue.name, str(ignored_key(task_name, name)))
    ranked = sorted(task.name for task in use.tasks if task.priority)
    if ranked and queue.config.get("priorities", 1) == 1 and "priorities" not in given:
        text = f"the queue {queue.name!r} has no priorities, so that of {', '.join(ranked)} has no effect"
        yield Finding("problem", "options", queue.name, text, 'Use a new queue, or give this one "priorities": 1')


def _keyless_tenants(queue: QueueSummary, tasks: Sequence[DeclaredTask]) -> Iterator[Finding]:
    keyless = sorted(task.name for task in tasks if not task.options.key)
    if keyless and queue.config.get("fair") and is_ordered_by_key(queue):
        text = (
            f"the queue {queue.name!r} is fair and ordered by key, so each job without a key counts "
            "as a tenant, and many of them crowd out the real ones"
        )
        remedy = f"Give a key or another queue to {', '.join(keyless)}"
        yield Finding("note", "keys", queue.name, text, remedy)


def _time_limits(queue: QueueSummary, tasks: Sequence[DeclaredTask], work: Workload) -> Iterator[Finding]:
    unenforced = []
    for task in tasks:
        hard_limit = task.options.max_handling_time or work.time_limit(queue)
        soft_limit = task.options.soft_time_limit
        if hard_limit and not task.options.max_handling_time and not work.can_stop(task):
            unenforced.append(task.name)
        if hard_limit and soft_limit and soft_limit >= hard_limit:
            text = (
                f"this worker fails {task.name} at its max_handling_time of {hard_limit:g} s, so "
                f"its soft_time_limit of {soft_limit:g} s leaves no time to clean up"
            )
            yield Finding("note", "time_limit", queue.name, text)
    if unenforced:
        text = (
            f"without --processes, this worker cannot stop {', '.join(unenforced)} at its own or the queue's "
            "max_handling_time. Unless the queue is ordered by key, it then retries a task that still runs"
        )
        yield Finding("note", "time_limit", queue.name, text)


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
            from raftq.federation.internal.part_requests import on_available_parts  # noqa: PLC0415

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
