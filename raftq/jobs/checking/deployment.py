"""The interface through which the pre-deploy check (`--check`) learns about the new code.

`Jobs` and the Django backend each implement `Deployment`, so that the check serves both.

The check never calls a task. It words a worker's verdict on each call instead.
A job that a worker would not run is a problem. One that it would run is unchecked if its meaning is in doubt.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple

from raftq import QueueDescription, QueueSummary
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.internal.control_requests import BaseClient
from raftq.jobs.calls.format import Call
from raftq.jobs.core.app_settings import Settings
from raftq.jobs.core.call_verdicts import CallVerdict, foreseen_behind
from raftq.jobs.core.findings import Finding, Kind
from raftq.jobs.core.startup import abandoned_queue
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.workload import Workload
from raftq.jobs.values.value_free import describe_without_values
from raftq.worker import Schedule

_KEEP_ARGUMENTS: Final = (
    "Keep the old task until those jobs have run, and give the changed one a new name. "
    "Or add parameters only at the end, with defaults"
)


class WorkerPermission(NamedTuple):
    """A permission that the worker needs on a queue. `purpose` completes "which it needs to ..."."""

    permission: str
    queue: str
    purpose: str
    subscription: str | None = None


class Incompatibility(NamedTuple):
    """The reason why the new code would not run a job. `kind`, `name` and `remedy` are as in `Finding`."""

    kind: Kind
    name: str
    reason: str
    remedy: str = ""
    value_free_reason: str = ""
    """It replaces a `reason` that may quote an argument, for a job in an encrypted queue."""

    def without_values(self) -> "Incompatibility":
        return self._replace(reason=self.value_free_reason or self.reason)


class UnreadableResult(NamedTuple):
    """A stored result that the new code could not read."""

    task: str
    job_id: str
    call_id: str | None
    misfit: Incompatibility


@dataclass(frozen=True, kw_only=True)
class Deployment(ABC):
    """Describes a worker that is about to be deployed. A `queue_name` is without the application's prefix."""

    has_progress: ClassVar[bool] = False
    """Whether its tasks can report progress."""
    has_flows: ClassVar[bool] = False
    """Whether its workers run flows, and its tasks can have typed results."""
    refuses_plain_result_log: ClassVar[bool] = False
    """Whether its senders refuse an encrypted task whose result would go to a plain log, rather than encrypt it."""

    settings: Settings
    work: Workload
    other_schedules: Sequence[Schedule]
    """The schedules of `--schedule`, whose queues the worker does not create."""
    subscription: str = DEFAULT_SUBSCRIPTION

    @property
    def schedules(self) -> list[Schedule]:
        return [*(each.schedule for each in self.work.schedules), *self.other_schedules]

    @abstractmethod
    def misfit(self, queue_name: str, call: Call) -> Incompatibility | None:
        """Return why the new code could not run a job, or None. This may import and call application code."""

    @abstractmethod
    def keeps_results(self, queue_name: str) -> bool:
        """Return whether the code stores results of this queue's jobs in the result log."""

    @abstractmethod
    def needs(self) -> Iterable[WorkerPermission]:
        """Return the permissions that the worker needs besides those for jobs, schedules and results."""

    @abstractmethod
    def findings(self, queues: Mapping[str, QueueSummary]) -> Iterable[Finding]:
        """Apply the rules that only this API has. `queues` is by the names in the cluster."""

    def worker_queues(self) -> list[str]:
        """Return the names of the queues that the worker creates if they are missing."""
        return self.work.used_queues

    def sender_queues(self) -> list[str]:
        """Return the names of further queues to which the application sends."""
        return []

    def flow_queues(self) -> list[str]:
        """Return the names of the queues to which its flows may send."""
        return []

    def planned_misfit(self, _queue_name: str, _call: Call, /) -> Incompatibility | None:
        """Return why the new code could not run a call that a flow has yet to send, or None."""
        return None

    def unreadable_result(self, record: bytes, *, is_encrypted: bool) -> UnreadableResult | None:
        """Read a record of the result log as the new code would, and say if that fails."""
        del record, is_encrypted
        return None

    def promises_result(self, _call: Call, /) -> bool:
        """Whether a job's sender has asked for a result, whatever the new code declares."""
        return False

    @abstractmethod
    async def abandoned_queues(self, client: BaseClient[Any], /) -> list[QueueDescription]:
        """Return the application's queues that store jobs, although no task names them."""

    def abandoned_finding(self, queue: QueueDescription) -> Finding:
        return abandoned_queue(queue, self.settings)


def incompatibility_of(task: DeclaredTask, verdict: CallVerdict) -> Incompatibility | None:
    """Return why the job would wait or fail, or else what is in doubt."""
    call, wait_reason, refusal = verdict
    if wait_reason or refusal:
        reason = wait_reason or str(refusal)
        value_free = describe_without_values(refusal) if refusal and reason == str(refusal) else ""
        return Incompatibility("problem", "arguments", reason, _KEEP_ARGUMENTS, value_free)
    return _behind_decorators(task, call)


def _behind_decorators(task: DeclaredTask, call: Call) -> Incompatibility | None:
    found = foreseen_behind(task, call)
    if found is None:
        return None
    if found.is_change:
        return Incompatibility("problem", "arguments", found.reason, _KEEP_ARGUMENTS)
    reason = f"unless a decorator changes the arguments, {found.reason}"
    return Incompatibility("unchecked", "arguments", reason)
