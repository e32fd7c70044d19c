"""Declares the RPCs on queues, subscriptions, readers' cursors, dead letters and the records of schedules.

Each `Operation` names its request and reply types, the permission that it needs, and where it runs.
The record of a schedule is a JSON array of `raftq.base.schedule_records.ScheduleRecord`.
"""

import struct
from typing import Annotated, Any, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import (
    DELAY_US_MAX,
    KIB,
    MAX_ACK_RANGES,
    MAX_KEY_BYTES,
    MAX_LISTED_KEYS,
    MAX_REASON_BYTES,
    MAX_WOKEN_MESSAGES,
    MIB,
)
from raftq.base.schedule_records import RECORD_BYTES_MAX
from raftq.base.wire.names import LETTERS_MAX
from raftq.base.wire.operations.declaration import (
    U32,
    U32_MAX,
    Empty,
    Field,
    Freshness,
    Operation,
    PageRequest,
    PageStart,
    PartitionField,
    Positive,
    QueueName,
    SubscriptionName,
    Timestamp,
    Word,
)
from raftq.errors import InvalidArgument

Position = Annotated[list[int], "partition, offset"]
CursorName = Annotated[str, Field("cursor")]

QueueRequest = TypedDict("QueueRequest", {"name": QueueName})
OfSubscription = TypedDict("OfSubscription", {"name": QueueName, "subscription": SubscriptionName})
PolicyRow = Annotated[tuple[int, str], "revision, options"]

_Record = Annotated[bytes, Field(low=1, high=RECORD_BYTES_MAX)]


class StoredConfig(TypedDict, total=False):
    """The options of a queue that differ from their defaults.

    Durations are microseconds, and 0 means none. A rate is a whole number per second, or text such as
    "30/m". Each label is one more key, `label:NAME`.
    """

    partitions: int
    min_partitions: int
    max_partitions: int
    partition_size: int
    retain: str
    retain_seconds_us: int
    retain_bytes: int
    audit_retention_us: int
    visibility_timeout_us: int
    max_handling_time_us: int
    delivery_limit: int
    dead_letter_queue: str
    message_ttl_us: int
    on_expiry: str
    delay_us: int
    priorities: int
    ordering: str
    reorder_window_us: int
    dedup_window_us: int
    max_message_bytes: int
    max_messages: int
    max_bytes: int
    overflow: str
    compression: str
    encrypted: bool
    backoff_us: int
    colocate_with: str
    acks: str
    dedicated: bool
    protected: bool
    semantics: str
    fair: bool
    paused: bool
    max_in_flight: int
    max_in_flight_per_key: int
    delivery_rate: int | str
    delivery_rate_per_key: int | str
    delivery_burst: int
    delivery_burst_per_key: int
    index_keys: bool
    keep_last: int
    forget_keys: bool
    max_backoff_us: int
    implicit_limit: bool
    expires_after_us: int


PartitionRoute = TypedDict("PartitionRoute", {"partition": int, "group": GroupId, "home": NotRequired[GroupId]})


class StandbyLag(TypedDict):
    """Only a standby queue has `standby_lag_us`: the age of its copy, or null before the first is complete."""

    standby_lag_us: NotRequired[int | None]


class QueueDefinition(StandbyLag):
    """A queue. `creator` is a user's name. Only `metadata` reports `open_partitions` and `created_us`.

    Messages without a key go to the first `open_partitions` partitions. That number varies in an
    elastic queue, so poll it. `placement` rises whenever a partition changes groups, and is absent while it is 0.
    `created_us` is the log time of its creation, or 0. It tells queues of one name and id apart after a restore.
    Outside the standby operations, `state` is "restoring" until a restore from a backup has finished,
    and "standby" until a standby queue is promoted.
    """

    name: str
    id: QueueId
    config: StoredConfig
    state: str
    creator: NotRequired[str]
    partitions: list[PartitionRoute]
    open_partitions: NotRequired[int]
    created_us: NotRequired[int]
    placement: NotRequired[int]


ConfigureQueue = TypedDict("ConfigureQueue", {"name": QueueName, "config": dict[str, Any]})
Configured = TypedDict("Configured", {"queue": QueueDefinition})


class QueueTies(TypedDict):
    """Partitions with the same number in `sets` share a group: the one in `groups`, or any for 0.
    Unless `reach` is 0, it is recorded that transactions use the queue, with the queue `used_with`.
    """

    sets: list[int]
    groups: list[int]
    used_with: int
    reach: int


class QueueUpdate(ConfigureQueue):
    merge_labels: NotRequired[bool]
    only_raise: NotRequired[bool]


class NewQueue(ConfigureQueue):
    creator: NotRequired[Word | None]
    ties: NotRequired[Annotated[QueueTies, Field("map")] | None]
    default_retries: NotRequired[bool]


CREATE_QUEUE = Operation("create_queue", NewQueue, Configured, "manage", "metadata leader")
"""Creates a queue. `config` has the [options of a queue](reference/queue-options.md), with durations in
seconds. Naming a `dead_letter_queue` also needs the send permission on that queue. An
administrator may name another user as the `creator`, and give the `ties` of a queue that is being restored.
A new queue gets the default retries that `config` leaves out; at feature level 9, only with `default_retries`."""
UPDATE_QUEUE = Operation("update_queue", QueueUpdate, Configured, "manage", "metadata leader", linearizable=True)
"""Changes the options in `config` and keeps the others. With `merge_labels`, its `labels` are added, and null removes
one. Without, they replace the queue's, except that raftq's own settings stay if none is named.
With `only_raise`, `config` may have `delivery_limit`, `dedup_window` and `retain_seconds`, and none is lowered."""


