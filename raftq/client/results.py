"""The public dataclasses that a client's administration methods return, such as `describe_queue`."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, TypeVar

from raftq.base.batch import HeaderValue
from raftq.base.filters import FilterValue
from raftq.base.jumps import Jumps
from raftq.base.message_outcomes import MessageOutcome
from raftq.base.text.quantities import counted, rounded_duration
from raftq.base.wire import operations as ops
from raftq.base.wire.operations import Freshness, StoredConfig
from raftq.client.environment import SECOND_US
from raftq.client.options import QueueOptions, SubscriptionOptions, public_options
from raftq.errors import NoQuorum

POSSIBLY_INCOMPLETE: Final = (
    "the list of queues is possibly incomplete, because the node cannot reach a quorum of the "
    "metadata group; see `raftq cluster status`"
)

_Item = TypeVar("_Item")
_Items = TypeVar("_Items", bound=Iterable[object])


class Listing(list[_Item]):
    """A list from the cluster's metadata.

    Attributes:
        possibly_incomplete: No node could confirm that its metadata is current, so the list may lack
            new items and have deleted ones. A public call raises NoQuorum instead of returning such a list.
    """

    def __init__(self, items: Iterable[_Item] = (), *, possibly_incomplete: bool = False) -> None:
        super().__init__(items)
        self.possibly_incomplete = possibly_incomplete

    def add_page(self, items: Iterable[_Item], page: Freshness) -> None:
        """Internal: append the items of a node's response."""
        self.extend(items)
        self.possibly_incomplete |= page.get("unconfirmed", False)


def is_possibly_incomplete(items: object) -> bool:
    """Whether this is a listing from metadata that may be stale."""
    return isinstance(items, Listing) and items.possibly_incomplete


def require_complete(items: _Items) -> _Items:
    """Return a listing to a caller that draws conclusions from what it lacks. Raises: NoQuorum."""
    if is_possibly_incomplete(items):
        raise NoQuorum(POSSIBLY_INCOMPLETE, outcome="not_applied")
    return items


@dataclass(frozen=True, slots=True)
class SubscriptionCounts:
    """The number of messages in each state, for one subscription.

    Attributes:
        ready: Available for delivery.
        in_flight: Delivered and not yet settled.
        delayed: Waiting for a delivery time or a retry delay.
        settled: Acknowledged.
        dead: Dead letters.
        discarded: Removed without an acknowledgement, for example by a purge.
    """

    ready: int = 0
    in_flight: int = 0
    delayed: int = 0
    settled: int = 0
    dead: int = 0
    discarded: int = 0

    @property
    def depth(self) -> int:
        """Unacknowledged messages: ready, in flight and delayed."""
        return self.ready + self.in_flight + self.delayed

    def __add__(self, other: "SubscriptionCounts") -> "SubscriptionCounts":
        return SubscriptionCounts(
            self.ready + other.ready,
            self.in_flight + other.in_flight,
            self.delayed + other.delayed,
            self.settled + other.settled,
            self.dead + other.dead,
            self.discarded + other.discarded,
        )


@dataclass(frozen=True, slots=True, order=True)
class Lag:
    """How old the oldest unfinished message of a subscription or cursor is, and how many follow.

    Of two lags, the older is the greater. A lag without messages is false.

    Attributes:
        seconds: The time since that message was published; 0 without one.
        messages: The unfinished messages, including it: ready, in flight, waiting for a retry, or unread.
            Those that are scheduled for later count once they are due.
    """

    seconds: float = 0.0
    messages: int = 0

    def __bool__(self) -> bool:
        return self.messages > 0

    def __str__(self) -> str:
        return f"{rounded_duration(self.seconds)}, {counted(self.messages, 'message')}" if self else "none"


@dataclass(frozen=True, slots=True)
class Outlook:
    """The status of a subscription.

    Attributes:
        waiting_consumers: Consumers that are waiting for messages.
        oldest_ready_age: Seconds since the first ready message was sent, or became due if it was scheduled.
        next_deadline: When the next delay or visibility timeout ends, in seconds since 1970.
    """

    waiting_consumers: int = 0
    oldest_ready_age: float | None = None
    next_deadline: float | None = None


@dataclass(frozen=True, slots=True)
class Reason:
    """One finding of `AsyncClient.why`.

    Attributes:
        code: A stable identifier for programs.
        text: The explanation and what to do. Its wording may change.
        facts: The values behind the finding.
        subscription: The subscription that it is about; None if it is about the whole queue.
    """

    code: str
    text: str
    facts: Mapping[str, Any]
    subscription: str | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True)
