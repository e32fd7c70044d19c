"""`RaftqBackend`, the class that a project names in Django's `TASKS` setting.

Django calls it to validate and enqueue tasks, to read their results, and for its system checks.
"""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

from asgiref.sync import sync_to_async
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from raftq import MessageStatus
from raftq.client.internal.call_results import UNKNOWN
from raftq.contrib.django import declared, enqueueing, fates
from raftq.contrib.django.api import BaseTaskBackend, InvalidTask, TaskResultDoesNotExist, signals, task_backends
from raftq.contrib.django.backend_options import BackendOptions, RaftqTask, check_results, check_tasks, read_schedules
from raftq.contrib.django.backend_queues import BackendQueues, shared_queues
from raftq.contrib.django.enqueueing import OutgoingTask, new_result
from raftq.contrib.django.outbox.relay import RELAY_SEND_SECONDS, SEND_SECONDS, Outbox, OutboxRelay
from raftq.contrib.django.outbox.rows import (
    OutboxRows,
    check_outbox,
    outbox_of,
    possible_outboxes,
    record_of_row,
    refusal_in,
)
from raftq.contrib.django.record_stores import CacheRecords, LogRecords
from raftq.contrib.django.task_records import RecordStore, ready_record
from raftq.contrib.django.task_results import ResultStore
from raftq.errors import InvalidArgument, InvalidQueueName, RaftqError, Timeout
from raftq.worker.soft_limits import reraising_soft_limit


class _Route(NamedTuple):
    """How a task reaches the cluster. By default it is sent at once."""

    outbox: OutboxRows | None = None
    is_deferred: bool = False
    """Whether a commit will send it."""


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

    @property
    def outboxes(self) -> list[OutboxRows]:
        """The outboxes that the settings allow. Their tables may have yet to be created."""
        return possible_outboxes(self.alias, self.settings)

    def _outbox(self, rows: OutboxRows) -> Outbox:
        """Its client's timeout is short, because workers send what is left."""
        return Outbox(rows, shared_queues(self.alias, self.options, timeout_max=SEND_SECONDS), self._announce)

    def outbox_relays(self) -> list[OutboxRelay]:
        """Create the relays with which a worker sends the outboxes' leftover rows. Raises: ImproperlyConfigured."""
        cluster = partial(shared_queues, self.alias, self.options, timeout_max=RELAY_SEND_SECONDS)
        return [OutboxRelay(rows, cluster(), self.results) for rows in self.outboxes]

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

        Raises: ImproperlyConfigured inside a transaction that has no outbox, unless `enqueue_on_commit` is set.
        InvalidTask, RaftqError, or an error of the outbox's database.
        """
        outgoing = self._prepare(task, args, kwargs)
        with reraising_soft_limit():
            route = self._route(outgoing)
            if route.outbox is not None:
                self._outbox(route.outbox).enqueue(outgoing)
            elif not route.is_deferred:
                self._send(outgoing)
        return outgoing.result

    async def aenqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Enqueue from async code. Unlike in Django's default, the thread for synchronous code waits for no send."""
        outgoing = self._prepare(task, args, kwargs)
        route = _Route()
        if self.settings.enqueue_on_commit is not False:
            route = await sync_to_async(self._route)(outgoing)  # Transactions belong to that thread.
        if route.outbox is not None:
            await self._outbox(route.outbox).aenqueue(outgoing)
        if route != _Route():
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
        return OutgoingTask(result, self.settings.declaration(task), self.cluster, self.results)

    def _route(self, outgoing: OutgoingTask) -> _Route:
        """Choose by this thread's transactions, and defer the send if it must wait. Raises: ImproperlyConfigured."""
        options = self.settings
        if options.enqueue_on_commit is False:
            return _Route()
        connections = enqueueing.open_transactions()
        is_default = options.outbox is None and options.enqueue_on_commit is None
        if not connections or (is_default and all(map(enqueueing.is_of_test, connections))):
            return _Route(self._outbox_outside_transactions(outgoing))
        if (rows := outbox_of(connections, self.outboxes)) is not None:
            return _Route(rows)
        if not options.enqueue_on_commit:
            raise ImproperlyConfigured(refusal_in([each.alias for each in connections], self.alias, options))
        outgoing.check()
        enqueueing.after_commit(connections, outgoing.result, partial(self._send_after_commit, outgoing))
        return _Route(is_deferred=True)

    def _outbox_outside_transactions(self, outgoing: OutgoingTask) -> OutboxRows | None:
        """Return the outbox that the settings name, or the main one if the task would overtake a row of its key."""
        if self.settings.outbox is not None:
            return self.outboxes[0]
        if outgoing.key is None or not (outboxes := self.outboxes):
            return None
        rows = outboxes[0]
        is_behind = rows.has_table() and rows.has_key(outgoing.result.task.queue_name, outgoing.key)
        return rows if is_behind else None

    def _send_after_commit(self, outgoing: OutgoingTask) -> None:
        if (rows := self._outbox_outside_transactions(outgoing)) is not None:
            self._outbox(rows).enqueue(outgoing)
        else:
            self._send(outgoing)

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
        try:
            return self._stored_result(result_id)
        except TaskResultDoesNotExist:
            if self.settings.results_cache:  # A cache keeps a record for `results_ttl` after its `run_after`.
                raise
            task_id = str(result_id)
            waiting = fates.find_waiting(self.cluster, self.queues, task_id)
            if waiting is None:
                raise
        record = ready_record(task_id, waiting.call, queue_name=waiting.queue_name, enqueued_at=waiting.sent_at)
        return self.results.result_of(record, task_id)

    def _stored_result(self, result_id: str) -> Any:
        if not (outboxes := self.outboxes):
            return self.results.get(result_id)
        outage = None
        try:
            return self.results.get(result_id)
        except TaskResultDoesNotExist:
            pass
        except RaftqError as error:
            # The log of results is down just when tasks wait in the outbox.
            outage = error
        for rows in outboxes:
            if rows.has_table() and (row := rows.find(result_id)) is not None:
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
        except ImproperlyConfigured, InvalidQueueName:
            return set()


def raftq_backends() -> list[RaftqBackend]:
    return [each for each in task_backends.all() if isinstance(each, RaftqBackend)]