class UpdateLabels(QueueRequest):
    changes: dict[str, str | None]
    expected: dict[str, str | None]


Labelled = TypedDict("Labelled", {"queue": QueueDefinition | None})
UPDATE_LABELS = Operation("update_labels", UpdateLabels, Labelled, "manage", "metadata leader", linearizable=True)
"""Changes a queue's labels by compare and swap. If a label differs from `expected`, nothing changes and `queue`
is null. In both maps null means that there is no such label."""

RENEW_QUEUE = Operation(
    "renew_queue", QueueRequest, Empty, "authenticated", "metadata leader",
    needs=levels.QUEUE_EXPIRY, linearizable=True,
)  # fmt: skip
"""Counts as a use of a queue with `expires_after`, for a caller who declares it but cannot create it."""


class DeleteQueue(QueueRequest):
    force: bool
    id: NotRequired[Annotated[QueueId, Field(low=1, high=U32_MAX)] | None]


DELETE_QUEUE = Operation("delete_queue", DeleteQueue, Empty, "manage", "metadata leader", linearizable=True)
"""Deletes a queue. With `id`, a queue that was created again under the same name is not deleted. Without
`force`, it fails with QueueNotEmpty if a subscription has messages, or from feature level 10 if a log retains
any, unless the log has moved to another cluster."""


class Queues(Freshness):
    queues: list[QueueDefinition]
    next: NotRequired[int | None]


LIST_QUEUES = Operation("list_queues", PageRequest, Queues, "authenticated")
"""The queues that the caller may see. Paged by queue id. A page that is `unconfirmed` may be incomplete."""

NAMES_MAX = 2_000
NAME_PART_MAX = 256
NamePart = Annotated[str, Field(high=NAME_PART_MAX)]


class GetNames(TypedDict):
    prefix: NamePart
    after: NamePart
    limit: Annotated[int, Field(low=1, high=NAMES_MAX)]


class GetQueueNames(GetNames, total=False):
    dead_letter_queue: QueueName | None


class QueueNames(Freshness):
    names: list[str]


QUEUE_NAMES = Operation("queue_names", GetQueueNames, QueueNames, "authenticated")
"""The first `limit` names that the caller may see, that start with `prefix` and that sort after `after`.
It lists the sources of `dead_letter_queue`, or without one, the queues that are not being deleted."""


class Counts(TypedDict):
    """A subscription's messages by state."""

    ready: int
    in_flight: int
    delayed: int
    settled: int
    dead: int
    discarded: int


Lag = Annotated[tuple[int, int], "age_us, messages"]


class SubscriptionSample(Counts):
    """A subscription's messages by state, its rates per second, and its consumers.

    `consumers` includes an estimate of the lease clients. `is_polled` says whether one of those made a request
    in the last 30 seconds. `failed_spans` and `deliverable` are as in `SubscriptionStatus`. `limit` is
    "paused", an option that blocks ready messages, or "". `is_unused` marks the subscription "default" of a
    log, while it has no consumer and was never asked for. `retrying` estimates the unsettled messages that have
    failed, and `repeating` those that did three times. `died` is a lower bound of the dead letters of the last
    five minutes. `is_failing` says that these need attention. `beyond_retention` and `is_losing` are as in
    `LogStatus`. Its lag is `lag_messages`, the unfinished messages that are due, and `oldest_age_us`.
    `forwarded` of the discarded messages have gone to a dead-letter queue; null if a leader does not report that.
    """

    oldest_age_us: int
    lag_messages: NotRequired[int]
    deliver_rate: float
    settle_rate: float
    consumers: int
    is_polled: bool
    failed_spans: int
    deliverable: int
    limit: str
    is_unused: bool
    retrying: int
    repeating: int
    died: int
    is_failing: bool
    filter: str
    beyond_retention: NotRequired[int]
    is_losing: NotRequired[bool]
    forwarded: NotRequired[int | None]


class QueueSample(TypedDict):
    """The statistics of some partitions of a queue.

    The three fields after `log_partitions` are sums over those.
    The last three are over its `indexed_partitions` likewise, but `most_keys` is a maximum.
    `old_unmatched` is the part of `unmatched` in partitions that have seen no more for 15 minutes.
    `cursors` has the lags of the 256 readers' cursors that are furthest behind.
    """

    partitions: int
    backlog_bytes: int
    published: int
    publish_rate: float
    subscriptions: dict[str, SubscriptionSample]
    unmatched: int
    old_unmatched: int
    log_partitions: int
    retained_messages: int
    retained_bytes: int
    cursor_lag: int
    indexed_partitions: int
    keys: int
    most_keys: int
    keep_last_lag: int
    cursors: NotRequired[dict[str, Lag]]


