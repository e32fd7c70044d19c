"""`RaftqBackend`, the class that a project names in Django's `TASKS` setting.

Django calls it to validate and enqueue tasks, to read their results, and for its system checks.
"""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

from asgiref.sync import AsyncToSync, sync_to_async
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from raftq import MessageStatus
from raftq.client.internal.results import UNKNOWN
from raftq.contrib.django import declared, fates, transactions
from raftq.contrib.django.api import BaseTaskBackend, InvalidTask, TaskResultDoesNotExist, signals, task_backends
from raftq.contrib.django.cache_records import CacheRecords
from raftq.contrib.django.checks import check_results, check_tasks
from raftq.contrib.django.enqueueing import OutgoingTask, new_result
from raftq.contrib.django.log_records import LogRecords
from raftq.contrib.django.options import BackendOptions
from raftq.contrib.django.outbox.checks import check_outbox
from raftq.contrib.django.outbox.records import record_of_row
from raftq.contrib.django.outbox.relay import RELAY_SEND_SECONDS, OutboxRelay
from raftq.contrib.django.outbox.rows import OutboxRows
from raftq.contrib.django.outbox.sending import SEND_SECONDS, Outbox
from raftq.contrib.django.queues import BackendQueues, shared_queues
from raftq.contrib.django.records import RecordStore
from raftq.contrib.django.results import ResultStore
from raftq.contrib.django.schedules import read_schedules
from raftq.contrib.django.task_options import RaftqTask
from raftq.errors import InvalidArgument, InvalidQueueName, RaftqError, Timeout
from raftq.worker.soft_limits import reraising_soft_limit


