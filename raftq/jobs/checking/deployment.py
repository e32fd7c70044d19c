"""What a check needs to know of the new code, whichever API has declared its tasks."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from raftq.calls.format import Call
from raftq.client.client import BaseClient
from raftq.client.results import DEFAULT_SUBSCRIPTION, QueueDescription, QueueSummary
from raftq.jobs.core.findings import Finding, Kind
from raftq.jobs.core.queue_rules import abandoned_queue
from raftq.jobs.core.settings import Settings
from raftq.jobs.core.workload import Workload
from raftq.worker import Schedule


class Need(NamedTuple):
    """A permission on a queue of the cluster. `purpose` continues "which it needs to"."""

    permission: str
    queue: str
    purpose: str
    subscription: str | None = None


class Misfit(NamedTuple):
    """Why the new code would not run a job. The other fields are those of its `Finding`."""

    kind: Kind
    name: str
    reason: str
    remedy: str = ""


@dataclass(frozen=True, kw_only=True)
class Deployment(ABC):
    """A worker that has not started. A `queue_name` is the application's, without the prefix."""

    has_progress: ClassVar[bool] = False
    """Whether its tasks can report progress."""
    has_flows: ClassVar[bool] = False
    """Whether its workers run flows."""

    settings: Settings
    work: Workload
    other_schedules: Sequence[Schedule]
    """Those of `--schedule`, whose queues the worker does not create."""
    subscription: str = DEFAULT_SUBSCRIPTION

    @property
    def schedules(self) -> list[Schedule]:
        return [*(each.schedule for each in self.work.schedules), *self.other_schedules]

    @abstractmethod
    def new_queue(self, queue_name: str) -> dict[str, Any]:
        """Return the options that the application would create a queue with."""

    @abstractmethod
    def misfit(self, queue_name: str, call: Call) -> Misfit | None:
        """Judge a job without running it. This may import and call the application's code."""

    @abstractmethod
    def keeps_results(self, queue_name: str) -> bool:
        """Whether the code asks for results of this queue in the log of results."""

    @abstractmethod
    def needs(self) -> Iterable[Need]:
        """Return the permissions that the worker needs besides those for jobs, ticks and results."""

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

    def planned_misfit(self, _queue_name: str, _call: Call, /) -> Misfit | None:
        """Judge a call that a flow has yet to send, as `misfit` judges a job."""
        return None

    def promises_result(self, _call: Call, /) -> bool:
        """Whether a job's sender has asked for a result, whatever the new code declares."""
        return False

    @abstractmethod
    async def abandoned_queues(self, client: BaseClient[Any], /) -> list[QueueDescription]:
        """Return the application's queues that hold jobs, although no task names them."""

    def abandoned_finding(self, queue: QueueDescription) -> Finding:
        return abandoned_queue(queue, self.settings)