class DeletedData:
    """One reason why messages are still on disk after `delete_key`, `keep_last`, a trim or retention deleted them.

    Attributes:
        reason: "dead_letters", "unsettled", "mirror", "audit_retention", "erasure" or "compaction".
        text: An explanation for people. Its wording may change.
        until: When this reason ends, in seconds since 1970; None if no time is set.
    """

    reason: str
    text: str
    until: float | None


@dataclass(frozen=True, slots=True)
class PartitionDescription:
    """The location and offsets of one partition.

    Attributes:
        partition: Its number.
        group: The Raft group that stores it.
        leader: The node that leads the group, if known.
        first_offset: Where a new subscription from "earliest" begins.
        next_offset: The offset that the next message will get.
        jumps: The start and stop of each range of offsets that a restore, a promotion or a recovery has skipped.
        subscriptions: Message counts by subscription.
        released: The truncation point. Bodies below this offset may have been removed from disk.
        not_forwarded: By subscription, why dead letters have not reached the `dead_letter_queue`.
        history_since: From when its leader can replay the group's log, in seconds since 1970; None if unknown.
        keys: The number of keys that have a version; None without `index_keys`.
        removed: How many messages from `first_offset` on `keep_last` and `delete_key` have removed; None if `keys` is.
        erase_within: The lowest `--erase-within` of its group's nodes, in seconds; None if none has it.
        erased_before: Messages that were due for erasure before this time, in seconds since 1970, have
            left the files of all its replicas. None if unknown.
        erasure_blocker: What keeps `erased_before` from advancing, or else deleted messages from being erased.
            Its wording may change.
        deleted_data: Why deleted messages are still stored; None if none are. It needs `index_keys` or erasure.
    """

    partition: int
    group: int
    leader: str | None
    first_offset: int
    next_offset: int
    subscriptions: Mapping[str, SubscriptionCounts]
    released: int = 0
    not_forwarded: Mapping[str, str] = field(default_factory=dict)
    history_since: float | None = field(default=None, kw_only=True, compare=False)
    jumps: tuple[tuple[int, int], ...] = field(default=(), kw_only=True)
    keys: int | None = field(default=None, kw_only=True)
    removed: int | None = field(default=None, kw_only=True)
    erase_within: float | None = field(default=None, kw_only=True)
    erased_before: float | None = field(default=None, kw_only=True, compare=False)
    erasure_blocker: str | None = field(default=None, kw_only=True, compare=False)
    deleted_data: tuple[DeletedData, ...] | None = field(default=None, kw_only=True, compare=False)

    @property
    def retained(self) -> int:
        """The number of messages from `first_offset` on, without removed ones."""
        return Jumps.of(self.jumps).messages_between(self.first_offset, self.next_offset) - (self.removed or 0)


