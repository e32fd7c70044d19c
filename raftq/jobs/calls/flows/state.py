"""Defines the records in a flow's journal, and replays them into a `FlowState`. Nothing here does I/O.

A flow is a workflow: a series of steps, each a set of task calls called members. The worker that runs it
appends these records, so that another worker can take over. A record's class name is its stored tag.

Rules:
1. An `Intent` comes before every send. Until a complete `Sent` follows, any unsent member that it names
   may be in its queue.
2. Such a member is sent again only while its queue is sure to drop the duplicate. Otherwise it could run twice.
3. Only successes are final. A failed member is checked again, because an operator may have retried it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self

import msgspec

from raftq import Receipt
from raftq.client.internal.sending import SentBatch, receipt_at


class MemberReceipts(msgspec.Struct, frozen=True):
    """The receipts of some members, in a compact stored form.

    A position alone would not do, because it could be another job's in a queue that is created again.
    """

    batches: list[SentBatch | None] = []
    rows: list[tuple[int, int, int, int]] = []
    """Each row has a member's number, its partition and offset, and the index of its batch."""

    @classmethod
    def of(cls, receipts: Mapping[int, Receipt]) -> Self:
        indexes: dict[SentBatch | None, int] = {}
        rows = []
        for member, receipt in receipts.items():
            batch = indexes.setdefault(receipt.sent_batch, len(indexes))
            rows.append((member, int(receipt.partition), int(receipt.offset), batch))
        return cls(list(indexes), rows)

    def __post_init__(self) -> None:
        if any(not 0 <= batch < len(self.batches) for *_, batch in self.rows):
            raise ValueError("a receipt names no batch")

    def receipts(self) -> dict[int, Receipt]:
        return {
            member: receipt_at(partition, offset, self.batches[batch]) for member, partition, offset, batch in self.rows
        }


class FailedMember(msgspec.Struct, frozen=True, kw_only=True):
    """A job of a flow that has ended without success. `reason` is as in `JobFailed`."""

    id: str
    task: str
    reason: str
    error: str = ""

    def __str__(self) -> str:
        reason = self.reason.replace("_", " ")
        return f"{self.task} ({self.id}): {reason}: {self.error}".removesuffix(": ")


class _BaseRecord(msgspec.Struct, frozen=True, kw_only=True, tag=str.lower, omit_defaults=True):
    """The fields that every record of a journal has."""

    plan_at: tuple[int, int] = (0, 0)
    """The partition and offset of the flow's message. The cleanup removes the records once that is gone."""


class Intent(_BaseRecord, frozen=True, kw_only=True):
    """Records that these members of the present step are about to be sent."""

    members: list[int]
    window: float
    """The shortest dedup window of their queues, in seconds."""


class Sent(_BaseRecord, frozen=True, kw_only=True):
    """Records that these members are stored in their queues."""

    jobs: MemberReceipts
    is_complete: bool
    """Whether the send has shown that no other member of the step is stored. A resend cannot show that."""
    problem: str = ""
    """Why the step's other members were not stored."""


class Succeeded(_BaseRecord, frozen=True, kw_only=True):
    """Records that these members have succeeded. Their results are appended with this record."""

    members: list[int]


class Blocked(_BaseRecord, frozen=True, kw_only=True):
    """Records that a worker could not send the present step, and has left the flow to other workers."""

    problem: str
    is_first_delivery: bool = False


class Waiting(_BaseRecord, frozen=True, kw_only=True):
    """Records that a worker could send the flow's next calls, but that their queue is full."""

    problem: str
    is_first_delivery: bool = False


class Unrecorded(_BaseRecord, frozen=True, kw_only=True):
    """Records that the step's members are acknowledged, but that some of their outcomes are not stored yet."""


class Died(_BaseRecord, frozen=True, kw_only=True):
    """Records that the flow cannot go on."""

    cause: str
    failed: list[FailedMember] = []
    """The first few of the failed members."""
    acknowledged: list[int] = []
    """All the failed members whose messages were acknowledged, so that their queues show successes."""


class Reported(_BaseRecord, frozen=True, kw_only=True):
    """Records that the flow's `on_failure` has been dealt with for the last death."""


