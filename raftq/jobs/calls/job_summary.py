"""Describes a job as the dashboard and `raftq job` show it: its call, its location and its state.

The module also formats a call's arguments.
"""

import json
import sys
from typing import Final, NamedTuple

from raftq import Attempt, DeadLetter
from raftq.base.endings import FORMER_DEAD_LETTERS
from raftq.base.failure_texts import failures_before_death, is_failure, is_given_up
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import MAX_QUEUE_NAME, MAX_REASON_BYTES, MAX_SHOWN_NESTING, SECOND
from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.base.worker_errors import UNKNOWN_TASK
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageHolder, MessageStateRange, WalkedMessage
from raftq.jobs.calls.format import Call, argument_names, call_id_at
from raftq.jobs.calls.job_messages import JobId, call_in, cause_of_death, job_name
from raftq.jobs.calls.job_state import state_of
from raftq.jobs.calls.log_names import holds_flows, is_application_log
from raftq.jobs.calls.value_limits import TOO_LARGE, NestedTooDeeply, check_values, decoded_bytes

STATES: Final = ("ready", "scheduled", "running", "retrying", "dead")
"""The states of a job that has not finished, or that is dead and can be retried."""
LISTED_STATES: Final = (*STATES, "succeeded")
WAITING: Final = ("ready", "scheduled", "retrying")

_OUTCOMES: Final = {"nacked": "failed", "rejected": "failed", "expired": "timed out"}


class MessageLocation(NamedTuple):
    """The queue, partition and offset where a message is or was."""

    queue: str
    partition: int
    offset: int


class SeenJob(NamedTuple):
    """A job that a tool has read. `held` is its message where it is now, and `detail` is its state.

    A job in a dead-letter queue has the `place` and the `detail` that it had when it died.
    """

    call: Call  # The task's name and arguments, from the message's body.
    held: WalkedMessage
    place: MessageLocation
    detail: MessageStateRange

    @property
    def call_id(self) -> str:
        """The id without a position, which a Django application knows."""
        return call_id_at(self.call, self.place, self.held.message.timestamp)

    @property
    def id(self) -> JobId:
        queue, partition, offset = self.place
        return JobId.at(self.call, self.call_id, queue=queue, partition=partition, offset=offset)

    @property
    def name(self) -> str:
        """Its task, or for a flow the tasks with which it begins and ends."""
        return job_name(self.call, self.place.queue, self.held.message.body)

    @property
    def state(self) -> str:
        """Its state as far as its queue knows it. `ResultLogs.state_of` adds its records."""
        return state_of(self.detail)

    @property
    def holder(self) -> MessageHolder | None:
        """The worker that runs it. A flow passes between workers, so its last delivery is not its start."""
        return None if holds_flows(self.place.queue) else self.detail.holder

    @property
    def dead_letter_queue(self) -> str | None:
        """The dead-letter queue that has the job's message, or None if it is in its own queue."""
        holder = self.held.message.queue
        return None if holder == self.place.queue else holder

    @property
    def kept_bytes(self) -> int:
        """About the memory that it takes in a list, once its message is detached from its batch."""
        return decoded_bytes(self.held.message.body)

    @property
    def is_gone(self) -> bool:
        """Whether it is dead, but its queue has forwarded or purged the dead letter."""
        return self.detail.reason in FORMER_DEAD_LETTERS

    @property
    def is_given_up(self) -> bool:
        """Whether it only waits for its expiry, and its `on_failure` is enqueued."""
        return is_given_up(self.detail.state, self.detail.error)

    @property
    def enqueued_at(self) -> float:
        """When the job was enqueued, by the cluster's clock, because a sender can choose any timestamp."""
        message = self.held.message
        stored_at = message.source.log_time_us(message.offset) / SECOND
        # A dead-letter queue has stored it long after it was enqueued.
        return max(min(message.timestamp, stored_at), 0) if self.dead_letter_queue else stored_at

    @property
    def due(self) -> float | None:
        """When its delay ends, in seconds since 1970."""
        return self.detail.until_us / SECOND if self.detail.state == "delayed" else None

    @property
    def cause(self) -> str:
        """Why it is dead or discarded."""
        if self.state == "cancelled":
            return ""
        return cause_of_death(self.call, self.detail.reason, self.detail.failures)

    def numbered_attempts(self) -> list[tuple[int, str, Attempt]]:
        """The attempts that the queue remembers, each with its number and its outcome in words."""
        attempts = self.detail.attempts
        ended = self.detail.delivery_count - (self.state == "running")
        first = max(ended - len(attempts), 0) + 1
        return [
            (first + index, self._outcome_of(each, later=attempts[index + 1 :]), each)
            for index, each in enumerate(attempts)
        ]

    def _outcome_of(self, attempt: Attempt, *, later: tuple[Attempt, ...]) -> str:
        """Return an attempt's outcome in words.

        An attempt that was requeued for a newer worker has an error too. Only the count of failures shows that
        it was no failure.
        """
        is_counted = sum(map(is_failure, later)) < self.detail.failures
        has_waited = attempt.error.startswith(UNKNOWN_TASK) and not is_counted
        if has_waited or not is_failure(attempt):
            return "requeued"
        return _OUTCOMES.get(attempt.outcome, attempt.outcome)


