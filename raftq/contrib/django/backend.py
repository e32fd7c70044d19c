"""The task backend."""

import os
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from asgiref.sync import sync_to_async
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from raftq.contrib.django import declared
from raftq.contrib.django.api import BaseTaskBackend, InvalidTask, base, signals, task_backends
from raftq.contrib.django.messages import Call, to_seconds
from raftq.contrib.django.options import Options
from raftq.contrib.django.queues import TaskQueues, shared_queues
from raftq.contrib.django.schedules import read_schedules
from raftq.errors import InvalidArgument, InvalidQueueName, RaftqError, Timeout


class RaftqBackend(BaseTaskBackend):
    """Stores Django's tasks in raftq queues, for `manage.py raftq_worker` to run."""

    supports_defer = True
    supports_async_task = True
    supports_priority = True
    supports_get_result = False

    @cached_property
    def settings(self) -> Options:
        """Raises: ImproperlyConfigured."""
        try:
            return Options.read(self.options)
        except InvalidArgument as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}]['OPTIONS']: {error}") from None

    @property
    def cluster(self) -> TaskQueues:
        return shared_queues(self.alias, self.options)

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        if task.name == "<lambda>":
            raise InvalidTask("A worker finds a task by its name, so define it with `def`.")
        try:
            self.settings.queue(task.queue_name)
        except InvalidQueueName as error:
            raise InvalidTask(str(error)) from None
        declared.remember(task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return once the cluster has stored the task. Raises: RaftqError."""
        result, call = self._prepare(task, args, kwargs)
        self.cluster.send(task.queue_name, call)
        # The task is stored, so a receiver's error must not look like a failure to enqueue.
        signals.task_enqueued.send_robust(type(self), task_result=result)
        return result

    async def aenqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Unlike Django's default, it does not hold up the thread that runs synchronous code."""
        result, call = self._prepare(task, args, kwargs)
        cluster, start = self.cluster, time.monotonic()

        def send() -> None:
            if time.monotonic() - start > cluster.client.timeout:
                raise Timeout(
                    "the task was not sent: earlier calls are still waiting for the cluster",
                    outcome="not_applied",
                )
            cluster.send(task.queue_name, call)

        await sync_to_async(send, thread_sensitive=False)()
        await signals.task_enqueued.asend_robust(type(self), task_result=result)
        return result

    def _prepare(
        self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Any, Call]:
        self.validate_task(task)
        result = base.TaskResult(
            task=task,
            id=uuid.uuid4().hex,
            status=base.TaskResultStatus.READY,
            enqueued_at=timezone.now(),
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        return result, Call(
            task=task.module_path,
            args=result.args,
            kwargs=result.kwargs,
            id=result.id,
            priority=int(task.priority),
            run_after=task.run_after and to_seconds(task.run_after),
        )

    def check(self, **_options: Any) -> Iterator[Any]:
        """Django's system checks. They do not connect."""
        where = f"TASKS[{self.alias!r}]"
        try:
            options = Options.read(self.options)
            has_url = bool(options.url or os.environ.get("RAFTQ_URL"))
            if has_url:
                TaskQueues(options).client.close()
            ours = {options.queue(name) for name in (*self.queues, *options.queues)}
        except RaftqError as error:
            yield checks.Error(str(error), obj=where, id="raftq.E001")
            return
        if not has_url:  # An error would stop `collectstatic` in an image's build.
            problem = 'OPTIONS has no "url" and RAFTQ_URL is not set, so no task can be enqueued'
            yield checks.Warning(problem, obj=where, id="raftq.W002")
        if self.queues and (unknown := sorted(options.queues.keys() - self.queues)):
            problem = f'OPTIONS["queues"] names {unknown}, which QUEUES does not list'
            yield checks.Error(problem, obj=where, id="raftq.E002")
        try:
            if options.schedules:
                declared.import_tasks(options.imports)
                read_schedules(self.alias, options)
        except RaftqError as error:
            yield checks.Error(str(error), obj=where, id="raftq.E003")
        for other in raftq_backends():
            if other.alias < self.alias and (shared := sorted(ours & other.queues_at(options.url))):
                yield checks.Warning(
                    f"TASKS[{other.alias!r}] also uses the queues {shared}, so the workers of each "
                    "run the other's tasks",
                    hint='Give one of them a "queue_prefix".',
                    obj=where,
                    id="raftq.W001",
                )

    def queues_at(self, url: str | None) -> set[str]:
        """The cluster's names of the listed queues, if the settings are valid and have this URL."""
        try:
            return {*map(self.settings.queue, self.queues)} if self.settings.url == url else set()
        except (ImproperlyConfigured, InvalidQueueName):
            return set()


def raftq_backends() -> list[RaftqBackend]:
    return [each for each in task_backends.all() if isinstance(each, RaftqBackend)]
