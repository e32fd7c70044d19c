"""Describes what a worker of tasks consumes, runs and schedules, in one form for `Jobs` and Django.

The worker's startup and the pre-deploy check (`--check`) compare this description with the queues.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import raftq.worker
from raftq import QueueSummary
from raftq.base.limits import SECOND
from raftq.jobs.core.queues import TaskQueues, is_ordered_by_key, level_in
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.wanted import QueueUse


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
