"""Tells an `on_failure` task which job has failed, and why.

This information is part of the call's body, so it is encrypted with the arguments.
"""

from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from raftq.base.text.display import start_of
from raftq.jobs.calls.format import Call, FailedJob, encode
from raftq.jobs.core.queues import OutgoingCall

_ERROR_LENGTH_MAX: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Describes the failed job to its `on_failure` task; see `Context.failure`.

    Attributes:
        job_id: Its id, for `Jobs.get` and `raftq job show`.
        task: The name of its task.
        error: The type and text of its last exception, cut to at most 1,000 characters.
    """

    job_id: str
    task: str
    error: str


def failure_in(call: Call) -> Failure | None:
    """Return the failure that has led to this call, if it names one."""
    failed = call.failed_job
    return None if failed is None else Failure(**failed)


def with_failure(outgoing: OutgoingCall, failure: Failure, bytes_max: int) -> OutgoingCall:
    """Add as much of the failure to a call as fits into a body of this size.

    The arguments come first: a call that its queue refuses would keep the failed job in flight for ever.
    """
    error = start_of(failure.error, _ERROR_LENGTH_MAX)
    while True:
        failed = FailedJob(job_id=failure.job_id, task=failure.task, error=error)
        call = replace(outgoing.call, failed_job=failed)
        body = encode(call)
        if len(body) <= bytes_max:
            return outgoing._replace(call=call, body=body)
        if not error:
            return outgoing
        error = error[: len(error) // 2]
