"""Turns one `enqueue` of a Django task into a message, which is validated at once and may be sent later.

The backend sends it immediately, after the transaction's commit, or through the transactional outbox.
"""

import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from django.utils import timezone
from msgspec.structs import replace

from raftq.base.limits import SECOND
from raftq.client.internal.sending import check_send
from raftq.contrib.django.api import InvalidTask, base
from raftq.contrib.django.messages import to_seconds
from raftq.contrib.django.queues import BackendQueues
from raftq.contrib.django.results import RaftqTaskResult, ResultStore
from raftq.errors import InvalidArgument, RaftqError
from raftq.jobs.calls.format import encode
from raftq.jobs.calls.value_limits import NestedTooDeeply, check_values
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.trace_headers import trace_headers
from raftq.jobs.values.value_free import hiding_values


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
        id=uuid.uuid4().hex,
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
