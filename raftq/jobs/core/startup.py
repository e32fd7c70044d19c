"""Creates a worker's queues, and warns where they cannot do what the application asks of them."""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from raftq.backoff import Backoff
from raftq.client.administration.existing import differences
from raftq.client.options import read_queue_options
from raftq.client.ports import SECOND_US
from raftq.client.results import QueueSummary
from raftq.errors import RaftqError
from raftq.jobs.core.advice import how_to_change
from raftq.jobs.core.queues import (
    NOT_ORDERED_BY_KEY,
    TaskQueues,
    is_ordered_by_key,
    level_in,
    uses_keys,
)
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.settings import DEDUP_SECONDS_MIN, FEDERATED_QUEUE_OPTIONS, Settings
from raftq.jobs.core.task_options import Declaration
from raftq.jobs.core.time_limits import warn_of_time_limits
from raftq.queue_options import OPTIONS
from raftq.worker import Schedule
from raftq.worker.logs import log

Result = TypeVar("Result")

_RETRY_SECONDS: Final = Backoff(first=0.1, limit=2.0)


class TaskSchedule(NamedTuple):
    """A schedule that sends calls of a task, with the task's `priority`."""

    task_name: str
    queue_name: str
    priority: int
    schedule: Schedule

    def set_level_and_key(
        self, queue: QueueSummary, *, queues: TaskQueues, may_get_own_key: bool
    ) -> None:
        """A tick's level and key depend on the queue, which may be created again with other options."""
        if self.schedule.key is not None:
            queues.require_keys(queue, self.task_name)
        self.schedule.priority = level_in(queue, self.priority)
        self.schedule.has_key_per_tick = may_get_own_key and is_ordered_by_key(queue)


class Workload(NamedTuple):
    """The queues that a worker consumes, all the tasks that it knows, and the schedules that it sends."""

    queue_names: Sequence[str]
    tasks: Sequence[Declaration]
    schedules: Sequence[TaskSchedule]

    def tasks_on(self, *queue_names: str) -> list[Declaration]:
        """The tasks that are declared or scheduled for these queues."""
        scheduled = {each.task_name for each in self.schedules if each.queue_name in queue_names}
        return [
            task for task in self.tasks if task.queue_name in queue_names or task.name in scheduled
        ]


async def prepare_queues(
    queues: TaskQueues,
    work: Workload,
    *,
    keyed: Container[str],
    may_get_own_key: Callable[[str], bool],
    max_handling_time: float | None,
    can_stop: Callable[[Declaration], bool],
) -> dict[str, float]:
    """Return the time limit of each queue's tasks that have none, by the queue's name in the cluster.

    `keyed` has the queues whose tasks declare keys. Raises: RaftqError.
    """
    time_limits = {}
    for name in dict.fromkeys([*work.queue_names, *(each.queue_name for each in work.schedules)]):
        is_consumed = name in work.queue_names
        # A deletion can take long, and a queue that only gets ticks must not hold up the others.
        queue = await through_outage(partial(queues.summary, name, awaits_deletion=is_consumed))
        declared = [task for task in work.tasks if task.queue_name == name]
        problems = [
            *_differences(queue, queues.settings.given_for(name)),
            *_task_problems(queue, declared, has_keys=name in keyed),
        ]
        if may_get_own_key(name):
            problems += _keyless_tenants(queue, declared)
        for problem in problems:
            log.warning("the queue %r %s", queue.name, problem)
        queues_limit = queue.config.get("max_handling_time_us", 0) / SECOND_US
        time_limits[queue.name] = max_handling_time or queues_limit
        if is_consumed:
            warn_of_time_limits(work.tasks_on(name), time_limits[queue.name], can_stop=can_stop)
    for each in work.schedules:
        each.schedule.adapt_to = partial(
            each.set_level_and_key, queues=queues, may_get_own_key=may_get_own_key(each.queue_name)
        )
    return time_limits


async def prepare_results(
    results: ResultLog, settings: Settings, queue_names: Sequence[str]
) -> None:
    """Raises: RaftqError if the worker could not store the results of these queues."""
    queue = await through_outage(partial(results.provide, queue_names))
    await through_outage(results.check_access)
    wanted = {
        "retain_seconds": settings.results_ttl,
        "forget_keys": True,
        **settings.results_options,
    }
    for problem in _differences(queue, wanted):
        log.warning("the log of results, %r, %s", queue.name, problem)


async def through_outage(request: Callable[[], Awaitable[Result]]) -> Result:
    """Like a worker, wait for the cluster without limit."""
    pauses = _RETRY_SECONDS.pauses()
    while True:
        try:
            return await request()
        except RaftqError as error:
            if not error.retriable:
                raise
            log.warning("cannot reach the queues, and will try again: %s", error)
        await asyncio.sleep(next(pauses))


def _differences(queue: QueueSummary, given: dict[str, Any]) -> Iterator[str]:
    local = {name: value for name, value in given.items() if name not in FEDERATED_QUEUE_OPTIONS}
    options: dict[str, Any] = read_queue_options(local)
    if (
        "labels" in options
    ):  # An update replaces all labels, and must keep those of raftq and others.
        options["labels"] = {**queue.options.get("labels", {}), **(options["labels"] or {})}
    changes = {
        name: value for name, value in options.items() if any(differences(queue, {name: value}))
    }
    found = list(differences(queue, changes))
    for option in FEDERATED_QUEUE_OPTIONS:
        wanted = given.get(option)
        if wanted and sorted(present := getattr(queue, option)) != sorted(wanted):
            found.append(f"{option} is {present!r}, not {wanted!r}")
            changes[option] = wanted
    if found:
        yield f"differs from the settings: {'; '.join(found)}. {how_to_change(queue, changes)}"


def _keyless_tenants(queue: QueueSummary, tasks: Sequence[Declaration]) -> Iterator[str]:
    keyless = sorted(task.name for task in tasks if not task.options.key)
    if keyless and queue.config.get("fair") and is_ordered_by_key(queue):
        yield (
            "is fair and ordered by key, so each job without a key counts as a tenant, and many of "
            f"them crowd out the real ones. Give a key or another queue to {', '.join(keyless)}"
        )


def _task_problems(
    queue: QueueSummary, tasks: Sequence[Declaration], *, has_keys: bool
) -> Iterator[str]:
    if has_keys and not uses_keys(queue):
        yield NOT_ORDERED_BY_KEY
    limit = queue.config.get("delivery_limit", OPTIONS["delivery_limit"].default)
    for task in tasks:
        wanted = task.options.delivery_limit or 0
        if 0 < limit < wanted:
            highest = max(each.options.delivery_limit or 0 for each in tasks)
            advice = how_to_change(queue, {"delivery_limit": highest})
            yield f"has a delivery_limit of {limit}, so {task.name} cannot have its {wanted}. {advice}"
        if task.needs_dedup_window and not queue.config.get("dedup_window_us"):
            advice = how_to_change(queue, {"dedup_window": DEDUP_SECONDS_MIN})
            yield f"has no dedup_window, so it refuses {task.name}, which has a dedup_id or is unique. {advice}"