def in_own_queue(call: Call, held: WalkedMessage) -> SeenJob:
    message = held.message
    return SeenJob(call, held, MessageLocation(message.queue, message.partition, message.offset), held.detail)


class DeadLetterOrigin(NamedTuple):
    """Selects the dead letters that died in one subscription, for one reason or for any."""

    queue: str
    subscription: str
    reason: str | None = None

    def has(self, letter: BaseMessage) -> bool:
        wanted = ((name, value) for name, value in self._asdict().items() if value)
        return all(letter.headers.get(DEAD_HEADER_PREFIX + name) == value for name, value in wanted)


def origin_of(message: BaseMessage) -> MessageLocation | None:
    """Return where a forwarded dead letter says that it died. Any sender can write these headers."""
    if not (headers := message.headers):
        return None
    match [headers.get(DEAD_HEADER_PREFIX + name) for name in MessageLocation._fields]:
        case [str(queue), int(partition), int(offset)] if len(queue) <= MAX_QUEUE_NAME:
            return MessageLocation(queue, partition, offset)
    return None


def died_as_job(letter: BaseMessage) -> bool:
    """Return whether a dead letter is from the workers' subscription. Only then has the job itself failed."""
    subscription = letter.headers.get(DEAD_HEADER_PREFIX + "subscription", DEFAULT_SUBSCRIPTION)
    return subscription == DEFAULT_SUBSCRIPTION


def forwarded(call: Call, held: WalkedMessage, origin: MessageLocation) -> SeenJob:
    """Rebuild a dead job from the headers of its message in a dead-letter queue."""
    headers = held.message.headers
    count = headers.get(DEAD_HEADER_PREFIX + "delivery-count")
    deliveries = count if isinstance(count, int) else 0
    detail = MessageStateRange(
        start=origin.offset,
        stop=origin.offset + 1,
        state="dead",
        delivery_count=deliveries,
        failures=deliveries,
        reason=str(headers.get(DEAD_HEADER_PREFIX + "reason", ""))[:MAX_REASON_BYTES],
        error=str(headers.get(DEAD_HEADER_PREFIX + "error", ""))[:MAX_REASON_BYTES],
    )
    return SeenJob(call, held, origin, detail)


def job_id_of(message: BaseMessage | DeadLetter) -> JobId | None:
    """Return the id of the job at the message's own position, if it is a job."""
    call = call_in(message.body)
    if call is None or is_application_log(message.queue):  # Such as the log of results.
        return None
    place = MessageLocation(message.queue, message.partition, message.offset)
    return JobId.at(call, call_id_at(call, place, message.timestamp), **place._asdict())


def cause_of_letter(letter: DeadLetter) -> str:
    failures = failures_before_death(letter.delivery_count, letter.attempts)
    return cause_of_death(call_in(letter.body), letter.reason, failures)


def value_text(value: object) -> str:
    """Return a value as JSON that keeps non-ASCII characters. It still needs escaping for a page or terminal."""
    return json.dumps(value, ensure_ascii=False) if is_printable(value) else TOO_LARGE


def is_printable(value: object) -> bool:
    """Return whether a decoded value is flat enough for code that recurses through it."""
    try:
        check_values([value], max_bytes=sys.maxsize, max_nesting=MAX_SHOWN_NESTING)
    except NestedTooDeeply:
        return False
    return True


def labeled_arguments(call: Call) -> list[tuple[str, object]]:
    """Return each argument with its name, or else with its number."""
    labels = argument_names(call)
    labels += map(str, range(len(labels) + 1, len(call.args) + 1))
    return [*zip(labels, call.args, strict=True), *call.kwargs.items()]


def arguments_text(call: Call) -> str:
    """Format the arguments as between the parentheses of a call."""
    named = (f"{name}={value_text(value)}" for name, value in call.kwargs.items())
    return ", ".join((*map(value_text, call.args), *named))
