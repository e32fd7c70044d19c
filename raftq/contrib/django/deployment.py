"""Describes a backend's worker to a check."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raftq.calls.format import Call
from raftq.client.results import QueueSummary
from raftq.contrib.django.checks import cache_problems
from raftq.contrib.django.declared import UnknownTask, find_task
from raftq.contrib.django.options import Options
from raftq.contrib.django.queues import outbox_problem
from raftq.jobs.checking.deployment import Deployment, Misfit, Need
from raftq.jobs.checking.signatures import signature_misfit
from raftq.jobs.core.findings import Finding
from raftq.jobs.core.task_options import Declaration
from raftq.worker.logs import describe

_KEEP_TASK: Final = (
    "Keep the task importable under that name until those jobs have run. Its module may need an "
    'entry in OPTIONS["imports"]'
)


@dataclass(frozen=True, kw_only=True)
class DjangoDeployment(Deployment):
    """`all_queues` has the names of the backend's queues, for all of which a worker relays the outbox."""

    settings: Options
    all_queues: Sequence[str]
    _tasks: dict[str, Declaration | Misfit] = field(default_factory=dict)
    """By path. Looking for an unknown task parses its module, which is too slow for each job."""

    def new_queue(self, queue_name: str) -> dict[str, Any]:
        return self.settings.new_queue(queue_name)

    def keeps_results(self, queue_name: str) -> bool:
        del queue_name
        return self.settings.results is True

    def misfit(self, queue_name: str, call: Call) -> Misfit | None:
        del queue_name
        if call.task not in self._tasks:
            self._tasks[call.task] = self._find(call.task)
        found = self._tasks[call.task]
        return found if isinstance(found, Misfit) else signature_misfit(found, call)

    def _find(self, path: str) -> Declaration | Misfit:
        try:
            return self.settings.declaration(find_task(path))
        except UnknownTask:
            reason = "no such task is declared"
        except Exception as error:
            reason = f"the task cannot be loaded: {describe(error)}"
        return Misfit("problem", "unknown_task", reason, _KEEP_TASK)

    def needs(self) -> Iterator[Need]:
        if self.settings.outbox is not None:
            for name in self.all_queues:
                yield Need("send", self.settings.queue(name), "relay the outbox")

    def findings(self, queues: Mapping[str, QueueSummary]) -> Iterator[Finding]:
        yield from cache_findings(self.settings)
        if self.settings.outbox is None:
            return
        for name in map(self.settings.queue, self.work.queue_names):
            if name in queues and (problem := outbox_problem(queues[name])):
                yield Finding("problem", "unfit_queue", name, problem)


def cache_findings(options: Options) -> Iterator[Finding]:
    for problem in cache_problems(options.results_cache):
        yield Finding("note", "options", "", f"the cache {options.results!r} {problem}")
