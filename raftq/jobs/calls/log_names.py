"""The names of the auxiliary logs of a task application, and of its queue of flows.

In the cluster, each name follows the application's `queue_prefix`. The logs store records, and never jobs.
If the application may not create them, errors and checks give an administrator the `create_command`.
"""

from typing import Final

from raftq.base.text.commands import queue_command, with_options
from raftq.jobs.calls import flow_queues

RESULTS_LOG: Final = "raftq-results"
ABORTS_LOG: Final = "raftq-aborts"
PROGRESS_LOG: Final = "raftq-progress"
SCHEDULES_LOG: Final = "raftq-schedules"
"""Only earlier releases have written it."""
FAILURES_LOG: Final = "raftq-failures"
JOURNAL_LOG: Final = "raftq-journal"
APPLICATION_LOGS: Final = (RESULTS_LOG, ABORTS_LOG, PROGRESS_LOG, SCHEDULES_LOG, FAILURES_LOG, JOURNAL_LOG)

FLOWS_QUEUE: Final = flow_queues.NAME
"""Has one message for each flow. These are jobs, but they stay in flight while they wait for their steps."""

_ONE_RECORD_PER_JOB: Final = "--index-keys --keep-last 1 --forget-keys"
CREATE_FLAGS: Final = {
    ABORTS_LOG: f"{_ONE_RECORD_PER_JOB} --retain-seconds 365d",
    PROGRESS_LOG: f"{_ONE_RECORD_PER_JOB} --retain-seconds 7d",
    FAILURES_LOG: "--retain-seconds 7d --retain-bytes 16MiB",
    JOURNAL_LOG: "--retain log --index-keys --forget-keys --max-message-bytes 16MiB",
    FLOWS_QUEUE: "--delivery-limit 0 --dedup-window 1d --max-message-bytes 4MiB",
}


def create_command(prefix: str, name: str, *, is_encrypted: bool) -> str:
    """Return the command that creates one of the names in `CREATE_FLAGS`."""
    command = queue_command("create", prefix + name, *CREATE_FLAGS[name].split())
    return with_options(command, ["--encrypted"]) if is_encrypted else command


def is_application_log(queue: str) -> bool:
    return queue.endswith(APPLICATION_LOGS)