class NamedSample(QueueSample, StandbyLag):
    """The statistics of a queue, without those of its `unavailable_partitions`.

    `dead_letter_sources` are up to 20 of the caller's queues that forward dead letters to it.
    `restoring_from` is the id of a backup, until the queue's restore from it has finished.
    """

    name: str
    unavailable_partitions: int
    id: QueueId
    dead_letter_queue: str | None
    dead_letter_sources: list[str]
    restoring_from: NotRequired[str]


class GetStats(TypedDict, total=False):
    name: QueueName | None
    after: U32 | None
    search: str
    in_use: bool


class Stats(Freshness):
    queues: list[NamedSample]
    next: int | None


QUEUE_STATS = Operation("queue_stats", GetStats, Stats, "authenticated", "all group leaders")
"""The statistics of one queue, or one page of all. Unless `next` is null, pass it as `after` for the next page.
`search` keeps the queues whose names contain it, in any case. `in_use` leaves out queues without messages or
traffic; it fails while a group has no leader."""

Rates = TypedDict("Rates", {"published": float, "delivered": float, "settled": float})
LimitRow = Annotated[tuple[int, str, int], "partition, option, ready"]


class SubscriptionStatus(TypedDict):
    """What a subscription waits for. `waiting` counts pending receives; `rates` are per second.

    `lease_holders` counts the lease requests whose messages are still in flight. `failed_spans` counts the dead
    letters and pending retries of the partition with the most; adjacent messages that failed together are one.
    `deliverable` estimates the ready messages that order and delivery limits allow now, and is 0 exactly if
    there are none. `limited` lists up to 100 partitions in which a delivery limit blocks ready messages. With
    order by key, `unscanned` counts the offsets that are still being indexed, and `is_window_full` says that a
    partition has messages beyond those it can look at.
    """

    now: int
    expires_after_us: int
    policy: NotRequired[PolicyRow]
    filter: NotRequired[str]
    waiting: int
    lease_holders: int
    is_polled: bool
    failed_spans: int
    deliverable: int
    limited: list[LimitRow]
    unscanned: NotRequired[int]
    is_window_full: bool
    oldest_ready_at: int | None
    lag: NotRequired[Lag]
    next_due: int | None
    next_expiry: int | None
    blocked: list[Annotated[list[int], "partition, offset, by, messages"]]
    holders: list[Annotated[list[int], "group, session, messages, deadline"]]
    rates: Rates


class LogStatus(TypedDict):
    """A partition of a log. `cursor_lag` is that of the reader's cursor that is furthest behind, or null
    without one. `default_is_unused` says that no receive has asked for the subscription "default".
    `beyond_retention` counts the unfinished messages that are older than `retain_seconds`, by subscription.
    `losing` names the subscriptions that have lost messages to the log's limits, and consumed none since.
    """

    retained_bytes: int
    cursor_lag: int | None
    default_is_unused: bool
    beyond_retention: NotRequired[dict[str, int]]
    losing: NotRequired[list[str]]


class ErasureStatus(TypedDict):
    """A group with a period for erasure. Messages that were due for erasure before the time `erased_before`
    have left the files of all its replicas; it is null while that is unknown. `blocker` says what delays
    erasure or keeps deleted messages, if anything does. `due_since` is the time since which all of a
    partition's deleted messages are due; null if it is not known.
    """

    within_us: int
    erased_before: int | None
    blocker: str
    due_since: NotRequired[int | None]


class DeletedData(TypedDict):
    """One `reason` why deleted messages are still stored. It ends at the time `until`, if that is known."""

    reason: str
    text: str
    until: int | None


class PartitionStatus(PartitionRoute):
    """One partition. `not_forwarded` says, by subscription, why dead letters are not forwarded.

    `released` is the truncation point: bodies below this offset may have been removed from disk.
    `jumps` has the start and stop of each range of offsets that was skipped when history went back.
    With `index_keys`, it has a version for `keys` key hashes. With either, `removed` counts the offsets from
    `first_offset` on that are removed or in a jump.
    `unmatched` counts the messages that matched the filter of no subscription.
    With the `overflow` "drop_oldest", `free_messages` and `free_bytes` say what is left of each limit that is set.
    `moving` is present while a move has taken the partition out of service.
    `history_since` is the earliest log time from which its leader can replay the group's log.
    """

    leader: str
    first_offset: int
    next_offset: int
    released: int
    subscriptions: dict[str, Counts]
    not_forwarded: dict[str, str]
    moving: NotRequired[bool]
    log: NotRequired[LogStatus]
    keys: NotRequired[int]
    jumps: NotRequired[list[list[int]]]
    removed: NotRequired[int]
    unmatched: NotRequired[int]
    free_messages: NotRequired[int]
    free_bytes: NotRequired[int]
    history_since: NotRequired[int]
    erasure: NotRequired[ErasureStatus]
    deleted_data: NotRequired[list[DeletedData]]


class Describe(QueueRequest, total=False):
    subscription: SubscriptionName | None
    after: PageStart | None


class Described(StandbyLag):
    name: str
    id: QueueId
    config: StoredConfig
    state: str
    open_partitions: int
    partitions: list[PartitionStatus]
    outlooks: dict[str, SubscriptionStatus]
    filters: NotRequired[dict[str, str]]
    policies: NotRequired[dict[str, PolicyRow]]
    lags: NotRequired[dict[str, Lag]]
    next: NotRequired[int | None]
    restoring_from: NotRequired[str]


