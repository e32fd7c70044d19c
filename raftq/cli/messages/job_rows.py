"""What `raftq job list` keeps of each job until it has sorted them.

A few compressed bytes in a queue can be a call of 16 MiB, so the list keeps no message. It keeps a short line
for text. For JSON it keeps arguments up to a total size, and reads the others again when it prints them.
"""

from typing import Any, Final, NamedTuple

from raftq.base.limits import KIB, MIB
from raftq.base.text.commands import quoted
from raftq.cli.framework.output import iso
from raftq.cli.messages.job_output import arguments_map, job_map, shortened
from raftq.jobs.calls.decoding import TOO_LARGE, whole_decoded_bytes
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.flows.overview import listed_arguments
from raftq.jobs.calls.ids import JobId
from raftq.jobs.calls.seen import MessageLocation, SeenJob

KEPT_BYTES_MAX: Final = 64 * MIB
_SMALL_BYTES: Final = 4 * KIB
"""Arguments of this size are always kept, because a request for each would make long lists slow."""
_ABSENT_ARGUMENTS: Final[dict[str, Any]] = {"args": [TOO_LARGE], "kwargs": {}, "argument_names": []}


class JobRow(NamedTuple):
    """A listed job, with its `line` of text or its JSON `fields`."""

    id: JobId
    place: MessageLocation
    state: str
    enqueued_at: float
    line: str = ""
    fields: dict[str, Any] | None = None
    arguments_at: MessageLocation | None = None
    """The job's message, if `fields` lacks the arguments."""
    kept_bytes: int = 0


class RowMaker:
    """Makes the rows of one list."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._free_bytes = KEPT_BYTES_MAX

    def row_of(self, job: SeenJob) -> JobRow:
        row = JobRow(job.id, job.place, job.state, job.enqueued_at)
        if not self._as_json:
            return row._replace(line=_line_of(job))
        message = job.held.message
        size = whole_decoded_bytes(message.body)
        if size <= max(self._free_bytes, _SMALL_BYTES):
            self._free_bytes -= size
            return row._replace(fields=job_map(job))
        location = MessageLocation(message.queue, message.partition, message.offset)
        return row._replace(fields=job_map(job, _ABSENT_ARGUMENTS), arguments_at=location)


async def read_arguments(finder: JobFinder, row: JobRow) -> dict[str, Any] | None:
    """Return the fields that a row lacks, or None if its message is gone. Raises: RaftqError."""
    if row.arguments_at is None:
        return {}
    job = await finder.at(row.arguments_at)
    # A dead letter that has been retried meanwhile has another position in its id.
    return arguments_map(job) if job and job.id.token == row.id.token else None


def _line_of(job: SeenJob) -> str:
    """Return a job's line. A table would fold the ids on a terminal, so that they could not be copied."""
    # Its sender chose the last part of the id, and users paste it into commands.
    parts = [quoted(str(job.id)), f"{job.state:9}", f"{job.call.task}({shortened(listed_arguments(job))})"]
    if job.due:
        parts.append(f"due {iso(job.due)}")
    if job.state == "succeeded":
        parts.append(f"enqueued {iso(job.enqueued_at)}")
    if job.state in {"dead", "retrying"}:
        parts.append(shortened(": ".join(filter(None, (job.cause, job.detail.error)))))
    return "  ".join(parts)
