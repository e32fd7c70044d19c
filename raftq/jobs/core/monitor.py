"""Connects a worker to its application's abort log and progress log.

The generic worker (`raftq.worker`) knows only the `JobMonitor` protocol. This is its implementation for
`Jobs` and Django: it tells which jobs are aborted, and stores the progress that tasks report.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from raftq.base.task_groups import together
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.jobs.calls.aborts import abort_log
from raftq.jobs.calls.job_logs import JobRef
from raftq.jobs.calls.progress import first_job, progress_log
from raftq.jobs.core.abort_watch import AbortWatch
from raftq.jobs.core.log_tail import RecordRenewer
from raftq.jobs.core.progress_store import AttemptProgress, CheckedProgressLog
from raftq.jobs.core.settings import Settings, application_with
from raftq.worker.monitoring import AbortNack


class ApplicationMonitor:
    """A `JobMonitor` for the jobs in these queues of an application."""

    def __init__(self, client: BaseClient[Any], settings: Settings, queue_names: Sequence[str]) -> None:
        queues = [settings.queue(name) for name in queue_names]
        application = application_with(settings)
        aborts = abort_log(client, application)
        progress = progress_log(client, application)
        self._client = client
        self._aborts = AbortWatch(aborts, queues)
        # A renewer rewrites the records of unfinished jobs before retention deletes them.
        self._abort_renewal = RecordRenewer(aborts, queues, removes_ended=True, follows_letters=True)
        self._progress = CheckedProgressLog(progress)  # It checks permissions and encryption.
        self._progress_renewal = RecordRenewer(progress, queues, follows_letters=True)
        self.wait_until_ready = self._aborts.wait_until_ready
        self.is_aborted = self._aborts.is_aborted
        self.look_up = self._aborts.look_up
        self.has_abort = self._aborts.has_abort

    async def run(self, on_abort: Callable[[], None]) -> None:
        await together(
            [
                self._aborts.follow(on_abort),
                self._aborts.sweep(on_abort),
                self._abort_renewal.run(),
                self._progress_renewal.run(),
            ]
        )

    async def choose_nack(self, message: BaseMessage) -> AbortNack:
        return await self._aborts.choose_nack(_job_in(message))

    async def cancel(self, message: BaseMessage) -> None:
        await self._aborts.finish(_job_in(message))

    def progress_store(self, message: BaseMessage, is_held: Callable[[], Awaitable[bool]]) -> AttemptProgress:
        """Return one attempt's store. `is_held` confirms that this worker still has the job in flight."""
        return AttemptProgress(self._progress, _job_in(message), first_job(message), is_held)

    def may_have_progress(self, message: BaseMessage) -> bool:
        """Return whether to read stored progress. A first delivery has some only after a redrive or restore."""
        has_log = self._progress.is_used or not self._progress_renewal.is_log_absent
        return message.delivery_count > 1 or has_log


def _job_in(message: BaseMessage) -> JobRef:
    job = JobRef.of_message(message)
    assert job is not None, "only a call is aborted or reports progress"
    return job