DESCRIBE_QUEUE = Operation("describe_queue", Describe, Described, "authenticated", "all group leaders")
"""Describes a queue and its partitions. Paged by partition. Only the first page has `outlooks`, the statuses of
the subscriptions, and `subscription` selects one of them. That page also has all their `lags`, and the
`filters` and `policies` of all subscriptions that have one, as in `subscribe` and `update_policy`.
A user whose grants name subscriptions gets only those. Without `subscription`, the others are listed as empty,
from feature level 10 under the one name `~`."""

Finding = TypedDict("Finding", {"code": str, "text": str, "facts": dict[str, Any]})
NamedConsumer = TypedDict("NamedConsumer", {"consumer": str, "messages": int})
Findings = TypedDict("Findings", {"reasons": list[Finding], "consumers": NotRequired[list[NamedConsumer]]})
WHY = Operation("why", OfSubscription, Findings, "receive", "all group leaders")
"""Why messages are not delivered, most important reason first. The `facts` depend on the `code`.
`consumers` names up to 100, each with the number of its messages in flight."""


class GetKeys(OfSubscription):
    limit: Annotated[int, Field(low=1, high=MAX_LISTED_KEYS)]


KeyCounts = TypedDict("KeyCounts", {"key": bytes | None, "hash": int, "ready": int, "in_flight": int})
Keys = TypedDict("Keys", {"keys": list[KeyCounts]})
LARGEST_KEYS = Operation("largest_keys", GetKeys, Keys, "receive", "all group leaders")
"""The keys with the most waiting messages, in a queue that is fair or has a limit per key. `hash` is 0
for the messages without a key. `key` is null for those, and if the leader cannot read it."""


class GetMessageStates(OfSubscription):
    partition: PartitionField
    start: int
    skipping: NotRequired[bool]


StateRange = Annotated[tuple[int, int, str, int, int], "start, stop, state, delivery_count, until"]
MessageStates = TypedDict(
    "MessageStates", {"ranges": list[StateRange], "stop": int, "more": bool, "may_skip": NotRequired[bool]}
)
MESSAGE_STATES = Operation(
    "message_states", GetMessageStates, MessageStates, "receive", "partition leader", linearizable=True
)
"""The messages in [`start`, `stop`) that are "ready", "delayed", "in_flight" or "dead". `until` is
when a delay or a delivery ends, or 0. With `more`, pass `stop` as `start` for the next page.
A worker keeps sending `skipping` while it [skips a backlog](guide/workers.md#hot-keys). After a true
`may_skip`, no purge starts for 2 s. After a false one, the worker requeues the backlog."""


class GetMessageDetails(OfSubscription):
    partition: PartitionField
    start: int
    tried: NotRequired[str | None]
    single: NotRequired[bool]


DetailRange = Annotated[
    tuple[int, int, str, int, int, int, str, str], "start, stop, state, delivery_count, failures, until, reason, error"
]
AttemptRow = Annotated[
    tuple[int, int, int, int, str, str], "delivery, session, handed_out_at, ended_at, outcome, error"
]


class MessageDetails(TypedDict):
    id: QueueId
    ranges: list[DetailRange]
    attempts: list[AttemptRow]
    stop: int
    more: bool
    holder: NotRequired[Annotated[tuple[str, int], "consumer, handed_out_at"]]


MESSAGE_DETAILS = Operation(
    "message_details", GetMessageDetails, MessageDetails, "receive", "partition leader", linearizable=True
)
"""Like `message_states`, with failures and last errors. With a state in `tried`, it lists only the messages in
that state that are dead or have been delivered. With `single`, it has the one message at `start` in any state
of `message_status`, its `attempts`, and its `holder` if it is in flight."""


class FindOriginal(QueueRequest):
    partition: PartitionField
    dedup_hash: Annotated[bytes, Field(low=16, high=16)]
    key: NotRequired[Annotated[bytes, Field(low=1, high=MAX_KEY_BYTES)] | None]


Original = TypedDict("Original", {"offset": int | None, "unhandled": NotRequired[bool]})
FIND_ORIGINAL = Operation("find_original", FindOriginal, Original, "send", "partition leader", linearizable=True)
"""The offset of the first message with this `dedup_hash` in the queue's `dedup_window`, or null. With
`key`, it is also null if that message has another key, or if the leader can no longer read it.
`unhandled` is true if its status no longer shows that it was cancelled, expired or otherwise removed."""


class LongCall(TypedDict, total=False):
    call: Positive | None
    wait_us: U32 | None


class PurgeQueue(QueueRequest, LongCall, total=False):
    subscription: SubscriptionName | None


class PurgeDead(OfSubscription, LongCall):
    pass


Purged = TypedDict("Purged", {"purged": int, "running": NotRequired[bool]})
PURGE_QUEUE = Operation("purge_queue", PurgeQueue, Purged, "manage", "all group leaders")
"""Discards the ready and delayed messages of a subscription, by default of "default". `call` is a
random number that stays the same in retries. With it, a call that has not ended after `wait_us` returns
`running` and the count so far; repeat it to wait for the end."""
PURGE_DEAD = Operation("purge_dead", PurgeDead, Purged, "manage", "all group leaders", cleans_system_queues=True)
"""Discards the dead letters of a subscription. `call` is as in `purge_queue`."""


