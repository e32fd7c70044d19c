"""Tasks for any Python service. `docs/guide/tasks.md` is the guide.

A *task* is a declared function, and a *job* is one call of it that has been enqueued.

    app          the public `Jobs`: declares tasks, finds jobs and creates workers
    task         the public `Task`: turns a call into a message
    job          the public `Job`: the handle of one call
    batch        the public `Batch`: collects calls
    flows        the public `Flow` (a workflow), and what workers do with one
    context      `current` and `Retry`, which a running task uses
    running      the job that the calling code belongs to
    failure      the public `Failure`: describes the failed job to its `on_failure` task
    reporting    validates a task's progress reports
    definitions  checks what a task declares
    on_failure   enqueues the task that follows a dead job
    outcomes     the record of how a job ended, and how `Job.result` reads it
    cluster      sends and tracks jobs through a cluster
    bulk         sends the calls of a batch
    unique       coalesces calls of a unique task into a job that is still waiting
    testing      records and runs jobs without a cluster
    handler      runs jobs in a worker
    worker_plan  what a worker consumes and sends
    deployment   describes a worker to the pre-deploy check
    checking     tells before a deploy whether the code fits the cluster
    draining     stands in for a worker in the testing mode
    core         the code that this package shares with the Django backend
    values       writes typed values as JSON, and reads them by annotations
"""

from raftq.calls.progress import Progress
from raftq.errors import InvalidCall, JobFailed, JobNotFound, Timeout
from raftq.jobs.app import Jobs
from raftq.jobs.batch import Batch
from raftq.jobs.checking.report import CheckReport
from raftq.jobs.context import Context, Retry, current
from raftq.jobs.core.findings import Finding
from raftq.jobs.failure import Failure
from raftq.jobs.flows.flow import Flow
from raftq.jobs.job import Job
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
