"""Describes a worker of `Jobs` to the pre-deploy check (`Jobs.check`, `raftq worker --check`).

It tells the check which queues and permissions the worker needs, and whether it could run a waiting job.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from raftq import QueueDescription, QueueSummary
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import JobFailed
from raftq.jobs.abandoned_queues import QueueOwnership, find_abandoned_queues, jobs_application, package_of
from raftq.jobs.calls.format import Call
from raftq.jobs.checking.deployment import (
    Deployment,
    Incompatibility,
    UnreadableResult,
    WorkerPermission,
    incompatibility_of,
)
from raftq.jobs.coalescing_rules import own_queue_advice
from raftq.jobs.core.app_settings import RESULTS_LOG
from raftq.jobs.core.call_verdicts import undescribed_class
from raftq.jobs.core.findings import Finding
from raftq.jobs.definitions import OnFailure, TaskDefinition, TaskRegistry, promises_result
from raftq.jobs.on_failure import on_failure_problem
from raftq.jobs.outcomes import decode_outcome
from raftq.jobs.worker_plan import WorkerPlan, shared_keys

_GONE: Final = Incompatibility(
    "problem",
    "unknown_task",
    "no such task is declared",
    "Keep the task until those jobs have run, or give its successor the old name with name=. "
    "If another service runs it, declare it with jobs.remote",
)
_REMOTE: Final = Incompatibility("unchecked", "remote_task", "the task is remote, so only its own service can check it")
_FOREIGN: Final = Incompatibility(
    "unchecked",
    "unknown_task",
    "no such task is declared, but the queue may be another service's",
    "If it is, declare the task with jobs.remote. Otherwise keep it until those jobs have run",
)
_KEEP_RETURN_TYPE: Final = "Keep the task's return type until those flows have ended"


def _undeclared(queue_name: str) -> Incompatibility:
    return Incompatibility(
        "problem",
        "undeclared_queue",
        f"its queue {queue_name[:80]!r} is not declared, so no worker would send it",
        "Name that queue in Jobs(queues=...) and give it a worker, until those flows have ended",
    )


def _undescribed(task: TaskDefinition, call: Call) -> Incompatibility | None:
    name = undescribed_class(call, task.function)
    if name is None:
        return None
    return Incompatibility(
        "unchecked",
        "arguments",
        f"its sender has not described {name}, so a change of that class could give the job a wrong value",
        "Do not renumber an enum or reorder a named tuple until those jobs have run",
    )


@dataclass(frozen=True, kw_only=True)
class JobsDeployment(Deployment):
    """The `Deployment` of a `Jobs`. If `is_whole` is false, only the worker's chosen queues are checked."""

    has_progress = True
    has_flows = True
    refuses_plain_result_log = True

    tasks: TaskRegistry
    plan: WorkerPlan  # The queues that it consumes, and the schedules that it sends.
    is_whole: bool

    def worker_queues(self) -> list[str]:
        targets = [on_failure.queue_name for _, _, on_failure in self._on_failures()]
        return [*self.work.used_queues, *targets]

    def sender_queues(self) -> list[str]:
        return sorted(self.tasks.named_queues()) if self.is_whole else []

    async def abandoned_queues(self, client: BaseClient[Any], /) -> list[QueueDescription]:
        if not self.is_whole:
            return []
        return await find_abandoned_queues(client, self._application)

    def keeps_results(self, queue_name: str) -> bool:
        return any(task.keep_result for task in self.tasks.sent_to(queue_name))

    def promises_result(self, call: Call, /) -> bool:
        return promises_result(call)

    def misfit(self, queue_name: str, call: Call) -> Incompatibility | None:
        """Return why this code could not run a waiting call, or None."""
        task = self.tasks.get(call.task)
        if task is None:
            return self._unknown(queue_name, call.task)
        verdict = self.tasks.judge(call)
        return incompatibility_of(task, verdict) or _undescribed(task, verdict.call)

    def unreadable_result(self, record: bytes, *, is_encrypted: bool) -> UnreadableResult | None:
        if b'"is_typed":true' not in record:  # Most results are plain, and need no decoding.
            return None
        try:
            outcome = decode_outcome(record)
        except ValueError, RecursionError:  # Another program has written it.
            return None
        if is_encrypted:
            outcome = outcome.presumed_encrypted()
        try:
            outcome.read_value(self.tasks.returns_of(outcome.returned_by or outcome.task))
        except JobFailed as failure:
            misfit = Incompatibility("problem", "result", failure.error, _KEEP_RETURN_TYPE)
            return UnreadableResult(outcome.task, outcome.id, outcome.call_id, misfit)
        return None

    def flow_queues(self) -> list[str]:
        return sorted(self._declared_queues)

    def planned_misfit(self, queue_name: str, call: Call, /) -> Incompatibility | None:
        """Like `misfit`, for a call that a flow has yet to enqueue."""
        if self.is_whole and queue_name not in self._declared_queues:
            is_known = self.tasks.get(call.task) is not None
            return _undeclared(queue_name) if is_known else self._unknown(queue_name, call.task)
        # The tasks of other queues are for the checks of their own workers.
        return self.misfit(queue_name, call) if queue_name in self.work.queue_names else None

    @cached_property
    def _declared_queues(self) -> set[str]:
        return self.tasks.declared_queues()

    def _unknown(self, queue_name: str, task_name: str) -> Incompatibility:
        """Tell a removed task from another service's."""
        if self.tasks.is_remote(queue_name, task_name):
            return _REMOTE
        is_own_queue = queue_name in self.work.queue_names or queue_name in self.settings.queues
        if is_own_queue or self._application.owns_task(task_name):
            return _GONE
        return _GONE if not package_of(task_name) and self._owns_plain_names else _FOREIGN

    @cached_property
    def _owns_plain_names(self) -> bool:
        """Whether a name without a package is more likely this application's than another's."""
        has_plain_name = any(not package_of(task.name) for task in self.tasks)
        return has_plain_name or bool(self.settings.queue_prefix)

    @cached_property
    def _application(self) -> QueueOwnership:
        return jobs_application(self.settings, self.tasks, self.work.queue_names)

    def needs(self) -> Iterator[WorkerPermission]:
        for _, name, on_failure in self._on_failures():
            purpose = f"enqueue the on_failure of {name}"
            yield WorkerPermission("send", self.settings.queue(on_failure.queue_name), purpose)
            if on_failure.task.unique is not None:
                yield WorkerPermission("send", self.settings.queue(RESULTS_LOG), purpose)
                yield WorkerPermission("receive", self.settings.queue(RESULTS_LOG), purpose)

    def findings(self, queues: Mapping[str, QueueSummary]) -> Iterator[Finding]:
        yield from self.plan.findings(self.settings, self.tasks)
        for queue_name in self.work.queue_names:
            queue = self.settings.queue(queue_name)
            # A unique task cannot merge its calls if another task has keys in the same queue.
            for name, other in shared_keys(self.tasks, queue_name, queues.get(queue)):
                yield Finding("note", "keys", queue, own_queue_advice(name, other))
        for queue_name, name, on_failure in self._on_failures():
            source = queues.get(self.settings.queue(queue_name))
            target = queues.get(self.settings.queue(on_failure.queue_name))
            if source and target and (text := on_failure_problem(name, on_failure, source, target)):
                yield Finding("problem", "unfit_queue", target.name, text)

    def _on_failures(self) -> Iterator[tuple[str, str, OnFailure]]:
        """Yield each `on_failure` that the worker may enqueue, after the failed task's queue and name."""
        for queue_name in self.work.queue_names:
            for task in self.tasks.sent_to(queue_name):
                if task.on_failure is not None:
                    yield queue_name, task.name, task.on_failure
