"""Tasks for any Python service. `docs/tasks/tasks.md` is the guide.

A *task* is a declared function, and a *job* is one call of it that has been enqueued.

    app               the public `Jobs`: declares tasks, finds jobs and creates workers
    task              the public `Task`: turns a call into a message
    job               the public `Job`: the handle of one call
    batch             the public `Batch`: collects calls
    flows/            the public `Flow` (a workflow), and what workers do with one
    context           `current` and `Retry`, which a running task uses
    on_failure        enqueues the task that follows a dead job, with the public `Failure`
    definitions       checks what a task declares
    outcomes          the record of how a job ended, and how `Job.result` reads it
    cluster_backend   sends and tracks jobs through a cluster
    bulk              sends the calls of a batch
    unique            coalesces calls of a unique task into a job that is still waiting
    coalescing_rules  decides whether that job can take the call
    testing           records and runs jobs without a cluster
    handler           runs jobs in a worker
    worker_plan       what a worker consumes and sends
    abandoned_queues  finds queues that still store jobs, although no task names them
    deployment        describes a worker to the pre-deploy check
    checking/         tells before a deploy whether the code fits the cluster
    calls/            calls as messages, and the tools' operations on them, without the application's code
    core/             the code that this package shares with the Django backend
    values/           writes typed values as JSON, and reads them by annotations
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftq.base.installation import require_own_client

if TYPE_CHECKING:
    from raftq.errors import InvalidCall, JobFailed, JobNotFound, Timeout
    from raftq.jobs.app import Jobs
    from raftq.jobs.batch import Batch
    from raftq.jobs.calls.job_progress import Progress
    from raftq.jobs.context import Context, Retry, current
    from raftq.jobs.core.findings import CheckReport, Finding
    from raftq.jobs.flows.flow import Flow
    from raftq.jobs.job import Job
    from raftq.jobs.on_failure import Failure
    from raftq.jobs.task import AsyncTask, Task
    from raftq.jobs.testing import Recorded, RecordedCall
    from raftq.worker.control import Aborted, Superseded

__all__ = [
    "Aborted",
    "AsyncTask",
    "Batch",
    "CheckReport",
    "Context",
    "Failure",
    "Finding",
    "Flow",
    "InvalidCall",
    "Job",
    "JobFailed",
    "JobNotFound",
    "Jobs",
    "Progress",
    "Recorded",
    "RecordedCall",
    "Retry",
    "Superseded",
    "Task",
    "Timeout",
    "current",
]

_MODULES = {
    "jobs.calls.job_progress": "Progress",
    "errors": "InvalidCall JobFailed JobNotFound Timeout",
    "jobs.app": "Jobs",
    "jobs.batch": "Batch",
    "jobs.core.findings": "CheckReport Finding",
    "jobs.context": "Context Retry current",
    "jobs.on_failure": "Failure",
    "jobs.flows.flow": "Flow",
    "jobs.job": "Job",
    "jobs.task": "AsyncTask Task",
    "worker.control": "Aborted Superseded",
}
_TESTING = {"jobs.testing": "Recorded RecordedCall"}
"""Only tests need these, so they load by themselves."""

if not TYPE_CHECKING:  # A type checker that saw this would accept any misspelt name.

    def __getattr__(name: str) -> object:
        """Import all public names at the first use of one. The tools that need only `calls` then load no tasks."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        require_own_client(__name__)
        modules = _TESTING if name in _TESTING["jobs.testing"].split() else _MODULES
        for path, names in modules.items():
            module = import_module(f"raftq.{path}")
            globals().update({each: getattr(module, each) for each in names.split()})
        return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
