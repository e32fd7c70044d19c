"""Reads the outcomes that `raftq.jobs` and Django's tasks have stored in a log of results, for the tools.

`raftq.jobs.outcomes` and `raftq.contrib.django.records` write the records. Only the fields that tools show
are read.
"""

from contextlib import suppress
from typing import Any, Final

import msgspec

from raftq.calls.decoding import abridged, decode_record
from raftq.calls.ids import JobId
from raftq.calls.seen import MessageLocation
from raftq.client.client import BaseClient
from raftq.errors import InvalidArgument, JobNotFound, QueueNotFound

_RECORDS_MAX: Final = 20
"""The newest that are read of a job. Each attempt writes one or two, and the last ones count."""
_STATES: Final = {"acked": "succeeded", "SUCCESSFUL": "succeeded", "dead": "dead", "FAILED": "dead"}


class _RecordedPosition(msgspec.Struct):
    queue: str
    queue_id: int
    partition: int
    offset: int


class ResultRecord(msgspec.Struct, kw_only=True):
    """A stored outcome, with the fields of both `raftq.jobs` and Django."""

    task: str
    id: str
    delivery_count: int = 0
    # Of `raftq.jobs`:
    call_id: str | None = None
    sent_at: float = 0.0
    state: str = ""
    value: Any = None
    reason: str = ""
    error: str = ""
    traceback: str = ""
    # Of Django:
    status: str = ""
    args: list[Any] | None = None
    kwargs: dict[str, Any] = {}
    return_value: Any = None
    errors: list[tuple[str, str]] = []
    position: _RecordedPosition | None = None
    original: str | None = None

    body: bytes = b""
    """The stored record, which `read_records` adds. The other fields may be abridged."""

    def with_all_values(self) -> "ResultRecord":
        """Undo the abridging, for a command that prints the record."""
        with suppress(ValueError):
            return decode_record(self.body, ResultRecord, max_values=None)
        return self

    @property
    def job_state(self) -> str:
        return _STATES.get(self.state or self.status, "unknown")

    @property
    def has_result(self) -> bool:
        return self.job_state == "succeeded" and not self.reason

    @property
    def result(self) -> Any:
        return self.return_value if self.status else self.value

    @property
    def trace(self) -> str:
        return self.errors[-1][1] if self.errors else self.traceback

    @property
    def place(self) -> MessageLocation | None:
        if (position := self.position) is not None:
            return MessageLocation(position.queue, position.partition, position.offset)
        with suppress(JobNotFound):
            job_id = JobId.parse(self.id)
            return MessageLocation(job_id.queue, job_id.partition, job_id.offset)
        return None


async def read_records(
    client: BaseClient[Any], log: str, *, token: str, call_id: str
) -> list[ResultRecord]:
    """Return a job's records of both kinds, oldest first. Raises: RaftqError."""
    records = []
    for key in (token, f"django:{call_id}"):
        with suppress(QueueNotFound, InvalidArgument):  # A queue may only be named like such a log.
            history = await client.read_key(
                log, key.encode(errors="backslashreplace"), limit=_RECORDS_MAX, reverse=True
            )
            for message in reversed(history.messages):
                with suppress(ValueError):  # Another program has written it.
                    records.append(_decode(message.body))
    return records


def _decode(body: bytes) -> ResultRecord:
    record = decode_record(abridged(body, ResultRecord), ResultRecord, max_values=None)
    record.body = body
    return record


def explaining_record(
    records: list[ResultRecord], state: str, delivery_count: int
) -> ResultRecord | None:
    """Return the record that explains a job's state. The queue decides that state; a record only adds detail."""
    ended = [each for each in records if each.job_state != "unknown" or each.trace]
    if state == "succeeded":
        ended = [each for each in ended if each.job_state == "succeeded"]
    elif state in {"dead", "retrying"}:
        # The traceback of an earlier attempt may be of another error.
        ended = [
            each
            for each in ended
            if each.job_state != "succeeded" and each.delivery_count >= delivery_count
        ]
    elif state != "unknown":
        return None
    return max(reversed(ended), key=lambda each: (each.sent_at, each.delivery_count), default=None)