@dataclass(frozen=True, slots=True)
class QueueDescription:
    """The result of `AsyncClient.describe_queue`.

    The counts and `outlook` refer to `subscription`. Messages without a key go to the first
    `open_partitions` partitions; in an elastic queue that number follows the load.
    `restoring_from` is the id of a backup, until the queue's restore from it has finished.
    `standby_lag` is the age of a standby's copy in seconds; None before the first is complete.
    `filters` has the filter of each subscription that has one. `unmatched` counts the messages that
    no subscription got, because they matched no filter. `policies` has the options that subscriptions have of
    their own, and `overrides` what those of `subscription` replace in `config`.
    """

    name: str
    id: int
    config: StoredConfig
    subscription: str
    partitions: tuple[PartitionDescription, ...]
    outlook: Outlook = Outlook()
    open_partitions: int = 0
    restoring_from: str | None = field(default=None, kw_only=True)
    is_standby: bool = field(default=False, kw_only=True)
    standby_lag: float | None = field(default=None, kw_only=True)
    filters: Mapping[str, dict[str, list[HeaderValue]]] = field(default_factory=dict, kw_only=True)
    unmatched: int = field(default=0, kw_only=True)
    lags: Mapping[str, Lag] = field(default_factory=dict, kw_only=True, compare=False)
    """The lag of every subscription."""
    policies: Mapping[str, SubscriptionOptions] = field(default_factory=dict, kw_only=True)
    overrides: StoredConfig = field(default_factory=StoredConfig, kw_only=True)

    @property
    def policy(self) -> SubscriptionOptions:
        """The options that `subscription` has of its own."""
        return self.policies.get(self.subscription, {})

    @property
    def subscription_options(self) -> QueueOptions:
        """`options` as they apply to `subscription`."""
        return public_options(self.config | self.overrides)

    @property
    def lag(self) -> Lag | None:
        """How far `subscription` is behind; None if it does not exist, or if a node of 0.9.0 has responded."""
        return self.lags.get(self.subscription)

    @property
    def filter(self) -> dict[str, list[HeaderValue]] | None:
        """The values that `subscription` accepts for each header; None if it gets every message."""
        return self.filters.get(self.subscription)

    @property
    def options(self) -> QueueOptions:
        """`config` as arguments: `create_queue(name, **queue.options)` creates an equal queue."""
        return public_options(self.config)

    @property
    def key_count(self) -> int | None:
        """The sum of the partitions' `keys`; None unless each has that number."""
        counts = [each.keys for each in self.partitions if each.keys is not None]
        return sum(counts) if counts and len(counts) == len(self.partitions) else None

    @property
    def erased_before(self) -> float | None:
        """The lowest `erased_before` of the partitions; None unless each has one."""
        times = [partition.erased_before for partition in self.partitions]
        return min(filter(None, times), default=None) if all(times) else None

    @property
    def deleted_data(self) -> list[DeletedData]:
        """The partitions' `deleted_data`: each reason once, with its latest end."""
        reasons = [each for partition in self.partitions for each in partition.deleted_data or ()]
        reasons.sort(key=lambda each: each.until or float("inf"))
        return list({each.reason: each for each in reasons}.values())

    @property
    def subscriptions(self) -> dict[str, SubscriptionCounts]:
        """Message counts of every subscription, summed over the partitions."""
        totals: dict[str, SubscriptionCounts] = {}
        for partition in self.partitions:
            for name, counts in partition.subscriptions.items():
                totals[name] = totals.get(name, SubscriptionCounts()) + counts
        return totals

    @property
    def counts(self) -> SubscriptionCounts:
        """Message counts of `subscription`, summed over the partitions."""
        return self.subscriptions.get(self.subscription, SubscriptionCounts())

    @property
    def ready(self) -> int:
        """Messages available for delivery."""
        return self.counts.ready

    @property
    def in_flight(self) -> int:
        """Messages delivered and not yet settled."""
        return self.counts.in_flight

    @property
    def delayed(self) -> int:
        """Messages waiting for a delivery time or a retry delay."""
        return self.counts.delayed

    @property
    def dead(self) -> int:
        """Dead letters."""
        return self.counts.dead

    @property
    def settled(self) -> int:
        """Acknowledged messages."""
        return self.counts.settled

    @property
    def discarded(self) -> int:
        """Messages removed without an acknowledgement, including those that its filter has rejected."""
        return self.counts.discarded

    @property
    def depth(self) -> int:
        """Unacknowledged messages: ready, in flight and delayed."""
        return self.counts.depth


@dataclass(frozen=True, slots=True)
class QueueSummary:
    """A queue's name, configuration and partition count, without message counts.

    `creator` is the user who created it, or None if none is recorded or that user was deleted.
    `state` is "restoring" until the queue's restore from a backup has finished, and "standby"
    until a standby is promoted. `standby_lag` is the age of its last complete copy in seconds.
    """

    name: str
    id: int
    config: StoredConfig
    partitions: int
    state: str
    creator: str | None = field(default=None, kw_only=True)
    standby_lag: float | None = field(default=None, kw_only=True)

    @property
    def options(self) -> QueueOptions:
        """`config` as arguments: `create_queue(name, **queue.options)` creates an equal queue."""
        return public_options(self.config)