class RaftqBackend(BaseTaskBackend):
    """Stores Django's tasks in raftq queues, for `manage.py raftq_worker` to run."""

    supports_defer = True
    supports_async_task = True
    supports_priority = True
    supports_get_result = False
    task_class = RaftqTask

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if isinstance(self.options, Mapping) and self.options.get("results"):
            self.supports_get_result = True

    @cached_property
    def settings(self) -> BackendOptions:
        """The backend's parsed `OPTIONS`. Raises: ImproperlyConfigured."""
        try:
            return BackendOptions.read(self.options)
        except InvalidArgument as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}]['OPTIONS']: {error}") from None

    @property
    def cluster(self) -> BackendQueues:
        """The client that this process's threads share."""
        return shared_queues(self.alias, self.options)

    @cached_property
    def results(self) -> ResultStore:
        records: RecordStore | None = None
        if cache := self.settings.results_cache:
            records = CacheRecords(cache, self.settings, partial(shared_queues, self.alias, self.options))
        elif self.settings.results:
            records = LogRecords(partial(shared_queues, self.alias, self.options))
        return ResultStore(self.alias, self.settings, records, self._status_at)

    def _status_at(self, position: fates.TaskPosition, *, detects_forgotten: bool = False) -> MessageStatus:
        try:
            cluster = shared_queues(self.alias, self.options, timeout_max=fates.ASK_SECONDS)
        except RaftqError:  # A process that only reads results may have no URL or credentials.
            return UNKNOWN
        is_declared = position.queue in {self.settings.queue_prefix + name for name in self.queues}
        return fates.status_at(cluster, position, is_declared=is_declared, detects_forgotten=detects_forgotten)

    @cached_property
    def _outbox_rows(self) -> OutboxRows:
        assert self.settings.outbox is not None
        return OutboxRows(self.alias, self.settings.outbox)

    @property
    def _sending_cluster(self) -> BackendQueues:
        """The client for `enqueue`. With an outbox its timeout is short, as workers send what is left."""
        if self.settings.outbox is None:
            return self.cluster
        return shared_queues(self.alias, self.options, timeout_max=SEND_SECONDS)

    def _outbox(self) -> Outbox:
        return Outbox(self._outbox_rows, self._sending_cluster, self._announce)

    def outbox_relay(self) -> OutboxRelay:
        """Create the relay with which a worker sends the outbox's leftover rows. Raises: ImproperlyConfigured."""
        cluster = shared_queues(self.alias, self.options, timeout_max=RELAY_SEND_SECONDS)
        return OutboxRelay(self._outbox_rows, cluster, self.results)

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        if task.name == "<lambda>":
            raise InvalidTask("A worker finds a task by its name, so define it with `def`.")
        try:
            self.settings.queue(task.queue_name)  # Checks the name, with the backend's prefix.
            # Templates are the format strings for a call's key and dedup id.
            self.settings.declaration(task).check_templates()
        except (InvalidArgument, InvalidQueueName) as error:
            raise InvalidTask(f"{task.module_path}: {error}") from None
        declared.remember(task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return once the task is in the cluster or the outbox, unless it waits for a commit.

        Raises: InvalidTask, RaftqError, or an error of the outbox's database.
        """
        outgoing = self._prepare(task, args, kwargs)
        with reraising_soft_limit():
            if self.settings.outbox is not None:
                self._outbox().enqueue(outgoing)
            elif not self._defer(outgoing):
                self._send(outgoing)
        return outgoing.result

    async def aenqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Enqueue from async code. Unlike Django's default, this does not block the thread for synchronous code."""
        outgoing, on_commit = self._prepare(task, args, kwargs), self.settings.enqueue_on_commit
        if self.settings.outbox is not None:
            await self._outbox().aenqueue(outgoing)
            return outgoing.result
        # Database transactions belong to that thread. For a mere warning, it is consulted only if it is
        # already blocked waiting for this code.
        asks = on_commit or (on_commit is None and getattr(AsyncToSync.executors, "current", None))
        if asks and await sync_to_async(self._defer)(outgoing):
            return outgoing.result
        cluster, start = self.cluster, time.monotonic()

        def send() -> None:
            if time.monotonic() - start > cluster.thread.timeout:
                raise Timeout(
                    "the task was not sent: earlier calls are still waiting for the cluster", outcome="not_applied"
                )
            outgoing.send()

        await sync_to_async(send, thread_sensitive=False)()
        await signals.task_enqueued.asend_robust(type(self), task_result=outgoing.result)
        return outgoing.result

    def _prepare(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> OutgoingTask:
        self.validate_task(task)
        result = new_result(self.alias, task, args, kwargs)
        return OutgoingTask(result, self.settings.declaration(task), self._sending_cluster, self.results)

    def _defer(self, outgoing: OutgoingTask) -> bool:
        """Defer the send until the open transaction commits, if so configured, and return whether it is deferred."""
        on_commit = self.settings.enqueue_on_commit
        if on_commit is False or not (connections := transactions.open_transactions()):
            return False
        if on_commit is None:
            transactions.warn_once(self.alias)
            return False
        outgoing.check()
        transactions.after_commit(connections, outgoing.result, partial(self._send, outgoing))
        return True

    def _send(self, outgoing: OutgoingTask) -> None:
        outgoing.send()
        self._announce(outgoing.result)

    def _announce(self, result: Any) -> None:
        # The task is stored, so a receiver's error must not look like a failure to enqueue.
        signals.task_enqueued.send_robust(type(self), task_result=result)

    def get_result(self, result_id: str) -> Any:
        """Return a task's `TaskResult`. Raises: TaskResultDoesNotExist, or the error of the cache or cluster."""
        if not self.settings.results:
            raise NotImplementedError(
                f'results are not stored; set TASKS[{self.alias!r}]["OPTIONS"]["results"] to True, '
                "or to the name of a cache"
            )
        if self.settings.outbox is None:
            return self.results.get(result_id)
        outage = None
        try:
            return self.results.get(result_id)
        except TaskResultDoesNotExist:
            pass
        except RaftqError as error:
            # The log of results is down just when tasks wait in the outbox.
            outage = error
        if (row := self._outbox_rows.find(result_id)) is not None:
            return self.results.result_of(record_of_row(row, self.settings), row.task_id)
        if outage is not None:
            raise outage
        # A relay may have stored the record and deleted the row between the two reads.
        return self.results.get(result_id)

    def check(self, **_options: Any) -> Iterator[Any]:
        """Django's system checks. They do not connect."""
        where = f"TASKS[{self.alias!r}]"
        try:
            options = BackendOptions.read(self.options)
            has_url = bool(options.url or os.environ.get("RAFTQ_URL"))
            if has_url:
                BackendQueues(self.alias, options).thread.close()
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
        except (RaftqError, InvalidTask) as error:
            yield checks.Error(str(error), obj=where, id="raftq.E003")
        yield from check_tasks(options, where)
        yield from check_results(options, where)
        yield from check_outbox(self.alias, options, where)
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
