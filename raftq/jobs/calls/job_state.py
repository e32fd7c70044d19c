"""Decides a job's state from the status of its message and from the records that workers have stored.

`Job`, flows, Django's results, `raftq job` and the dashboard all render what `job_state` returns. They only
choose which records are the job's own.

Rules:
1. The queue decides, and a record only adds detail. A worker can store a success and then crash, and no
   worker sees a cancellation or an expiry.
2. An ack is no proof of success, because a task or its middleware can send it early. The record of an attempt
   that may have been acknowledged so decides, and so does any record once the queue has forgotten the job.
3. The record of the latest delivery counts, not the latest one written. A worker that has lost its
   message can finish long after the one that took it over. The record of a cancellation counts above all.
4. With a dedup id, a job can have the same id as a job in a deleted queue. A reader that knows its call's id
   passes no records of other calls. For any other reader, those of the call that was sent last count.
5. A job that has failed and left its queue is retried by sending a copy, which the original's status does not
   reflect. So the success of such a copy is the job's.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Generic, Protocol, TypeVar

from raftq import MessageStatus
from raftq.base.endings import CANCELLED, FORMER_DEAD_LETTERS
from raftq.client.internal.message_walk import MessageStateRange

JOB_STATES_BY_MESSAGE_STATE: Final = {"delayed": "scheduled", "in_flight": "running", "acked": "succeeded"}
"""The states that have another name for a job than for its message."""

PARKED_REASON: Final = "its delay is over nine years, like a mirror's copy of a cancelled job"
"""Why a job whose message is "parked" cannot be run now."""

Status = MessageStatus | MessageStateRange


class JobRecord(Protocol):
    """What a worker has stored about one delivery of a job."""

    @property
    def job_state(self) -> str:
        """The job's state as the worker saw it. Only Django stores that of an unfinished job."""

    @property
    def may_be_acked_early(self) -> bool: ...
    @property
    def delivery_count(self) -> int: ...
    @property
    def queue_id(self) -> int: ...
    @property
    def call_id(self) -> str | None: ...
    @property
    def sent_at(self) -> float: ...


Record = TypeVar("Record", bound=JobRecord)


@dataclass(frozen=True, slots=True)
class JobState(Generic[Record]):
    """A job's state by its name in docs/tasks/results.md, and the record that has its value or error."""

    name: str
    record: Record | None = None


def job_state(status: Status, own: Sequence[Record] = (), copies: Sequence[Record] = ()) -> JobState[Record]:
    """Return a job's state. `copies` are the records of its call at other positions. Both are oldest first."""
    state = _by_records(status, own) if status.state in {"acked", "unknown"} else None
    state = state or _by_queue(status, own)
    if state.name != "succeeded" and needs_records(status):  # Rule 5.
        for copy in reversed(copies):
            if copy.job_state == "succeeded":
                return JobState("succeeded", copy)
    return state


def needs_records(status: Status) -> bool:
    """Return whether records can change the state of a job with this status, and not only add detail."""
    return status.state in {"acked", "unknown"} or status.reason in FORMER_DEAD_LETTERS


def state_of(status: Status) -> str:
    """Return the name of a job's state as far as its queue knows it."""
    # A job that waits for a worker that knows its task has an error, but no failure.
    is_postponed = status.state == "delayed" and bool(status.error)
    has_failed = status.failures if isinstance(status, MessageStateRange) else status.error
    if is_postponed or (status.state in {"ready", "delayed"} and has_failed):
        return "retrying"
    if status.state == "discarded" and status.reason == CANCELLED:
        return "cancelled"
    return JOB_STATES_BY_MESSAGE_STATE.get(status.state, status.state)


def recorded_state(message_state: str) -> str:
    """Return the job state that the `state` in a record of `raftq.jobs` stands for."""
    return {"acked": "succeeded", "discarded": "cancelled"}.get(message_state, "dead")


def _by_queue(status: Status, own: Sequence[Record]) -> JobState[Record]:
    """Return the queue's state (rule 1), without an earlier delivery's record, which may have another error."""
    name, record = state_of(status), latest_record(own)
    if record is None or record.delivery_count < status.delivery_count:
        return JobState(name)
    is_failure = name in {"dead", "retrying"} and record.job_state in {"dead", "retrying"}
    return JobState(name, record if is_failure or name == "running" else None)


def _by_records(status: Status, own: Sequence[Record]) -> JobState[Record] | None:
    """Return the state that the records give an acknowledged or forgotten job (rule 2), if they give one."""
    last = latest_record(own)
    if last is None:
        return None
    if any(each.may_be_acked_early for each in own if each.delivery_count == last.delivery_count):
        # No further attempt follows an ack, whatever the worker expected.
        is_dead = last.job_state not in {"succeeded", "running", "cancelled"}
        return JobState("dead" if is_dead else last.job_state, last)
    if success := latest_record(each for each in own if each.job_state == "succeeded"):
        return JobState("succeeded", success)
    if status.state == "unknown":
        return JobState("dead" if last.job_state == "dead" else "unknown", last)
    return None


def latest_record(records: Iterable[Record]) -> Record | None:
    """Return the record that counts among those of one position, oldest first (rules 3 and 4)."""
    latest = None
    for record in records:
        if latest is None or _replaces(record, latest):
            latest = record
    return latest


def _replaces(later: JobRecord, earlier: JobRecord) -> bool:
    if later.call_id != earlier.call_id:
        return later.sent_at >= earlier.sent_at
    # A restored or mirrored queue counts its deliveries anew.
    return later.queue_id != earlier.queue_id or _progress(later) >= _progress(earlier)


def _progress(record: JobRecord) -> tuple[bool, int, bool]:
    """Return a sort key: by delivery, and its start before its end. No delivery follows a cancellation."""
    return record.job_state == "cancelled", record.delivery_count, record.job_state != "running"
