"""The replies of the queue state machine to its commands, from which the server builds its responses.

A rejected command's reply is a `RaftqError`. Sessions store some replies for retries, so this module also has
their snapshot encoding.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftq.base.ids import Index, Micros, Offset, PartitionNumber, ProducerId, QueueId, SessionId
from raftq.base.message_outcomes import MessageOutcome
from raftq.errors import QueueNotFound, RaftqError, from_code


class Published(NamedTuple):
    """The batch is stored; `duplicate` if it already was."""

    base_offset: Offset
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    duplicate: bool
    repeated: tuple[tuple[int, int], ...] = ()
    """(position in the batch, offset of the original) of each message whose dedup id was known."""


class Configured(NamedTuple):
    """The partition is configured."""

    version: int
    """The current version, which is higher than the command's if the command was outdated."""


class Dropped(NamedTuple):
    """The partition is permanently deleted from this group."""


class DropWaits(NamedTuple):
    """The partition can be dropped once this many dead letters have been forwarded."""

    messages: int


class SweepStep(NamedTuple):
    """The dead letters that one step of a redrive has made ready."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    ranges: tuple[tuple[int, int], ...]


class Ticked(NamedTuple):
    """Due timers have fired."""

    redriven: tuple[SweepStep, ...] = ()


class Woken(NamedTuple):
    """The delayed messages that a WAKE has made ready."""

    ranges: tuple[tuple[int, int], ...]


class ChosenOutcomes(NamedTuple):
    """What a SKIP or REDELIVER has done with each of its messages."""

    outcomes: tuple[MessageOutcome, ...]
    is_repeat: bool = False
    """Whether an earlier command with this request's id has done that."""


class Subscribed(NamedTuple):
    """The subscription exists."""

    start: int
    """The subscription's first offset, also if it already existed."""


class Unsubscribed(NamedTuple):
    """The subscription no longer exists."""


class SessionOpened(NamedTuple):
    """The reply to OPEN_SESSION. The session's first connection has the attachment number 0."""

    session: SessionId


class Range(NamedTuple):
    """Messages [start, stop) that have been delivered `delivery_count` times, including this time."""

    start: int
    stop: int
    delivery_count: int


class Delivery(NamedTuple):
    """Offset ranges of one partition that were delivered to one session."""

    delivery: int
    queue: QueueId
    partition: PartitionNumber
    subscription: str
    deadline: Micros
    ranges: Sequence[Range]
    suspicions: tuple[int, ...] = ()
    """In a prefetched delivery, how likely each range has crashed a consumer (`suspects.suspicion`); empty is all 0."""
    failures: tuple[int, ...] = ()
    """The number of failures of each range; empty if every earlier delivery has failed."""


class Attached(NamedTuple):
    """The session now accepts commands only from the connection with this attachment number."""

    session: SessionId
    attachment: int
    held: tuple[Delivery, ...]
    """The deliveries still in flight whose ids are above the last one that the client has seen."""


class Released(NamedTuple):
    """The reply to RELEASE: a session's deliveries were ended, and their messages are requeued."""

    messages: int
    """The number of messages in those deliveries."""


class LevelActivated(NamedTuple):
    """The feature level now active."""

    level: int


class ProducerOpened(NamedTuple):
    """A producer's state. If `opened`, the caller may publish with `epoch`, and older epochs are fenced."""

    producer: ProducerId
    epoch: int
    last_sequence: int
    """Sequence of the last message that this producer published, -1 if none is known."""
    last_offset: int
    """Its offset, or -1."""
    opened: bool
    """False if another client owns the epoch; then nothing was changed."""
    evicted_time: int = -1
    """Batches up to this producer time may have been stored by a producer whose record was since evicted."""


class TakerResult(NamedTuple):
    """The result of one receive. Without deliveries or error, it keeps waiting and its number stays unused."""

    session: SessionId
    number: int
    deliveries: tuple[Delivery, ...]
    error: RaftqError | None = None


class Delivered(NamedTuple):
    """The reply to DELIVER."""

    results: tuple[TakerResult, ...]
    """One for each receive request, in their order."""


class Settled(NamedTuple):
    """An ack, nack, extend or start took effect, except on the stale ranges."""

    stale: tuple[tuple[QueueId, PartitionNumber, int, int, int], ...]
    """(queue, partition, delivery, start, stop) of each range that is no longer in its delivery."""


