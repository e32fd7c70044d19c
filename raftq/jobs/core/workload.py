"""Describes what a worker of tasks consumes, runs and schedules, in one form for `Jobs` and Django.

The worker's startup and the pre-deploy check (`--check`) compare this description with the queues.

A queue's options are derived from these declarations, without a request.

Rules:
1. The settings decide. Tasks and schedules only add what the settings leave open.
2. A default is for a new queue only. In an existing one, it would undo what an operator has chosen.
3. An existing queue gets only more attempts and a longer memory. During a deploy, the code that needs the higher
   value runs beside the code that states the lower.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import raftq.worker
from raftq import QueueSummary
from raftq.base.limits import SECOND
from raftq.base.queue_options import KEY_OPTIONS, higher_options
from raftq.base.reserved_names import APPLICATION_LABEL
from raftq.base.retry_defaults import DELIVERY_LIMIT
from raftq.client.internal.setting_checks import read_queue_options
from raftq.jobs.core.app_settings import DEDUP_SECONDS_MIN, Settings
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.task_queues import TaskQueues, is_ordered_by_key, level_in

_PRIORITIES: Final = 10


class QueueUse(NamedTuple):
    """What an application's code sends to one queue."""

    tasks: Sequence[DeclaredTask] = ()
    keyed: Sequence[str] = ()
    """The names of the tasks and schedules that declare a key."""
    dedup_seconds: int = 0
    """The shortest `dedup_window` that suits all schedules."""
    sends_dedup_ids: bool = False
    """Whether any call can have one, as from an outbox."""


def new_queue(settings: Settings, queue_name: str, use: QueueUse) -> dict[str, Any]:
    """Return the options to create a queue with. Raises: InvalidArgument."""
    settings.check_key_name(queue_name)
    given = settings.given_for(queue_name)
    defaults: dict[str, Any] = {
        "priorities": 1,
        # Unless a limit is named, a queue that is ordered by key spares its jobs.
        "delivery_limit": max(DELIVERY_LIMIT, _attempts(use)),
        "dedup_window": max(DEDUP_SECONDS_MIN, use.dedup_seconds),
    }
    if not _has_own_order(given):
        defaults["priorities"] = _PRIORITIES
        if use.keyed:
            defaults["ordering"] = "key"
    if settings.has_key_for(queue_name):
        defaults["encrypted"] = True
    labels = {**(given.get("labels") or {}), APPLICATION_LABEL: settings.queue_prefix}
    return {**defaults, **given, "labels": labels}


def queue_raises(config: Mapping[str, Any], given: Mapping[str, Any], use: QueueUse) -> dict[str, Any]:
    """Return the options that a starting worker raises in a queue. `given` are those from the settings."""
    stated: dict[str, Any] = {}
    if attempts := _attempts(use):
        stated["delivery_limit"] = attempts
    window = config.get("dedup_window_us", 0) / SECOND
    is_needed = use.sends_dedup_ids or any(task.needs_dedup_window for task in use.tasks)
    if window < use.dedup_seconds or (is_needed and not window):
        stated["dedup_window"] = max(DEDUP_SECONDS_MIN, use.dedup_seconds)
    stated |= {name: given[name] for name in ("delivery_limit", "dedup_window") if name in given}
    return higher_options(config, read_queue_options(stated))


def result_log_raises(config: Mapping[str, Any], settings: Settings) -> dict[str, Any]:
    """Return the options that a starting worker raises in the log of results."""
    stated = {name: value for name, value in settings.results_options.items() if name == "retain_seconds"}
    return higher_options(config, read_queue_options(stated))


def _attempts(use: QueueUse) -> int:
    return max((task.options.delivery_limit or 0 for task in use.tasks), default=0)


def _has_own_order(options: Mapping[str, Any]) -> bool:
    """Whether these queue options decide the order of delivery, so that priorities and order by key cannot."""
    is_sqs = options.get("semantics") == "sqs"
    is_by_time = options.get("ordering") == "timestamp"
    return is_sqs or is_by_time or any(map(options.get, KEY_OPTIONS))


class TaskSchedule(NamedTuple):
    """A schedule that sends calls of a task, with the task's `priority`."""

    task_name: str
    queue_name: str
    priority: int
    schedule: "raftq.worker.Schedule"

    def require_fit(self, queue: QueueSummary, *, queues: TaskQueues) -> None:
        """Refuse a scheduled run if `enqueue` would refuse the same call. Raises: InvalidArgument."""
        queues.require_encryption(queue)
        if self.schedule.key is not None:
            queues.require_keys(queue, self.task_name)

    def set_level_and_key(self, queue: QueueSummary, *, may_get_own_key: Callable[[QueueSummary], bool]) -> None:
        """Adapt the priority and key of scheduled runs to the queue, which may be recreated with other options."""
        self.schedule.priority = level_in(queue, self.priority)
        self.schedule.has_key_per_tick = is_ordered_by_key(queue) and may_get_own_key(queue)


class Workload(NamedTuple):
    """The queues that a worker consumes, all the tasks that it knows, and the schedules that it sends."""

    queue_names: Sequence[str]
    tasks: Sequence[DeclaredTask]
    schedules: Sequence[TaskSchedule]
    use_of: Callable[[str], QueueUse]
    """Takes a queue's name. It includes the tasks that only send to the queue."""
    may_get_own_key: Callable[[QueueSummary], bool]
    """True if a call without a key gets a unique one in that queue; see `OutgoingCall`."""
    max_handling_time: float | None
    can_stop: Callable[[DeclaredTask], bool]

    @property
    def used_queues(self) -> list[str]:
        """The names of the queues that the worker consumes, or sends scheduled runs to."""
        scheduled = [each.queue_name for each in self.schedules]
        return list(dict.fromkeys([*self.queue_names, *scheduled]))

    def tasks_on(self, *queue_names: str) -> list[DeclaredTask]:
        """The tasks that are declared or scheduled for these queues."""
        scheduled = {each.task_name for each in self.schedules if each.queue_name in queue_names}
        return [task for task in self.tasks if task.queue_name in queue_names or task.name in scheduled]

    def time_limit(self, queue: QueueSummary) -> float:
        """The `max_handling_time` of the queue's tasks that have none, or 0."""
        return self.max_handling_time or queue.config.get("max_handling_time_us", 0) / SECOND
