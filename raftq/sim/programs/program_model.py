"""Records what programs gave their clients and what they were told, and compares both with what is stored.

The model keeps the first violation of each rule and goes on, so that a frequent fault does not hide a rare one.

It also models `submit`, `flush` and `close`: a submitted message is stored, or the program is told.
It is told by a `flush` that raises, or else by `close`, which raises and logs one warning for each producer.
"""

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, Generic, Literal, NamedTuple, TypeVar

from raftq.base.reserved_names import DEAD_QUEUE_HEADER, DEAD_REASON_HEADER
from raftq.client.message import Message
from raftq.client.producing.receipts import PendingReceipt, Receipt
from raftq.errors import RaftqError

Value = TypeVar("Value")

EVENTS: Final = "program-events"
JOBS: Final = "program-jobs"
RESULTS: Final = "program-results"
"""It is colocated with `JOBS`."""
LIMITED: Final = "program-limited"
"""Its `max_message_bytes` alternates between `LOW_LIMIT_BYTES` and `HIGH_LIMIT_BYTES`."""
FALLBACK: Final = "program-fallback"
"""The `dead_letter_queue` of some clients."""
LASTING: Final = (EVENTS, JOBS, RESULTS, LIMITED, FALLBACK)
RECREATED: Final = ("program-first", "program-second")

LOW_LIMIT_BYTES: Final = 200
HIGH_LIMIT_BYTES: Final = 2_000
VISIBILITY_SECONDS: Final = 2

_WARNING: Final = re.compile(r"(\d+) messages? submitted to '(.*?)' failed")


class Disruption(IntEnum):
    """What faults do to the cluster, which decides the errors that they explain."""

    NONE = 0
    RESTART = 1
    """One node restarts, or connections are reset. The other nodes are a connected majority."""
    OUTAGE = 2


class Timeline(Generic[Value]):
    """The values that something has had, by virtual time."""

    def __init__(self, now: Callable[[], float], first: Value) -> None:
        self.current = first
        self._now = now
        self._ended_at: dict[Value, float] = {}

    def change(self, value: Value) -> None:
        self._ended_at[self.current] = self._now()
        self.current = value

    def since(self, began: float) -> set[Value]:
        earlier = {value for value, ended in self._ended_at.items() if ended >= began}
        return earlier | {self.current}


class StoredPosition(NamedTuple):
    """Where a message is. The id tells a recreated queue from its predecessor."""

    queue_id: int | None
    partition: int
    offset: int


@dataclass(eq=False)
class GivenMessage:
    """A message as a program gave it to a call. Its body is unique, and the client never sees its `headers`."""

    call: str
    queue: str
    body: bytes
    key: bytes | None
    headers: Mapping[str, str | int]
    timestamp: float | None
    outcome: Literal["stored", "not_applied", "unknown"] = "unknown"
    promised: StoredPosition | None = None
    """What its receipt says."""
    found: list[StoredPosition] = field(default_factory=list)

    def __str__(self) -> str:
        return f"message {self.body.rstrip(b'.').decode()} of {self.call} to {self.queue}"


@dataclass
class JobAck:
    """An attempt to acknowledge one delivery. In a transaction, it takes effect if `result` is stored."""

    delivery_count: int
    result: GivenMessage | None = None
    outcome: Literal["stored", "not_applied", "unknown"] = "unknown"


@dataclass
class JobHistory:
    """The deliveries and acks of one message of `JOBS`."""

    delivered_at: dict[int, float] = field(default_factory=dict)
    """When a program got the job, by delivery count."""
    acks: list[JobAck] = field(default_factory=list)