class Retried(_BaseRecord, frozen=True, kw_only=True):
    """Records that the flow goes on after a death."""

    resend: list[int] = []
    """The members whose jobs cannot be redriven, and so need new ones."""
    moved: MemberReceipts = MemberReceipts()
    """The members that have returned from a dead-letter queue, or were in doubt and are found."""


class Aborted(_BaseRecord, frozen=True, kw_only=True):
    """Records an abort, after which no further step may begin."""


JournalRecord = Intent | Sent | Succeeded | Blocked | Waiting | Unrecorded | Died | Reported | Retried | Aborted


class OpenIntent(NamedTuple):
    """A send whose outcome is in doubt: the times of the first and last `Intent` without a complete `Sent`."""

    members: list[int]
    window: float
    first_at: float
    last_at: float


@dataclass(slots=True)
class FlowState:
    """How far a flow has come. Times are seconds since 1970."""

    placed: dict[int, Receipt] = field(default_factory=dict)
    """The members that are sent, and have not succeeded."""
    succeeded: set[int] = field(default_factory=set)
    unrecorded_since: float | None = None
    resends: Counter[int] = field(default_factory=Counter)
    intent: OpenIntent | None = None
    problem: str = ""
    """Why the present step is not sent."""
    blocked_since: float | None = None
    has_first_delivery: bool = False
    """Whether the flow's first delivery has recorded a wait here. No earlier journal can have had a send then."""
    death: Died | None = None
    succeeded_at_death: int = 0
    """How many members had succeeded by then. The rest of the failed step may have succeeded since."""
    is_reported: bool = False
    retries: int = 0
    is_aborted: bool = False

    def apply(self, record: JournalRecord, at: float) -> None:
        """Add a record that was appended at this time."""
        match record:
            case Intent():
                first = self.intent or OpenIntent(record.members, record.window, at, at)
                self.intent = first._replace(last_at=at)
            case Sent():
                self.placed |= record.jobs.receipts()
                self.problem = record.problem
                if record.is_complete:
                    self.intent = None
                if not record.problem:
                    self.blocked_since = None
            case Succeeded():
                self.succeeded.update(record.members)
                self.unrecorded_since = None
                for member in record.members:
                    self.placed.pop(member, None)
            case Blocked() | Waiting():
                self.has_first_delivery |= record.is_first_delivery
                self.problem = record.problem
                is_blocked = isinstance(record, Blocked)
                self.blocked_since = (self.blocked_since or at) if is_blocked else None
            case Unrecorded():
                self.unrecorded_since = at
            case Died():
                self.death = record
                self.succeeded_at_death = len(self.succeeded)
                self.blocked_since = None  # Another worker may be able to send the `on_failure`.
                self.is_reported = False
            case Reported():
                self.is_reported = True
            case Retried():
                self._retry(record)
            case Aborted():
                self.is_aborted = True
                self.problem = ""
        if self.intent is not None and not self.unsent(self.intent.members):
            self.intent = None

    def _retry(self, record: Retried) -> None:
        for member in record.resend:
            self.placed.pop(member, None)
        self.resends.update(record.resend)
        self.placed |= record.moved.receipts()
        self.retries += 1
        self.death = None
        self.intent = None  # Whoever retries accepts that a call in doubt may run twice.
        self.problem = ""
        self.blocked_since = None
        self.unrecorded_since = None
        self.is_aborted = False  # An abort that came just before the death has had no effect.

    @property
    def is_blank(self) -> bool:
        """Whether the journal knows of no send, no retry, and no wait of the first delivery."""
        has_send = self.intent or self.placed or self.succeeded
        return not (has_send or self.retries or self.has_first_delivery)

    @property
    def in_doubt(self) -> list[int]:
        """The members that may be in their queues, at unknown positions (rule 1)."""
        return [] if self.intent is None else self.unsent(self.intent.members)

    def unsent(self, members: Iterable[int]) -> list[int]:
        """Return those of these members that are not known to be stored."""
        return [each for each in members if each not in self.placed and each not in self.succeeded]


def seconds_to_resend(intent: OpenIntent, window: float) -> float:
    """Return the time that a resend may take, or 0 if it could make a second job (rule 2).

    `window` is the shortest of the queues' dedup windows now. Half of it is left for the send itself.
    """
    half = min(intent.window, window) / 2
    return half if intent.last_at - intent.first_at <= half else 0.0
