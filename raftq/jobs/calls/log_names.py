"""The names of the auxiliary logs of a task application, and of its queue of flows.

In the cluster, each name follows the application's `queue_prefix`. The logs store records, and never jobs.
If the application may not create them, errors and checks give an administrator the `create_command`.

Everything that assesses the health of a queue must recognize a queue of flows (`holds_flows`).
A flow stays in flight for as long as it waits for its jobs, which may be weeks, and passes from
worker to worker meanwhile. So its age, its time in flight and its redeliveries show no fault. A flow
that is dead, or that waits for a worker, is assessed like any job.
"""

from typing import Final

from raftq.base.reserved_names import LONG_RUNNING_QUEUE_SUFFIX, is_long_running
from raftq.base.text.shell_commands import queue_command, with_options
from raftq.errors import InvalidArgument

NAME: Final = LONG_RUNNING_QUEUE_SUFFIX
"""It follows the application's prefix."""

RESULTS_LOG: Final = "raftq-results"
ABORTS_LOG: Final = "raftq-aborts"
PROGRESS_LOG: Final = "raftq-progress"
SCHEDULES_LOG: Final = "raftq-schedules"
"""Only earlier releases have written it."""
FAILURES_LOG: Final = "raftq-failures"
JOURNAL_LOG: Final = "raftq-journal"
APPLICATION_LOGS: Final = (RESULTS_LOG, ABORTS_LOG, PROGRESS_LOG, SCHEDULES_LOG, FAILURES_LOG, JOURNAL_LOG)

FLOWS_QUEUE: Final = NAME
"""Has one message for each flow. These are jobs, but they stay in flight while they wait for their steps."""

_ONE_RECORD_PER_JOB: Final = "--index-keys --keep-last 1 --forget-keys"
CREATE_FLAGS: Final = {
    ABORTS_LOG: f"{_ONE_RECORD_PER_JOB} --retain-seconds 365d",
    PROGRESS_LOG: f"{_ONE_RECORD_PER_JOB} --retain-seconds 7d",
    FAILURES_LOG: "--retain-seconds 7d --retain-bytes 16MiB",
    JOURNAL_LOG: "--retain log --index-keys --forget-keys --max-message-bytes 16MiB",
    FLOWS_QUEUE: "--delivery-limit 0 --dedup-window 1d --max-message-bytes 4MiB",
}


def holds_flows(queue: str) -> bool:
    return is_long_running(queue)


def refuse_plans(queue: str) -> None:
    """Refuse a queue of flows, for tools that cancel any message and cannot tell if a flow has begun.

    Raises: InvalidArgument.
    """
    if holds_flows(queue):
        raise InvalidArgument(
            f"the queue {queue!r} holds flows, whose jobs would go on; stop one with `raftq job abort ID`"
        )


def create_command(prefix: str, name: str, *, is_encrypted: bool) -> str:
    """Return the command that creates one of the names in `CREATE_FLAGS`."""
    command = queue_command("create", prefix + name, *CREATE_FLAGS[name].split())
    return with_options(command, ["--encrypted"]) if is_encrypted else command


def is_application_log(queue: str) -> bool:
    return queue.endswith(APPLICATION_LOGS)
