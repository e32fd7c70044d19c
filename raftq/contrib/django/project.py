"""Collects what a Django project declares for each queue of a backend, as `Jobs` does with its own tasks."""

from contextlib import suppress
from typing import Any

from django.apps import apps

from raftq import QueueSummary
from raftq.contrib.django.declared import UnknownTask, find_task, import_tasks, imported_task, tasks_on
from raftq.contrib.django.options import BackendOptions, outbox_obstacle
from raftq.errors import InvalidArgument
from raftq.jobs.core.queues import application_of
from raftq.jobs.core.wanted import QueueUse, new_queue
from raftq.worker.logs import describe


class ProjectTasks:
    """The tasks and schedules of one backend. It knows them all only after `import_all`."""

    def __init__(self, alias: str, options: BackendOptions) -> None:
        self._alias = alias
        self._options = options
        self.is_imported = False

    def import_all(self) -> None:
        """Import the tasks as a worker does. Not on the client's thread: a module may use the client."""
        if self.is_imported:
            return
        options = self._options
        import_tasks(options.imports)
        for path in [*options.tasks, *(each.task for each in options.schedules.values())]:
            with suppress(UnknownTask):  # The system checks report it.
                find_task(path)
        self.is_imported = True

    def import_to_create(self, queue_name: str) -> None:
        """Import the tasks before a queue is created, since its order cannot change. Raises: InvalidArgument."""
        try:
            self.import_all()
        except Exception as error:
            raise InvalidArgument(
                f"the queue {queue_name!r} does not exist, and this process cannot import all tasks to learn its "
                f"options; start a worker, which creates it. {describe(error)}"
            ) from error

    def use_of(self, queue_name: str) -> QueueUse:
        options = self._options
        tasks = {task.module_path: options.declaration(task) for task in tasks_on(self._alias, queue_name)}
        keyed = set()
        windows = [0]
        for name, entry in options.schedules.items():
            task = imported_task(entry.task)
            if task is not None and (entry.queue_name or task.queue_name) == queue_name:
                tasks.setdefault(task.module_path, options.declaration(task))
                windows.append(entry.schedule(name, queue=options.queue(queue_name)).min_dedup_window)
                if entry.key:
                    keyed.add(task.module_path)
        keyed.update(path for path, task in tasks.items() if task.options.key)
        has_outbox = apps.is_installed("raftq.contrib.django.outbox") and not outbox_obstacle(options)
        return QueueUse(list(tasks.values()), sorted(keyed), max(windows), sends_dedup_ids=has_outbox)

    def new_queue(self, queue_name: str) -> dict[str, Any]:
        return new_queue(self._options, queue_name, self.use_of(queue_name))

    def may_get_own_key(self, queue: QueueSummary) -> bool:
        """Whether tasks without a key each get one in this key-ordered queue, so that they run in parallel.

        A project that asks for that order and declares no key wants its tasks to run one at a time.
        """
        name = self._options.queue_name(queue.name)
        is_asked_for = "ordering" in self._options.given_for(name) or application_of(queue) is None
        return not is_asked_for or bool(self.use_of(name).keyed)