class ClientModel:
    """What the programs of one run know together. Times are in virtual seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.violations: dict[str, str] = {}
        """The first one of each rule."""
        self.counters: Counter[str] = Counter()
        self.disruption = Timeline(now, Disruption.OUTAGE)
        self.queue_ids = {name: Timeline[int | None](now, None) for name in LASTING + RECREATED}
        """None from the beginning of a deletion to the end of the next creation."""
        self.deleted_at: dict[int, float] = {}
        self.limit = Timeline[int | None](now, HIGH_LIMIT_BYTES)
        """That of `LIMITED`, or None while it is being changed."""
        self.messages: dict[bytes, GivenMessage] = {}
        self.atomic: list[Sequence[GivenMessage]] = []
        self.ordered: list[Sequence[GivenMessage]] = []
        self._jobs = defaultdict[tuple[int, int], JobHistory](JobHistory)

    def report(self, rule: str, text: str) -> None:
        self.violations.setdefault(rule, f"{rule}: {text} (at {self.now():.6f} s)")

    def worst_since(self, began: float) -> Disruption:
        return max(self.disruption.since(began))

    # --- Results of calls ----------------------------------------------------------------------

    def acknowledged(self, messages: Sequence[GivenMessage], receipts: Sequence[Receipt], began: float) -> None:
        if len(receipts) != len(messages):
            self.report("wrong receipts", f"{len(receipts)} for the call with {messages[0]}")
        for message, receipt in zip(messages, receipts, strict=False):
            self.counters["messages of programs"] += 1
            message.outcome = "stored"
            message.promised = StoredPosition(receipt.queue_id, receipt.partition, receipt.offset)
            if receipt.queue_id == self.queue_ids[FALLBACK].current:
                self.check_missing(message.queue, f"the diversion of {message}", began)
            is_large = len(message.body) > LOW_LIMIT_BYTES
            if is_large and self._is_limit(LOW_LIMIT_BYTES, began):
                self.report("limit ignored", f"{message} was acknowledged")

    def failed(self, messages: Sequence[GivenMessage], error: RaftqError) -> None:
        for position, message in enumerate(messages):
            is_partial = message.call.endswith("send_many") and error.failed
            is_stored = is_partial and position not in error.failed
            message.outcome = "stored" if is_stored else error.outcome

    def check_too_large(self, messages: Sequence[GivenMessage], opened: float) -> None:
        """Check a `MessageTooLarge` from a client that can know only the limits since it was `opened`."""
        are_small = all(len(message.body) <= LOW_LIMIT_BYTES for message in messages)
        if are_small or self._is_limit(HIGH_LIMIT_BYTES, opened):
            self.report("false MessageTooLarge", f"the call with {messages[0]} is within the limit")

    def _is_limit(self, limit: int, began: float) -> bool:
        # After a fault, a delayed duplicate of an earlier update may have changed it back.
        return self.limit.since(began) == {limit} and self.worst_since(began) is Disruption.NONE

    def check_missing(self, queue: str, call: str, began: float) -> None:
        if None not in self.queue_ids[queue].since(began):
            self.report("false QueueNotFound", f"{queue} existed throughout {call}")

    def check_listing(self, listed: Mapping[str, int], began: float) -> None:
        """Check the ids of a listing, by name. A node without a quorum may list what it knows."""
        if self.worst_since(began) is Disruption.OUTAGE:
            return
        for name, timeline in self.queue_ids.items():
            if name not in listed and None not in timeline.since(began):
                self.report("stale listing", f"it lacks {name}")
            if name in listed and self.deleted_at.get(listed[name], began) < began:
                self.report("stale listing", f"it has the deleted {name}")

    # --- Deliveries ----------------------------------------------------------------------------

    def history_of(self, job: Message) -> JobHistory:
        return self._jobs[job.partition, job.offset]

    def delivered(self, jobs: Sequence[Message]) -> None:
        for job in jobs:
            given = self._identify(job)
            delivered_at = self.history_of(job).delivered_at
            if job.delivery_count in delivered_at:
                self.report("shared delivery", f"two callers got one delivery of {given}")
            delivered_at[job.delivery_count] = self.now()

    def check_held(self, job: Message) -> None:
        """Check a job whose `is_lost` is false. Two holders may overlap for one visibility timeout."""
        for count, delivered in self.history_of(job).delivered_at.items():
            if count > job.delivery_count and self.now() > delivered + VISIBILITY_SECONDS:
                self.report("unnoticed loss", f"another got {job!r} at {delivered:.6f} s")

    def begin_ack(self, job: Message, result: GivenMessage | None = None) -> JobAck:
        ack = JobAck(job.delivery_count, result)
        self.history_of(job).acks.append(ack)
        return ack

    # --- What is stored ------------------------------------------------------------------------

    def promised_in(self, queue_id: int) -> list[GivenMessage]:
        messages = self.messages.values()
        return [each for each in messages if each.promised and each.promised.queue_id == queue_id]

    def check_read(self, queue_id: int, stored: Sequence[Message], promised: Sequence[GivenMessage]) -> None:
        """Check the whole contents of a queue, which was read after the receipts for `promised`."""
        for message in stored:
            given = self._identify(message)
            if given is None:
                continue
            if any(position.queue_id == queue_id for position in given.found):
                self.report("stored twice", str(given))
            given.found.append(StoredPosition(queue_id, message.partition, message.offset))
        for given in promised:
            if given.promised not in given.found:
                self.report("false receipt", f"{given} is at {given.found}, not {given.promised}")

    def _identify(self, message: Message) -> GivenMessage | None:
        """Return what a program gave for a stored message, and check that they are equal."""
        given = self.messages.get(message.body)
        if given is None:
            self.report("wrong body", f"nobody sent {message.body[:20]!r} to {message.queue}")
            return None
        headers = dict(given.headers)
        if message.queue == FALLBACK:
            headers |= {DEAD_QUEUE_HEADER: given.queue, DEAD_REASON_HEADER: "queue_missing"}
        elif message.queue != given.queue:
            self.report("wrong queue", f"{given} is in {message.queue}")
        if message.headers != headers:
            self.report("wrong headers", f"{given} has {message.headers}, not {headers}")
        if message.key != given.key:
            self.report("wrong key", f"{given} has {message.key!r}, not {given.key!r}")
        if given.timestamp not in {None, message.timestamp}:
            self.report("wrong timestamp", f"{given} has {message.timestamp}")
        return given

    def check_end(self) -> None:
        """Check every outcome. Call it when `JOBS` is drained, and all queues have been read."""
        for message in self.messages.values():
            if message.outcome == "not_applied" and message.found:
                self.report(f"false not_applied of {message.call}", f"{message} is stored")
            if message.outcome == "stored" and message.queue in LASTING and not message.found:
                self.report("lost message", str(message))
            if message.queue == JOBS and message.found:
                self._check_job(message)
        for messages in self.atomic:
            if len({bool(message.found) for message in messages}) > 1:
                self.report("not atomic", f"the call with {messages[0]} is stored in part")
        for messages in self.ordered:
            self._check_order(messages)

    def _check_job(self, job: GivenMessage) -> None:
        position = job.found[0]
        history = self._jobs[position.partition, position.offset]
        for ack in history.acks:
            if ack.result is not None:
                ack.outcome = "stored" if ack.result.found else "not_applied"
            if ack.outcome == "stored" and max(history.delivered_at) > ack.delivery_count:
                self.report("false ack", f"{job} was delivered after its ack")
        if all(ack.outcome == "not_applied" for ack in history.acks):
            self.report("lost job", f"{job} is gone, although no ack was applied: {history}")

    def _check_order(self, messages: Sequence[GivenMessage]) -> None:
        last_offsets: dict[tuple[int | None, bytes], int] = {}
        for message in messages:
            if message.promised is None or message.key is None:
                continue
            sequence = (message.promised.queue_id, message.key)
            if message.promised.offset <= last_offsets.get(sequence, -1):
                self.report("wrong order", f"{message} has overtaken another of its key")
            last_offsets[sequence] = message.promised.offset


class FailureCount(NamedTuple):
    """What one warning says."""

    queue: str
    messages: int


WARNINGS: Final = ContextVar[list[FailureCount] | None]("WARNINGS", default=None)
"""Collects the warnings of the program whose code is running."""


class _WarningHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        warnings = WARNINGS.get()
        match = _WARNING.match(record.getMessage())
        if warnings is not None and match:
            warnings.append(FailureCount(match[2], int(match[1])))


@contextmanager
def collecting_warnings() -> Iterator[None]:
    """Pass the clients' warnings to `WARNINGS`. A run with programs needs this throughout."""
    log = logging.getLogger("raftq.client")
    level = log.level
    handler = _WarningHandler(logging.WARNING)
    log.setLevel(min(log.getEffectiveLevel(), logging.WARNING))
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(level)