class Trim(QueueRequest):
    partition: PartitionField
    before: int
    force: bool
    id: NotRequired[Annotated[QueueId, Field(low=1, high=U32_MAX)] | None]


TRIM = Operation("trim", Trim, Empty, "manage", "partition leader", linearizable=True)
"""Deletes a log's messages below `before`. Without `force`, it fails with QueueNotEmpty if a cursor, a
subscription or a mirror needs one. With `id`, it fails with QueueNotFound if the queue was deleted
and created again."""


class SelectLetters(OfSubscription, total=False):
    reason: Annotated[str, Field(high=MAX_REASON_BYTES)] | None
    partition: PartitionField | None


class ListLetters(SelectLetters):
    after_offset: NotRequired[Annotated[int, Field(low=-1)] | None]
    limit: Annotated[int, Field(low=1, high=LETTERS_MAX)]


_ATTEMPT = "delivery, session, handed_out_at, ended_at, outcome, error"


class LetterFacts(TypedDict):
    partition: int
    offset: int
    reason: str
    error: str
    delivery_count: int
    died_at: int
    history: list[Annotated[tuple[int, int, int, int, str, str], _ATTEMPT]]


class Letter(LetterFacts):
    """A dead letter. Its message is at `position` in `batch`; `history` has its last deliveries."""

    batch: bytes
    position: int


Letters = TypedDict("Letters", {"letters": list[Letter], "more": list[Position]})
DEAD_LETTERS = Operation("dead_letters", ListLetters, Letters, "receive", "all group leaders", page_bytes=512 * KIB)
"""A page of a subscription's dead letters. `more` lists the `partition` and `after_offset` of the pages that
follow."""


class FindSources(QueueRequest):
    candidates: Annotated[str, Field(high=50_000)]


class Sources(Freshness):
    sources: list[str]


DEAD_LETTER_SOURCES = Operation("dead_letter_sources", FindSources, Sources, "receive")
"""Those of the comma-separated queues whose keys a gateway may use on this queue's messages for the
caller."""


FindMember = TypedDict("FindMember", {"name": QueueName, "member": Word})
MemberEncryption = TypedDict("MemberEncryption", {"encrypted": bool})
MEMBER_ENCRYPTION = Operation("member_encryption", FindMember, MemberEncryption, "send", needs=levels.MEMBER_ENCRYPTION)
"""Whether `member` is an encrypted queue of the application whose queue of flows is `name`. A sender of flows needs
no grant on the members' queues, and must not store their calls in the clear."""


class Redrive(SelectLetters, LongCall):
    offsets: NotRequired[Annotated[list[Position], Field(low=1, high=MAX_ACK_RANGES)] | None]
    dry_run: bool


Redriven = TypedDict("Redriven", {"redriven": int, "by_reason": dict[str, int], "running": NotRequired[bool]})
REDRIVE = Operation("redrive", Redrive, Redriven, "manage", "all group leaders")
"""Makes dead letters ready again. `call` is as in `purge_queue`."""


class Cancel(QueueRequest):
    offsets: Annotated[list[Position], Field(high=MAX_ACK_RANGES)]
    ready: NotRequired[bool | None]
    id: NotRequired[Annotated[QueueId, Field(low=1, high=U32_MAX)] | None]


Cancelled = TypedDict("Cancelled", {"cancelled": int})
CANCEL = Operation("cancel", Cancel, Cancelled, "send", "all group leaders", audit="rate-limited")
"""Cancels scheduled messages, and returns how many of them will not be delivered. With `ready`, it also cancels
those that wait in every subscription; that needs the receive permission too. With `id`, it
fails with QueueNotFound if the queue was deleted and created again."""


class WakeMessages(OfSubscription):
    id: Annotated[QueueId, Field(low=1, high=U32_MAX)]
    partition: PartitionField
    offsets: Annotated[list[Position], Field(high=MAX_WOKEN_MESSAGES)]
    delivery_count: NotRequired[int | None]


WakeRow = Annotated[tuple[int, str, int, bool], "offset, state, delivery_count, waits_for_key"]


class WakeResult(TypedDict):
    messages: list[WakeRow]
    paused: bool
    group: GroupId
    level: int


WAKE = Operation("wake", WakeMessages, WakeResult, "manage", "partition leader")
"""Makes those of the messages ready that are delayed after exactly `delivery_count` deliveries, so a retry
cannot skip the next backoff. Without `delivery_count` it changes nothing, and returns the counts. With 0,
scheduled messages wake in every subscription, so a grant on one subscription is not enough. The reply has the
states afterwards: ready, delayed, in_flight, settled, dead, discarded, released, or parked for a message that
was scheduled over nine years ahead and never wakes. `level` is that of the group's log.
A queue with timestamp order or SQS semantics refuses with InvalidArgument."""


class KnownQueue(QueueRequest, total=False):
    id: Annotated[QueueId, Field(low=1, high=U32_MAX)] | None
    partitions: U32 | None


STATUSES_MAX = 500


class GetMessageStatus(OfSubscription):
    partition: PartitionField
    offsets: Annotated[list[Position], Field(low=1, high=STATUSES_MAX)]
    id: NotRequired[Annotated[QueueId, Field(low=1, high=U32_MAX)] | None]


