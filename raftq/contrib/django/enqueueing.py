"""Turns one `enqueue` of a Django task into a message, which is validated at once and may be sent later.

The backend sends it immediately, through the transactional outbox, or once the caller's database transactions have
committed (`enqueue_on_commit`).

Django drops a commit's remaining callbacks once one raises, and tells nobody. So a connection's
method that runs them is wrapped, and the wrapper sends or logs each task whose callback was dropped.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from django import db
from django.utils import timezone
from msgspec.structs import replace

from raftq.base.limits import SECOND
from raftq.client.internal.own_sends import check_send
from raftq.contrib.django.api import InvalidTask, base
from raftq.contrib.django.backend_queues import BackendQueues
from raftq.contrib.django.fates import new_task_id
from raftq.contrib.django.task_records import to_seconds
from raftq.contrib.django.task_results import RaftqTaskResult, ResultStore
from raftq.errors import InvalidArgument, RaftqError
from raftq.jobs.calls.format import encode
from raftq.jobs.calls.value_limits import NestedTooDeeply, check_values
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.task_queues import trace_headers
from raftq.jobs.values.value_free import hiding_values
from raftq.worker.soft_limits import reraising_soft_limit

log: Final = logging.getLogger("raftq.django")


class OutgoingTask:
    """An encoded call that is ready to be sent. It keeps the arguments as they are now.

    Raises: InvalidTask, TypeError.
    """

    def __init__(self, result: Any, declaration: DeclaredTask, cluster: BackendQueues, results: ResultStore) -> None:
        self.result = result
        self.cluster = cluster
        """The outbox replaces it by a client with a short timeout."""
        self._results = results
        task, args, kwargs = result.task, result.args, result.kwargs

        def fill_templates() -> tuple[bytes | None, str | None]:
            """The key and the dedup id come from the task's format strings over its arguments."""
            key = declaration.key(declaration.options.key, args, kwargs)
            return key, declaration.dedup_id(args, kwargs)

        try:
            check_values([*args, *kwargs.values()])
        except NestedTooDeeply as error:
            raise InvalidTask(f"an argument of {task.module_path}: {error}") from None
        try:
            self.key, dedup_id = hiding_values(
                fill_templates, is_encrypted=lambda: cluster.queues.may_be_encrypted(task.queue_name)
            )
        except InvalidArgument as error:
            raise InvalidTask(f"{task.module_path}: {error}") from error
        self.call = replace(
            declaration.call_with(args, kwargs),
            id=result.id,
            priority=int(task.priority),
            run_after=task.run_after and to_seconds(task.run_after),
            dedup_id=dedup_id,
            options=declaration.options.for_worker() or None,
        )
        self.body = encode(self.call)
        self._headers = trace_headers()
        self._record = results.prepare(result, self.call)  # For `get_result`, if it is on.

    def body_for_outbox(self) -> bytes:
        return self.cluster.encryption.stored(self.result.task.queue_name, self.body)

    def check(self) -> None:
        """Refuse now what `send` would refuse after the commit. Raises: RaftqError."""
        now_us = int(to_seconds(self.result.enqueued_at) * SECOND)
        check_send(options={"deliver_at": self.call.run_after}, now_us=now_us)
        self.cluster.check_encryption(self.result.task.queue_name)
        if self.key is not None:
            self.cluster.check_key(self.result.task.queue_name, self.call.task)
        self.cluster.check_size(self.result.task.queue_name, self.body)

    def send(self, *, is_repeatable: bool = False) -> None:
        """Return once the cluster has stored the task. Raises: RaftqError.

        The outbox sends with `is_repeatable`, so that the queue drops a second send.
        """
        call, record, self._record = self.call, self._record, None
        try:
            receipt = self.cluster.send(
                self.result.task.queue_name,
                call,
                self.body,
                self.key,
                is_repeatable=is_repeatable,
                checks_key=self.key is not None,
                headers=self._headers,
            )
        except RaftqError as error:
            error.add_note(f"while enqueueing the task {call.task}, id {call.id}")
            raise
        if record is not None:
            self._results.add_sent(record, call, receipt)