@dataclass
class Submission:
    """A message that `submit` has accepted."""

    message: GivenMessage
    pending: PendingReceipt
    began: float
    is_before_close: bool
    is_raised: bool = False
    """Whether a flush has raised its failure."""
    is_raised_before_close: bool = False

    @property
    def error(self) -> RaftqError | None:
        try:
            if self.pending.done():
                self.pending.result()
        except RaftqError as error:
            return error
        return None


@dataclass
class ProducerHistory:
    """What was submitted to one producer."""

    queue: str
    opened: float
    submissions: list[Submission] = field(default_factory=list)

    def flush_raised(self, *, is_closing: bool) -> None:
        for submission in self.submissions:
            if submission.error is not None:
                submission.is_raised = True
                submission.is_raised_before_close |= not is_closing


def check_flushed(model: ClientModel, submissions: Sequence[Submission]) -> None:
    """Check what was submitted before a flush that has just ended."""
    for submission in submissions:
        if not submission.pending.done():
            model.report("silent flush", f"{submission.message} is still pending")
        elif submission.error is not None and not submission.is_raised:
            model.report("silent flush", f"{submission.message} has failed: {submission.error}")


def check_closed(model: ClientModel, producers: Sequence[ProducerHistory]) -> None:
    """Check the producers of a client whose `close` has just returned."""
    for producer in producers:
        pending = [each.message for each in producer.submissions if not each.pending.done()]
        if pending:
            model.report("forgotten by close", f"{len(pending)} are pending, such as {pending[0]}")