StatusRow = Annotated[tuple[str, str, str, int, int], "state, reason, error, delivery_count, until"]
MessageStatuses = TypedDict("MessageStatuses", {"statuses": list[StatusRow]})
MESSAGE_STATUS = Operation("message_status", GetMessageStatus, MessageStatuses, "send", "partition leader")
"""A linearizable read of the status of messages, which must all be in `partition`. They are "unknown" if the
queue has another `id`. `until` is as in `message_states`. Without the receive permission, an error has only the
marks of a job that is unknown or given up."""


AWAITED_MAX = 256
_OFFSET = struct.Struct("<Q")


class AwaitMessages(OfSubscription):
    partition: PartitionField
    id: Annotated[QueueId, Field(low=1, high=U32_MAX)]
    offsets: Annotated[bytes, Field(low=_OFFSET.size, high=AWAITED_MAX * _OFFSET.size)]
    wait_us: Annotated[int, Field(high=60_000_000)]


FinishedMessages = TypedDict("FinishedMessages", {"offsets": list[int], "statuses": list[StatusRow]})
AWAIT_MESSAGES = Operation(
    "await_messages", AwaitMessages, FinishedMessages, "send", "partition leader", long_poll=True
)
"""Waits for at most `wait_us` until one of these messages is no longer delayed, ready or in flight, and returns
all such messages as `message_status` would. The request's `offsets` are little-endian u64 values. A CANCEL ends
the wait. A node may return nothing before the time is over, so pause before the next request."""


def pack_offsets(offsets: list[int]) -> bytes:
    return b"".join(map(_OFFSET.pack, offsets))


def unpack_offsets(packed: bytes) -> list[int]:
    """The distinct offsets, ascending. Raises: InvalidArgument."""
    if len(packed) % _OFFSET.size:
        raise InvalidArgument(f"each offset must have {_OFFSET.size} bytes")
    return sorted({offset for (offset,) in _OFFSET.iter_unpack(packed)})


class FindBatch(QueueRequest):
    partition: PartitionField
    base_offset: int
    sent_to: Annotated[QueueId, Field(low=1, high=U32_MAX)]
    checksum: int
    mirror_producer: NotRequired[int | None]
    count: NotRequired[int]
    producer: NotRequired[int]
    epoch: NotRequired[int]
    sequence: NotRequired[int]
    base_time: NotRequired[int]
    max_time: NotRequired[int]


BatchPresence = TypedDict("BatchPresence", {"holds": bool, "stop": int})
HOLDS_BATCH = Operation("holds_batch", FindBatch, BatchPresence, "send", "partition leader")
"""Whether the offsets from `base_offset` to `stop` hold a copy of a batch that was sent to the queue with the
id `sent_to`. A whole batch is recognized by the `checksum` that it had there, and a one-message batch that was
split from it by the header's fields from `count` on. A mirror's copies are those that `mirror_producer` wrote
with sequence numbers that equal their offsets. The manage permission is enough too."""


class ReadKey(KnownQueue):
    partition: PartitionField
    key_hash: int
    start: int
    stop: int
    limit: int
    reverse: bool


KeyBatch = Annotated[tuple[int, int, bytes, list[int]], "base_offset, log_time, batch, offsets"]


class KeyPage(TypedDict):
    version: int | None
    first: int
    batches: list[KeyBatch]
    last: int | None
    jumps: NotRequired[list[Annotated[tuple[int, int], "start, stop"]]]


READ_KEY = Operation("read_key", ReadKey, KeyPage, "receive", "partition leader", page_bytes=MIB)
"""A linearizable read of up to `limit` retained messages with this `key_hash` in [`start`, `stop`), without
duplicates. Take the `offsets` of each batch, and compare their keys, because hashes can collide.
`version` is the hash's last offset, and `first` the partition's first retained one. Unless `last` is
null, more may follow beyond that offset. Keep `stop` at most the first page's `version` + 1.
In a partition with removals, `first` is the hash's own first retained offset, unless `limit` is 0.
If `start` is in lost history, the page has the partition's `jumps`, as a BATCHES does."""


KEY_READS_MAX = 256
KEY_READ = struct.Struct("<QQQQ?")
"""The `key_hash`, `start`, `stop`, `limit` and `reverse` of one read."""


class ReadKeys(KnownQueue):
    partition: PartitionField
    reads: Annotated[bytes, Field(low=KEY_READ.size, high=KEY_READS_MAX * KEY_READ.size)]


KeyPages = TypedDict("KeyPages", {"pages": list[KeyPage]})
READ_KEYS = Operation("read_keys", ReadKeys, KeyPages, "receive", "partition leader", page_bytes=MIB)
"""Several reads of `read_key` in one request. Each of `reads` is a `key_hash`, `start`, `stop` and `limit` as
little-endian u64 values, and a byte for `reverse`. The `pages` belong to the first reads, in their order. They
end when the reply is full, or before a read that fails, so there may be none. `read_key` gives that read's
error."""


def pack_key_reads(reads: list[ReadKey]) -> bytes:
    return b"".join(
        KEY_READ.pack(each["key_hash"], each["start"], each["stop"], each["limit"], each["reverse"]) for each in reads
    )