def new_result(alias: str, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    return RaftqTaskResult(
        task=task,
        id=new_task_id(),
        status=base.TaskResultStatus.READY,
        enqueued_at=timezone.now(),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=alias,
        errors=[],
        worker_ids=[],
    )


def open_transactions() -> list[Any]:
    """This thread's connections that are inside `atomic`, or else those with autocommit off."""
    connections = db.connections.all(initialized_only=True)
    atomic = [each for each in connections if each.in_atomic_block]
    return atomic or [each for each in connections if each.connection and not each.autocommit]


def is_of_test(connection: Any) -> bool:
    """Return whether only a `TestCase` has opened the transaction. The code under test then runs outside of one."""
    blocks = connection.atomic_blocks
    return bool(blocks) and all(block._from_testcase for block in blocks)  # noqa: SLF001 - as `durable` does.


def reports_commits(connection: Any) -> bool:
    """Return whether Django will run commit callbacks. With autocommit off, the program commits by itself."""
    if connection.in_atomic_block:
        return bool(connection.commit_on_exit)
    return bool(connection.get_autocommit())


class _BackendQueue(NamedTuple):
    """Identifies a queue across backends."""

    backend: str
    name: str


class _DeferredTask:
    """A task that waits for commits. `waiting` has the aliases of the databases that have yet to commit."""

    def __init__(self, result: Any, send: Callable[[], None], waiting: set[str], *, is_in_outbox: bool) -> None:
        self.queue = _BackendQueue(backend=result.backend, name=result.task.queue_name)
        self.is_in_outbox = is_in_outbox
        self.failure: RaftqError | None = None
        self._result = result
        self._send = send
        self._waiting = waiting
        self._has_ended = False

    def commit(self, alias: str, outages: dict[_BackendQueue, RaftqError]) -> None:
        """Note a database's commit, and send after the last. A queue in `outages` would cost another timeout."""
        is_last = self._waiting == {alias}
        self._waiting.discard(alias)
        if not is_last:
            return
        if not self.is_in_outbox:
            self.failure = outages.get(self.queue)
        if self.failure is None:
            try:
                self._send()
            except RaftqError as error:
                self.failure = error
                if error.retriable:
                    outages[self.queue] = error
        self._has_ended = True
        if self.failure is not None:
            self._log_loss(str(self.failure))

    def log_if_lost(self, alias: str, error: BaseException) -> None:
        """Log the task as lost if `error`, which has ended a commit's callbacks, has prevented its send."""
        if self._has_ended or self.is_in_outbox:
            return
        if alias in self._waiting:
            self._log_loss(f"an earlier on_commit callback raised {error!r}")
            self._has_ended = True
        elif not self._waiting:
            self._log_loss(f"its send was interrupted by {error!r}")
            self._has_ended = True

    def _log_loss(self, reason: str) -> None:
        log.error(
            "cannot enqueue the task %s, id %s, after its commit: %s",
            self._result.task.module_path,
            self._result.id,
            reason,
        )


class _CommitCallback:
    """What one database's commit does for one task."""

    def __init__(self, task: _DeferredTask, connection: Any) -> None:
        self.task = task
        self._alias = connection.alias
        self._number = next(_numbers)
        self._siblings = _uncommitted.setdefault(connection, WeakValueDictionary())
        self._siblings[self._number] = self

    def __call__(self) -> None:
        """Send the task. If that fails, send the transaction's later tasks before raising.

        That cannot be left to `_CommitHooks`, because a `TestCase` calls the callbacks by itself.
        """
        outages: dict[_BackendQueue, RaftqError] = {}
        with reraising_soft_limit():
            self.task.commit(self._alias, outages)
        if self.task.failure is None:
            return
        for number, sibling in list(self._siblings.items()):
            if number > self._number:
                sibling.task.commit(self._alias, outages)
        raise self.task.failure


_numbers: Final = count()
_uncommitted: Final = WeakKeyDictionary[Any, WeakValueDictionary[int, _CommitCallback]]()
"""By connection. Only Django refers to the callbacks, so a rollback removes them."""


class _CommitHooks:
    """Wraps a connection's `run_and_clear_commit_hooks`, and any patch that is already on it."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._patch = vars(connection).get("run_and_clear_commit_hooks")

    def __call__(self) -> None:
        connection = self._connection
        callbacks = [callback for _savepoints, callback, _robust in connection.run_on_commit]
        tasks = [callback.task for callback in callbacks if isinstance(callback, _CommitCallback)]
        try:
            if self._patch is None:
                type(connection).run_and_clear_commit_hooks(connection)
            else:
                self._patch()
        except BaseException as error:
            _handle_dropped(tasks, connection.alias, error)
            raise


def _handle_dropped(tasks: list[_DeferredTask], alias: str, error: BaseException) -> None:
    """Send the tasks that are in the outbox. The others are lost like any of Django's callbacks."""
    for task in tasks:
        task.log_if_lost(alias, error)
    # A process that is told to exit, as by gunicorn's timeout, has no time for more sends.
    if isinstance(error, Exception):
        for task in tasks:
            if task.is_in_outbox:
                task.commit(alias, {})


def after_commit(connections: list[Any], result: Any, send: Callable[[], None], *, is_in_outbox: bool = False) -> None:
    """Call `send` when the last of the connections commits, and never if one rolls back.

    Raises: TransactionManagementError outside `atomic`, where Django reports no commit.
    """
    aliases = {connection.alias for connection in connections}
    task = _DeferredTask(result, send, aliases, is_in_outbox=is_in_outbox)
    for connection in connections:
        connection.on_commit(_CommitCallback(task, connection))
        if not isinstance(connection.run_and_clear_commit_hooks, _CommitHooks):
            connection.run_and_clear_commit_hooks = _CommitHooks(connection)
