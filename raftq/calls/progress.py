"""Defines a job's progress report and its stored record, and reads it for the tools.

A task reports with `Context.report`. The last report of each job is kept in the log of progress (`job_logs`).
"""

from dataclasses import dataclass
from typing import Any

from raftq.calls.job_logs import ApplicationInfo, JobLog, JobRecord, JobRef, find_application
from raftq.calls.log_names import PROGRESS_LOG
from raftq.calls.seen import SeenJob
from raftq.client.client import BaseClient


@dataclass(frozen=True, slots=True)
class Progress:
    """The arguments of a job's last stored `report`.

    Attributes:
        done: How much of the work is done.
        of: How much there is in all, or None.
        cursor: Where the next attempt can resume, or None.
    """

    done: float
    of: float | None = None
    cursor: Any = None


class ProgressRecord(JobRecord, frozen=True, kw_only=True):
    """A report, and the attempt that has made it."""

    attempt: str
    done: int | float
    of: int | float | None = None
    cursor: Any = None

    @property
    def progress(self) -> Progress:
        return Progress(self.done, self.of, self.cursor)


ProgressLog = JobLog[ProgressRecord]


def progress_log(client: BaseClient[Any], application: ApplicationInfo) -> ProgressLog:
    return JobLog(client, application, PROGRESS_LOG, ProgressRecord, retention="7d")


async def read_progress(client: BaseClient[Any], job: SeenJob) -> Progress | None:
    """Return the progress of a job that a tool has found, if it has any. Raises: RaftqError."""
    log = progress_log(client, await find_application(client, job.place.queue))
    record = await log.record_of(JobRef.of_seen(job))
    return None if record is None else record.progress
