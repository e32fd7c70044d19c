"""Which queues a worker of `Jobs` consumes and which schedules it sends, and the warnings about that choice.

`Jobs.worker` and `Jobs.check` build the `WorkerPlan`.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from raftq import QueueSummary
from raftq.jobs.core.app_settings import Settings
from raftq.jobs.core.findings import Finding
from raftq.jobs.core.task_queues import is_ordered_by_key
from raftq.jobs.core.workload import TaskSchedule, Workload
from raftq.jobs.definitions import TaskRegistry

Reduction = tuple[Callable[..., Any], tuple[Any, ...]]
"""How another process gets the same handler, as `__reduce__` returns it."""


class WorkerPlan(NamedTuple):
    """What a worker consumes and sends. A handler process needs none."""

    queue_names: Sequence[str] = ()
    schedules: Sequence[TaskSchedule] = ()
    reduction: Reduction | None = None
    omitted_queues: Sequence[str] = ()
    """`Task.using` can send to these, but a worker does not consume them by default."""

    def workload(self, tasks: TaskRegistry, *, has_processes: bool, max_handling_time: float | None) -> Workload:
        return Workload(
            queue_names=self.queue_names,
            tasks=list(tasks),
            schedules=self.schedules,
            use_of=tasks.use_of,
            may_get_own_key=lambda _: True,
            max_handling_time=max_handling_time,
            can_stop=lambda task: has_processes or task.is_async,
        )

    def findings(self, settings: Settings, tasks: TaskRegistry) -> Iterator[Finding]:
        """Yield the queues that the worker may have left out, or named, by mistake."""
        for name in self.omitted_queues:
            text = (
                f"this worker leaves out {name!r}, which only Jobs(queues=...) names; its jobs need "
                f"a worker with `--queue {name}`"
            )
            yield Finding("note", "queue_without_worker", settings.queue(name), text)
        for name in self.queue_names:
            if not tasks.on(name) and name not in settings.queues:  # `using` may send to those.
                text = f"no task is declared for the queue {name!r}; check its name, and import the tasks' modules"
                yield Finding("note", "queue_without_task", settings.queue(name), text)


def shared_keys(tasks: TaskRegistry, queue_name: str, queue: QueueSummary | None) -> Iterator[tuple[str, str]]:
    """Yield each unique task whose calls cannot be coalesced, with the task whose keys in that queue prevent it."""
    if queue is None or not is_ordered_by_key(queue):
        return
    for task in tasks.on(queue_name):
        if task.unique is not None and task.options.key:
            others = tasks.others_with_keys(queue_name, task.name)
            if others:
                yield task.name, others[0]