class PartlySettled(NamedTuple):
    """An ack, nack, extend or start took effect, except on stale ranges and in the moving partitions `away`."""

    stale: tuple[tuple[QueueId, PartitionNumber, int, int, int], ...]
    away: tuple[tuple[QueueId, PartitionNumber], ...]


class MoveStep(NamedTuple):
    """A partition's `phase` after a step of its move between groups, and an import's progress (`TransitRecord`)."""

    phase: str
    copied: int = 0
    stream: int = 0
    size: int = 0
    is_loaded: bool = False
    """Whether this replica has decoded the state. Replicas may differ in this."""


class Committed(NamedTuple):
    """The whole transaction took effect."""

    index: Index  # type: ignore[assignment]  # As in Published.
    published: tuple[tuple[QueueId, PartitionNumber, Offset, int], ...]
    """(queue, partition, base offset, count) of each batch."""


class Purged(NamedTuple):
    """Messages were discarded."""

    count: int  # type: ignore[assignment]  # As in Published.


class FilterSet(NamedTuple):
    """The subscription has the filter."""


class Sought(NamedTuple):
    """The partition has taken its part of a seek."""


class HoldSet(NamedTuple):
    """A mirror's retention hold is set or removed."""


class CursorSet(NamedTuple):
    """The cursor is stored or deleted."""


class Redriven(NamedTuple):
    """Dead letters that became ready again, or would have, in a dry run."""

    count: int  # type: ignore[assignment]  # As in Published.
    ranges: tuple[tuple[int, int], ...]


class Swept(NamedTuple):
    """The progress of a purge or redrive."""

    is_done: bool
    counts: dict[str, int] | None
    """The messages taken so far, by dead-letter reason; None if the request is not known."""
    redriven: tuple[SweepStep, ...] = ()


class Forwarded(NamedTuple):
    """Dead letters are marked as being forwarded."""

    ranges: tuple[tuple[int, int], ...]
    """The requested offsets that were still dead letters."""


class HistoryReleased(NamedTuple):
    """The log is truncated up to `through`; the command itself remains as the summary of those entries."""

    through: Index
    messages: int
    """The number of messages truncated, in partitions that still exist."""


class LogsExpired(NamedTuple):
    """Partitions with retain="log" have expired their oldest messages."""

    messages: int
    """The number of unsettled messages discarded, summed over subscriptions."""


class Removed(NamedTuple):
    """The messages are no longer retained."""

    messages: int
    """The number of them that were not removed, expired or truncated before."""


class Forgotten(NamedTuple):
    """The keys whose versions had not changed are forgotten."""

    keys: int


class Received(NamedTuple):
    """The stored reply to a receive. It has only delivery ids, since the subscriptions store the deliveries."""

    deliveries: tuple[int, ...]


StoredReply = (
    Settled
    | Subscribed
    | Unsubscribed
    | Purged
    | Redriven
    | Received
    | CursorSet
    | Committed
    | PartlySettled
    | RaftqError
)

_STORED: Final[tuple[type[Any], ...]] = (
    Settled,
    Subscribed,
    Unsubscribed,
    Purged,
    Redriven,
    Received,
    CursorSet,
    Committed,
)
_PARTLY_SETTLED: Final = len(_STORED) + 1
"""The tag of `PartlySettled`. It follows that of errors, which released snapshots have fixed."""


def encode_stored(reply: StoredReply) -> list[Any]:
    """Encode a reply for a snapshot, as plain lists, strings and integers."""
    if isinstance(reply, RaftqError):
        return [len(_STORED), reply.code, str(reply), reply.outcome]
    if isinstance(reply, PartlySettled):
        return [_PARTLY_SETTLED, *reply]
    return [_STORED.index(type(reply)), *reply]


def decode_stored(encoded: list[Any]) -> StoredReply:
    kind, *values = encoded
    if kind == len(_STORED):
        code, message, outcome = values
        return from_code(code, message, outcome=outcome)
    stored = PartlySettled if kind == _PARTLY_SETTLED else _STORED[kind]
    reply: StoredReply = stored(*map(_as_tuple, values))
    return reply


def _as_tuple(value: Any) -> Any:
    return tuple(map(_as_tuple, value)) if isinstance(value, list) else value


def no_partition(queue: QueueId, partition: PartitionNumber) -> QueueNotFound:
    """Return the error for an unknown partition. Sessions store it in snapshots, so its text must not change."""
    return QueueNotFound(f"queue {queue} has no partition {partition} here (any more)")
