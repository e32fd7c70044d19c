"""Describes a Django backend's worker to the pre-deploy check (`manage.py raftq_worker --check`).

It tells the check which queues and permissions the worker needs, and whether it could run a waiting task.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any, Final

from django import db
from django.apps import apps

from raftq import QueueDescription, QueueSummary
from raftq.client.internal.control_requests import BaseClient
from raftq.contrib.django.backend_options import BackendOptions, cache_problem
from raftq.contrib.django.backend_queues import opened, outbox_problem
from raftq.contrib.django.declared import UnknownTask, find_task
from raftq.contrib.django.outbox.rows import OutboxRows, possible_outboxes
from raftq.errors import RaftqError
from raftq.jobs.abandoned_queues import QueueOwnership, find_abandoned_queues, package_of
from raftq.jobs.calls.format import Call
from raftq.jobs.checking.deployment import Deployment, Incompatibility, WorkerPermission, incompatibility_of
from raftq.jobs.checking.incompatible_jobs import Backlog
from raftq.jobs.core.call_verdicts import judge_call
from raftq.jobs.core.findings import Finding
from raftq.jobs.core.task_options import DeclaredTask
from raftq.worker.worker_log import describe

_KEEP_TASK: Final = (
    "Keep the task importable under that name until those jobs have run. Its module may need an "
    'entry in OPTIONS["imports"]'
)


@dataclass(frozen=True, kw_only=True)
class DjangoDeployment(Deployment):
    """The `Deployment` of a backend. Every worker relays the outbox for `all_queues`, the backend's queues."""

    settings: BackendOptions
    alias: str
    all_queues: Sequence[str]
    project_queues: Sequence[str] | None = None
    """The names in the cluster of all backends' queues. If given, the check looks for abandoned queues."""
    _tasks: dict[str, DeclaredTask | Incompatibility] = field(default_factory=dict)
    """By path. Looking for an unknown task parses its module, which is too slow for each job."""

    def keeps_results(self, queue_name: str) -> bool:
        del queue_name
        return self.settings.results is True

    def misfit(self, queue_name: str, call: Call) -> Incompatibility | None:
        """Return why this code could not run a waiting call, or None."""
        del queue_name
        if call.task not in self._tasks:
            self._tasks[call.task] = self._find(call.task)
        found = self._tasks[call.task]
        if isinstance(found, Incompatibility):
            return found
        return incompatibility_of(found, judge_call(found, call))

    def _find(self, path: str) -> DeclaredTask | Incompatibility:
        try:
            return self.settings.declaration(find_task(path))
        except UnknownTask:
            reason = "no such task is declared"
        except Exception as error:
            reason = f"the task cannot be loaded: {describe(error)}"
        return Incompatibility("problem", "unknown_task", reason, _KEEP_TASK)

    async def abandoned_queues(self, client: BaseClient[Any], /) -> list[QueueDescription]:
        if self.project_queues is None:
            return []
        packages = {package_of(task.name) for task in self.work.tasks}
        packages.update(app.name.partition(".")[0] for app in apps.get_app_configs())
        application = QueueOwnership(
            prefix=self.settings.queue_prefix,
            in_use=self.project_queues,
            owns_task=lambda name: package_of(name) in packages,
        )
        return await find_abandoned_queues(client, application)

    def abandoned_finding(self, queue: QueueDescription) -> Finding:
        name = self.settings.queue_name(queue.name)
        remedy = f"Unless it is another project's, list {name!r} in QUEUES until it is empty"
        return super().abandoned_finding(queue)._replace(remedy=remedy)

    def read_outbox(self) -> list[Backlog]:
        """Check the outbox's unsent rows for the worker's queues as if they were jobs. It blocks."""
        outboxes = possible_outboxes(self.alias, self.settings)
        backlogs = []
        for rows, name in product(outboxes, self.work.queue_names):
            # A tally of the calls that were checked.
            backlog = Backlog(self.settings.queue(name), is_outbox=True)
            try:
                backlog.must_be_read = rows.has_table()  # A table that has yet to be created has no rows.
                for body in rows.bodies(name) if self._expects_table(rows) else ():
                    backlog.add_body(opened(self.settings, body), self, lambda call: call.id)
            except (db.Error, RaftqError) as error:  # The database may be down, or a key be missing.
                backlog.refusal = describe(error)
            backlogs.append(backlog)
        return backlogs

    def _expects_table(self, rows: OutboxRows) -> bool:
        return rows.database == self.settings.outbox or rows.has_table()

    def needs(self) -> Iterator[WorkerPermission]:
        if possible_outboxes(self.alias, self.settings):
            for name in self.all_queues:
                yield WorkerPermission("send", self.settings.queue(name), "relay the outbox")

    def findings(self, queues: Mapping[str, QueueSummary]) -> Iterator[Finding]:
        if problem := cache_problem(self.settings.results_cache):
            yield Finding("problem", "options", "", f"the cache {self.settings.results!r} {problem}")
        if not possible_outboxes(self.alias, self.settings):
            return
        for name in map(self.settings.queue, self.work.queue_names):
            if name in queues and (problem := outbox_problem(queues[name])):
                yield Finding("problem", "unfit_queue", name, problem)