@dataclass(frozen=True, slots=True)
class Attempt:
    """One delivery of a message that did not end in an acknowledgement.

    Attributes:
        delivery: The id of the delivery.
        session: The consumer's session; 0 for a lease.
        handed_out_at: When it was delivered, in seconds since 1970.
        ended_at: When it ended, in seconds since 1970.
        outcome: "nacked", "rejected", "expired", "interrupted" if a crash or timeout did not count against this
            message, or "released" for any other requeue, as after a disconnect.
        error: The reason that the consumer gave in its nack.
    """

    delivery: int
    session: int
    handed_out_at: float
    ended_at: float
    outcome: str
    error: str


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A dead-lettered message. It has the fields of a `Message`, and these.

    Attributes:
        reason: "delivery_limit", "rejected", "expired", "overflow", "late", "skipped" or "queue_deleted".
        error: The last reason that a consumer gave in a nack.
        died_at: When it was dead-lettered, in seconds since 1970.
        history: `attempts` as plain lists, with times in microseconds.
    """

    queue: str
    partition: int
    offset: int
    body: bytes
    key: bytes | None
    headers: Mapping[str, HeaderValue]
    timestamp: float
    delivery_count: int
    reason: str
    error: str
    died_at: float
    history: tuple[Any, ...]

    @property
    def attempts(self) -> tuple[Attempt, ...]:
        """Its most recent deliveries, oldest first."""
        return tuple(
            Attempt(delivery, session, began / SECOND_US, ended / SECOND_US, outcome, error)
            for delivery, session, began, ended, outcome, error in self.history
        )


@dataclass(frozen=True, slots=True)
class KeyBacklog:
    """The messages of one key in one subscription; see `AsyncClient.largest_keys`.

    Attributes:
        key: None for the messages without a key, and for a key that the node cannot read.
        key_hash: 0 for the messages without a key, and the backlog from before the queue was fair.
        ready: Waiting for delivery.
        in_flight: Delivered and not yet settled.
    """

    key: bytes | None
    key_hash: int
    ready: int
    in_flight: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerInfo:
    """One client that receives from a subscription. Without messages in flight, it has None for the oldest.

    Attributes:
        name: The `name` of the client. One that no node knows is "session N", or "an SQS or lease client".
        process: Its program, host and pid, or else its address; empty if no node knows it.
        in_flight: The messages that it has received and not settled, including prefetched ones.
        is_waiting: Whether it is waiting for more.
        oldest_position: The `(partition, offset)` of the oldest message that it has in flight.
        oldest_key: The key of that message; None if it has none, or the node cannot read it.
        oldest_age: Seconds since that message was published.
        oldest_held_for: Seconds since it was delivered.
        cluster: For a federated queue, the cluster that has that message.
    """

    name: str
    process: str
    in_flight: int
    is_waiting: bool
    oldest_position: tuple[int, int] | None = None
    oldest_key: bytes | None = None
    oldest_age: float | None = None
    oldest_held_for: float | None = None
    cluster: str | None = None


MessageState = Literal["delayed", "ready", "in_flight", "acked", "dead", "discarded", "unknown"]


@dataclass(frozen=True, slots=True)
class MessageStatus:
    """What has become of a message in one subscription; see `AsyncClient.message_status`.

    Attributes:
        state: "delayed", "ready", "in_flight", "acked", "dead", "discarded" or "unknown".
        reason: Why it is dead or discarded, such as "rejected", "expired" or "cancelled".
        error: The last error that a consumer gave for it, while the queue stores the message.
        delivery_count: Its deliveries so far, including prefetches. It is 0 once the queue no longer
            stores the message.
        until: When its delay or its delivery ends, in seconds since 1970; otherwise None.
    """

    state: MessageState
    reason: str = ""
    error: str = ""
    delivery_count: int = 0
    until: float | None = None


@dataclass(frozen=True, slots=True)
class Redriven:
    """How many dead letters `redrive` made ready (or would, in a dry run), in total and by reason."""

    count: int
    by_reason: Mapping[str, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class SeekResult:
    """What `seek` has done, or in a dry run would do. The counts are from just before it."""

    repeated: int
    """The messages that the subscription gets and would not get otherwise: finished, in flight, or before its start."""
    skipped: int
    """The unfinished messages that it gives up. Those in flight can still be acknowledged."""
    dead: int
    """The dead letters among `repeated`."""
    offsets: dict[int, int]
    """By partition, the offset from which it goes on; 0 is the earliest. Empty for several parts of a federation."""
    fits: bool = True
    """False in a dry run if the seek would be refused because of `max_messages` or `max_bytes`."""


@dataclass(frozen=True, slots=True)
class SubscriptionUpdate:
    """What `update_subscription` has done, or in a dry run would do."""

    filter: dict[str, list[FilterValue]] | None
    """The new filter; None if the call gave none."""
    previous_filter: dict[str, list[FilterValue]] | None
    """The filter that it replaces."""
    changed: bool
    """False if the subscription had this filter and these options already."""
    raised_groups: tuple[int, ...] = ()
    """Always empty."""
    policy: SubscriptionOptions | None = field(default=None, kw_only=True)
    """All options that it has of its own afterwards; None if the call named no option."""
    previous_policy: SubscriptionOptions | None = field(default=None, kw_only=True)
    """Those that it had before."""


@dataclass(frozen=True, slots=True)
class ChangedMessages:
    """What `skip` or `redeliver` has done.

    Attributes:
        count: How many messages the call has changed, at once or for the end of their delivery.
        outcomes: A word for each message, in the order given. The two methods list them.
    """

    count: int
    outcomes: tuple[MessageOutcome, ...]


def consumer_of(row: ops.ListedConsumer) -> ConsumerInfo:
    oldest = row["oldest"]
    return ConsumerInfo(
        name=row["name"],
        process=row["process"],
        in_flight=row["in_flight"],
        is_waiting=row["is_waiting"],
        oldest_position=(oldest["partition"], oldest["offset"]) if oldest else None,
        oldest_key=oldest["key"] if oldest else None,
        oldest_age=oldest["age_us"] / SECOND_US if oldest else None,
        oldest_held_for=oldest["held_us"] / SECOND_US if oldest else None,
    )