def check_raised(model: ClientModel, producers: Sequence[ProducerHistory], *, has_raised: bool) -> None:
    """Check that a client whose every `close` flushed has raised if, and only if, it had a failure to report."""
    failed = [each for producer in producers for each in producer.submissions if each.error is not None]
    untold = [each.message for each in failed if not each.is_raised]
    if untold and not has_raised:
        model.report("silent close", f"{len(untold)} have failed, such as {untold[0]}")
    if has_raised and all(each.is_raised_before_close for each in failed):
        model.report("close raised", "flushes had raised every failure")


def check_warnings(model: ClientModel, producers: Sequence[ProducerHistory], warnings: Sequence[FailureCount]) -> None:
    """Match a closed client's warnings with its producers.

    A failure that a flush raised during or after the close may be counted too.
    """
    expected = []
    for producer in producers:
        failed = [each for each in producer.submissions if each.error is not None]
        fewest = sum(not each.is_raised for each in failed)
        most = sum(not each.is_raised_before_close for each in failed)
        if most:
            expected.append((producer.queue, range(fewest, most + 1)))
    model.counters["warnings of close"] += len(warnings)
    if not _can_match(expected, warnings):
        model.report("wrong warnings", f"a client logged {warnings} for the failures {expected}")


def _can_match(expected: Sequence[tuple[str, range]], warnings: Sequence[FailureCount]) -> bool:
    if not warnings:
        return all(0 in counts for _, counts in expected)
    first, *others = warnings
    return any(
        _can_match([*expected[:position], *expected[position + 1 :]], others)
        for position, (queue, counts) in enumerate(expected)
        if first.queue == queue and first.messages in counts
    )