def unpack_key_reads(fields: ReadKeys) -> list[ReadKey]:
    """Split a `read_keys` request into `read_key` requests. Raises: InvalidArgument."""
    if len(fields["reads"]) % KEY_READ.size:
        raise InvalidArgument(f"each read must have {KEY_READ.size} bytes")
    return [
        ReadKey(
            name=fields["name"],
            partition=fields["partition"],
            key_hash=key_hash,
            start=start,
            stop=stop,
            limit=limit,
            reverse=reverse,
        )
        for key_hash, start, stop, limit, reverse in KEY_READ.iter_unpack(fields["reads"])
    ]


class DeleteKey(KnownQueue):
    partition: PartitionField
    key: NotRequired[Annotated[bytes, Field(low=1, high=MAX_KEY_BYTES)]]
    key_digest: NotRequired[Annotated[bytes, Field(low=16, high=16)]]
    key_hash: int
    before: int
    start: NotRequired[int | None]
    dead_letters: NotRequired[bool]


class KeyDeleted(TypedDict):
    before: int
    removed: int
    next: int
    dead: NotRequired[int]
    unsettled: NotRequired[int]


DELETE_KEY = Operation("delete_key", DeleteKey, KeyDeleted, "manage", "partition leader")
"""Removes the first of the messages in [`start`, `before`) that have this `key` and `key_hash`, and returns how
many it has `removed`. Without `start` it removes nothing, and only lowers `before` to the log's end. Begin with
that, and then repeat with the returned `before`, and with `next` as `start`, until `next` has reached `before`.
With `dead_letters` it also purges the key's dead letters. Of the key's messages in [`start`, `next`), subscriptions
still have `dead` as dead letters, and `unsettled` in flight or redriven. A mirror gives the `key_digest` in place
of the key, which is its BLAKE2b hash of 16 bytes."""


class GetDeletedKeys(KnownQueue):
    partition: PartitionField
    end: int
    skip: int


class DeletedKeys(TypedDict):
    deletions: list[Annotated[tuple[int, int, int, bytes], "end, before, key_hash, key_digest"]]


DELETED_KEYS = Operation(
    "deleted_keys",
    GetDeletedKeys,
    DeletedKeys,
    "receive",
    "partition leader",
    linearizable=True,
    needs=levels.HELD_CHANGES,
)
"""One page of the calls of `delete_key` that are kept for mirrors, oldest first. Each has the partition's `end` at its
time, and is kept until every hold is beyond that. The page begins at the request's `end`, after the first `skip`
deletions with that end. An empty page is the last."""


class GetSkipped(KnownQueue):
    partition: PartitionField


Skipped = TypedDict("Skipped", {"ranges": list[Annotated[tuple[int, int], "start, stop"]]})
SKIPPED_OFFSETS = Operation("skipped_offsets", GetSkipped, Skipped, "receive", "partition leader")
"""The offsets that promotions of a standby have skipped. They are no part of the queue: leave out the batches
that a READ returns there, and report no gap. A queue in service skips no more, so call this once for each
partition."""


class GetRemoved(KnownQueue):
    partition: PartitionField
    start: int
    stop: int


class RemovedPage(TypedDict):
    ranges: bytes
    next: int | None
    end: int


REMOVED_OFFSETS = Operation(
    "removed_offsets", GetRemoved, RemovedPage, "receive", "partition leader", page_bytes=64 * KIB
)
"""The ranges of offsets that `keep_last` or `delete_key` has removed, if they overlap [`start`, `stop`). They
are packed as in BATCHES, but not cut to those bounds. Unless `next` is null, continue from there. `end` is the
log's end."""


KindRanges = list[Annotated[tuple[int, int], "start, stop"]]


class KindsPage(TypedDict):
    duplicate: KindRanges
    cancelled: KindRanges
    unknown: KindRanges
    unexplained: KindRanges
    delays: list[Annotated[tuple[int, int], "stop, delay_us"]]
    stop: int
    end: int


MESSAGE_KINDS = Operation("message_kinds", GetRemoved, KindsPage, "receive", "partition leader", linearizable=True)
"""The stored messages from `start` on that no consumer is given. `unknown` are settled messages whose records are
gone, and `unexplained` were discarded below feature level 3, perhaps as duplicates. The ranges may overlap. They
are complete below the reply's `stop`, where the next page starts. `end` is the log's end. `delays` has each
`delay` that the queue has given its messages, with the offset at which it ends."""

FirstComplete = TypedDict("FirstComplete", {"offset": int})
COMPLETE_FROM = Operation("complete_from", GetSkipped, FirstComplete, "receive", "partition leader", linearizable=True)
"""The offset after the last settled message that a READ no longer returns, or whose kind is unknown. Older messages
that are still needed can be read, but there are gaps between them."""


class FindOffsets(KnownQueue):
    time: Timestamp


FoundOffset = Annotated[tuple[int, int, bool], "partition, offset, complete"]
FoundOffsets = TypedDict("FoundOffsets", {"offsets": list[FoundOffset]})
OFFSETS_AT = Operation("offsets_at", FindOffsets, FoundOffsets, "receive", "all group leaders")
"""The first message at or after `time`, or the end. If `complete` is false, earlier matching messages
may no longer be retained. With `id`, a queue that was created again is not found. A node that does not
know that queue yet, or knows fewer than `partitions` of it, responds with `Busy`."""


class Subscribe(OfSubscription):
    start: Annotated[str | int | dict[str, int], Field("start")]
    expires_after: NotRequired[Annotated[int, Field(low=1, high=DELAY_US_MAX)] | None]
    filter: NotRequired[Annotated[str, Field(low=1, high=64 * KIB)] | None]
    options: NotRequired[dict[str, Any] | None]


def check_filtered(request: Subscribe) -> None:
    """Refuse what cannot be combined with a filter. Raises: InvalidArgument."""
    if request["subscription"] == "default":
        raise InvalidArgument("the subscription 'default' cannot have a filter; name another subscription")
    if request.get("expires_after"):
        raise InvalidArgument("a subscription with a filter cannot expire; leave out expires_after")


class Subscription(TypedDict):
    newer_filter: NotRequired[str]
    sooner_expiry: NotRequired[int]
    other_policy: NotRequired[PolicyRow]


SUBSCRIBE = Operation("subscribe", Subscribe, Subscription, "receive", "all group leaders")
"""Creates a subscription in every partition or in none. It is deleted after `expires_after` microseconds
without use. `filter` allows no expiry, and below level 10 only the `start` "latest". It is the text of a JSON object
that maps header names to lists of values: topic patterns, integers, booleans, `{"exact": text}` or `{"bytes":
hex}`. The request fails with InvalidArgument if the subscription exists and has never had that filter. A former
filter changes nothing, and the reply then has the `newer_filter`, unless a group is down. Likewise it has
`sooner_expiry`, the `expires_after` of an existing subscription that expires sooner than requested.
`options` are as in `update_policy`. An existing subscription keeps its own; `other_policy` has them if they differ."""


class Unsubscribe(OfSubscription):
    force: NotRequired[bool | None]


UNSUBSCRIBE = Operation("unsubscribe", Unsubscribe, Empty, "manage", "all group leaders", cleans_system_queues=True)
"""Deletes a subscription with its unsettled messages and dead letters. If `force` is false, it fails with
QueueNotEmpty if there are any. A request without that field, as 0.9.0 sends it, is forced."""


class OfNotes(TypedDict):
    """`notes_of` limits a request to a federation's marker cursors for one subscription.

    A grant on that subscription is then enough.
    """

    notes_of: NotRequired[SubscriptionName | None]


class GetCursors(KnownQueue, OfNotes):
    cursor: NotRequired[CursorName]
    after: NotRequired[PageStart | None]


class Cursors(TypedDict):
    cursors: dict[str, list[Position]]
    reading_all: NotRequired[list[str]]
    lags: NotRequired[dict[str, list[Annotated[tuple[int, int], "partition, lag"]]]]
    next: NotRequired[int | None]


CURSORS = Operation("cursors", GetCursors, Cursors, "receive", "all group leaders")
"""The committed positions of readers, by cursor. Paged by partition. `id` and `partitions` are as in
`offsets_at`. The page with partition 0 has `reading_all`, the cursors that were committed with `reads_all`.
`lags` has the unread messages in partitions with removed offsets, where they do not follow from a position.
`cursor` limits the reply to that cursor; nodes of 0.9.0 refuse it."""


class CommitCursor(KnownQueue, OfNotes):
    partition: PartitionField
    cursor: CursorName
    offset: int
    reads_all: NotRequired[bool]


COMMIT_CURSOR = Operation("commit_cursor", CommitCursor, Empty, "receive", "any node")
"""Stores a reader's position. `offset` is the next message to read. A cursor never moves back and does not
extend retention. `id` and `partitions` are as in `offsets_at`. A reader of all partitions sets `reads_all` in
its commits to partition 0. Until the cursor is dropped, it then counts as unread in the partitions of a log
that lack it."""


class DropCursor(OfNotes):
    name: QueueName
    cursor: CursorName


DROP_CURSOR = Operation("drop_cursor", DropCursor, Empty, "receive", "all group leaders")
"""Deletes a cursor in all partitions."""


class FindSchedule(QueueRequest):
    declared: _Record


class PutSchedule(FindSchedule):
    record: _Record
    forget: NotRequired[bool | None]


FoundSchedule = TypedDict("FoundSchedule", {"record": bytes | None})
FIND_SCHEDULE = Operation(
    "find_schedule", FindSchedule, FoundSchedule, "send", "metadata leader", needs=levels.SCHEDULES, linearizable=True
)
"""The record of the schedule that is `declared` for the queue `name`. If that queue has none, it is the record of the
same schedule in another queue that the caller may send to."""

StoredSchedule = TypedDict("StoredSchedule", {"is_stored": bool})
PUT_SCHEDULE = Operation(
    "put_schedule", PutSchedule, StoredSchedule, "send", "metadata leader", needs=levels.SCHEDULES, linearizable=True
)
"""Replaces what `find_schedule` finds with `record`, or deletes it with `forget`, if both have the same revision.
A new record has the revision 0."""

ListSchedules = TypedDict("ListSchedules", {"after_key": Annotated[str, Field(high=RECORD_BYTES_MAX)]})
Schedules = TypedDict("Schedules", {"records": list[bytes]})
LIST_SCHEDULES = Operation("list_schedules", ListSchedules, Schedules, "authenticated", needs=levels.SCHEDULES)
"""The next records by key, of the queues that the caller may send to or receive from. The last page is empty."""
