"""Declares the RPCs between nodes. Their requests are not validated, and unknown fields are ignored.

Most are one Raft group's part of a client's operation: the node that accepted the client's request sends them
to the group leaders, and joins their replies. A subscription's *copy* is its share in one partition.
"""

from collections.abc import Collection
from typing import Annotated, Any, Final, Literal, NotRequired, TypedDict

from raftq.base.ids import GroupId, Index, Micros, NodeIncarnation, PartitionNumber, QueueId, ReplicaId, Term
from raftq.base.limits import KIB
from raftq.base.wire.operations.cluster import Roster
from raftq.base.wire.operations.declaration import Empty, Operation
from raftq.base.wire.operations.federation import GetRegistryPage, RegistryPage
from raftq.base.wire.operations.logs import LogLeaseInfo
from raftq.base.wire.operations.queues import (
    ErasureStatus,
    KeyCounts,
    Lag,
    Letter,
    PartitionStatus,
    PolicyRow,
    QueueSample,
    Subscription,
    SubscriptionStatus,
)
from raftq.base.wire.operations.sessions import OfSession, OpenProducer, ProducerState

Count = TypedDict("Count", {"count": int})


class Propose(TypedDict):
    group: GroupId
    header: bytes
    whole: NotRequired[Annotated[tuple[QueueId, int], "queue, partitions"]]


class ProposeCommand(Propose):
    reads_all: NotRequired[bool]


GROUP_PROPOSE = Operation("group_propose", ProposeCommand, Count, "node", "partition leader")
"""Applies a queue command and returns how many messages it affected. With `whole`, it fails with Busy
if the queue has grown beyond that many partitions. `reads_all` is that of `commit_cursor`."""

Swept = TypedDict("Swept", {"done": bool, "counts": dict[str, int] | None})
GROUP_SWEEP = Operation("group_sweep", Propose, Swept, "node", "partition leader")
"""Like `group_propose`, for the command that starts, polls or closes a purge or redrive. Returns the
messages taken so far, by dead-letter reason."""

InGroup = TypedDict("InGroup", {"group": GroupId, "queue": QueueId, "partitions": list[int]})

GROUP_BACKLOG = Operation("group_backlog", InGroup, Count, "node", "group leader", linearizable=True)
"""The messages that a change of `semantics`, or of a FIFO queue's `delay`, would visit. Counting may stop
above the limit."""
GROUP_ADOPTED = Operation("group_adopted", InGroup, Count, "node", "group leader", linearizable=True)
"""Like `group_backlog`, for switching a queue that is ordered by key to `fair` or a limit per key."""


class KeysInGroup(InGroup):
    subscription: str
    limit: int


GroupKeys = TypedDict("GroupKeys", {"keys": list[KeyCounts], "is_subscribed": bool})
GROUP_KEYS = Operation("group_keys", KeysInGroup, GroupKeys, "node", "group leader", linearizable=True)
"""One group's part of `largest_keys`."""


class DescribeInGroup(InGroup, total=False):
    after: int | None
    subscription: str | None
    only: str


ConsumerRow = Annotated[tuple[str, int, int], "name, session, messages"]


class GroupFailures(TypedDict):
    """See `SubscriptionSample`.

    `postponed` messages were delayed without a failure. `errors` has the commonest last errors.
    """

    retrying: int
    repeating: int
    died: int
    postponed: int
    errors: list[Annotated[tuple[str, int], "error, messages"]]


class FullPartition(TypedDict):
    """A partition near its share of the limit `option`, and the subscription with its largest backlog."""

    partition: int
    option: str
    used: int
    limit: int
    subscription: str
    messages: int


class WaitingMessage(TypedDict):
    """An unfinished message. `session` has it in flight since `held_us`, or had it last, and `consumer` is its name
    if the leader knows that. Its delay or delivery ends in `remaining_us`. It `is_skipped` if it becomes a dead
    letter when its delivery ends.
    """

    offset: int
    state: str
    deliveries: int
    failures: int
    error: str
    session: int
    consumer: str
    held_us: int
    remaining_us: int
    is_skipped: bool


class OldestMessage(TypedDict):
    """A subscription's oldest message that is due. `limit` is as in `SubscriptionSample`.

    `key_holder` is the message that keeps its key busy. `followers` later ones wait for that key, and `is_hot` says
    that they are much of the backlog. With `has_more`, not all of the backlog was searched for them.
    """

    partition: int
    age_us: int
    key: str | None
    message: WaitingMessage
    limit: str
    key_holder: NotRequired[WaitingMessage]
    followers: int
    has_more: bool
    is_hot: bool


class GroupPart(TypedDict):
    partitions: list[PartitionStatus]
    outlooks: dict[str, SubscriptionStatus]
    filters: NotRequired[dict[str, str]]
    policies: NotRequired[dict[str, PolicyRow]]
    subscriptions: NotRequired[list[str]]
    erasure: NotRequired[ErasureStatus]
    consumers: NotRequired[list[ConsumerRow]]
    connected: NotRequired[list[Any] | None]
    failures: NotRequired[GroupFailures]
    full: NotRequired[FullPartition]
    lags: NotRequired[dict[str, Lag]]
    cursors: NotRequired[dict[str, Lag]]
    oldest: NotRequired[OldestMessage]
    near_miss: NotRequired[dict[str, str]]
    away: NotRequired[list[PartitionNumber]]


GROUP_DESCRIBE = Operation("group_describe", DescribeInGroup, GroupPart, "node", "group leader", linearizable=True)
"""One group's part of `describe_queue`. `only` leaves out the counts of other subscriptions, and lists
the names of all in `subscriptions`. Without partitions, it returns the group's `erasure`, if any, and in `away`
the queue's partitions that have left the group, are moving, or whose move to it was cancelled.
`connected` is the leader's current entry for the subscription's consumers in the node status table."""


class GetLetters(TypedDict):
    group: GroupId
    queue: QueueId
    partition: int
    subscription: str
    reason: str
    after: int
    limit: int


LetterPage = TypedDict("LetterPage", {"letters": list[Letter], "next": int | None})
GROUP_LETTERS = Operation(
    "group_letters", GetLetters, LetterPage, "node", "partition leader", linearizable=True, page_bytes=512 * KIB
)
"""One partition's part of `dead_letters`. An empty `reason` means any."""


class AtTime(InGroup):
    time: int


GroupOffset = Annotated[tuple[int, int, bool, bool], "partition, offset, complete, is_earliest"]
GroupOffsets = TypedDict("GroupOffsets", {"offsets": list[GroupOffset]})
GROUP_OFFSETS_AT = Operation("group_offsets_at", AtTime, GroupOffsets, "node", "group leader", linearizable=True)
"""One group's part of `offsets_at`."""

CursorRow = Annotated[tuple[int, str, int], "partition, cursor, offset"]
LagRow = Annotated[tuple[int, str, int], "partition, cursor, lag"]


class GetGroupCursors(InGroup):
    cursor: NotRequired[str]


class GroupCursors(TypedDict):
    cursors: list[CursorRow]
    reading_all: NotRequired[list[str]]
    lags: NotRequired[list[LagRow]]
    cannot_withhold: NotRequired[bool]


GROUP_CURSORS = Operation("group_cursors", GetGroupCursors, GroupCursors, "node", "group leader", linearizable=True)
"""One group's part of `cursors`."""


class GetSamples(TypedDict):
    group: GroupId
    queues: list[QueueId]
    partitions: NotRequired[list[list[int]]]


class Samples(TypedDict):
    queues: list[QueueSample]
    outdated: NotRequired[bool]
    consumers: NotRequired[dict[str, list[Any]]]


GROUP_STATS = Operation("group_stats", GetSamples, Samples, "node", "group leader")
"""One group's part of `queue_stats`. It may cover only the first of the queues.
`partitions` lists those to count for each queue, and `outdated` says that one has left the group.
`consumers` counts those on the leader's connections, under the keys of the node status table."""

GetInUse = TypedDict("GetInUse", {"group": GroupId, "after": int})
InUse = TypedDict("InUse", {"queues": list[QueueId], "has_more": bool})
GROUP_IN_USE = Operation("group_in_use", GetInUse, InUse, "node", "group leader")
"""The lowest ids above `after` of the group's queues with messages or traffic."""


SubscriptionGoal = Literal["create", "complete", "delete", "expire", "recover"]
CopyState = Literal["absent", "joining", "present", "deleting"]
CopyAction = Literal["mark", "create", "confirm", "delete", "expire"]
_Copy = Annotated[tuple[int, CopyState, int], "partition, state, token"]
_Spec = (
    Annotated[tuple[str, int], "name, expires_after"]
    | Annotated[tuple[str, int, str], "name, expires_after, filter"]
    | Annotated[tuple[str, int, str, int, list[int]], "name, expires_after, filter, revision, former"]
    | Annotated[
        tuple[str, int, str, int, list[int], PolicyRow], "name, expires_after, filter, revision, former, policy"
    ]
)


class ChangeSubscription(TypedDict):
    group: GroupId
    queue: QueueId
    goal: SubscriptionGoal
    spec: _Spec
    starts: list[str | int]
    is_implicit: NotRequired[bool]


CHANGE_SUBSCRIPTION = Operation("change_subscription", ChangeSubscription, Subscription, "node", "group leader")
"""Coordinates a change of a subscription, in the group of partition 0. `expire` deletes the subscription if it
is idle in every group, `complete` creates it only if some partition has it, and `recover` only finishes an
interrupted change. `is_implicit` marks the creation by a receive, or by a user who may only receive from that
subscription. It is refused for a name that has had a filter."""


class OfCopies(InGroup):
    count: int
    subscription: str


class SubscriptionSurvey(TypedDict):
    copies: list[_Copy]
    specs: list[_Spec]
    is_idle: bool
    can_mark: bool
    was_filtered: NotRequired[bool]
    is_asked_for: NotRequired[bool]


SURVEY_SUBSCRIPTION = Operation(
    "survey_subscription", OfCopies, SubscriptionSurvey, "node", "group leader",
    linearizable=True,
)  # fmt: skip
"""The subscription's copy, which is its state, in each of the partitions. A copy with a token is pending: it is
being created or deleted. The request fails with Busy if the queue has grown beyond `count` partitions."""


class SurveyFilter(OfCopies):
    wanted: str


class FilterSurvey(TypedDict):
    specs: list[_Spec]
    copies: list[Annotated[tuple[int, int, int], "partition, start, spec"]]
    level: int


SURVEY_FILTER = Operation(
    "survey_filter", SurveyFilter, FilterSurvey, "node", "group leader",
    linearizable=True,
)  # fmt: skip
"""The partitions that have the subscription, each with an index into `specs`, and the group's feature level. It
fails with Busy if a copy is pending or the queue has grown, and with InvalidArgument if partition 0 has no
capacity for the `wanted` filter."""


class SubscriptionStep(OfCopies):
    action: CopyAction
    copies: list[_Copy]
    token: int
    spec: _Spec
    starts: list[str | int]


STEP_SUBSCRIPTION = Operation("step_subscription", SubscriptionStep, Empty, "node", "group leader")
"""Applies one step of a subscription's change. It fails with Busy unless the partitions still have these
`copies`."""

DROP_MARKERS = Operation("drop_markers", InGroup, Empty, "node", "group leader")
"""Deletes the pending markers of subscriptions that the partitions do not have."""

RENEWED_QUEUES_MAX: Final = 256
RenewQueues = TypedDict("RenewQueues", {"queues": list[QueueId]})
RenewedQueues = TypedDict("RenewedQueues", {"deleted": list[QueueId]})
RENEW_QUEUES = Operation("renew_queues", RenewQueues, RenewedQueues, "node", "metadata leader")
"""Records a use of the queues that have `expires_after`. For those that are `deleted` it has come too late."""

QueueUse = TypedDict("QueueUse", {"led_for_us": int, "unused_for_us": NotRequired[int]})
SURVEY_QUEUE_USE = Operation("survey_queue_use", InGroup, QueueUse, "node", "group leader", linearizable=True)
"""How long ago the group's leader was elected, and last saw the queue in use, if it has. Its next use is recorded."""


class Subscribed(TypedDict):
    subscriptions: list[_Spec]
    holds: NotRequired[list[Annotated[tuple[str, str], "name, target"]]]


GROUP_SUBSCRIPTIONS = Operation("group_subscriptions", InGroup, Subscribed, "node", "group leader", linearizable=True)
"""What the new partitions of a growing queue must start with."""
OfQueueId = TypedDict("OfQueueId", {"queue": QueueId})
OLD_CONSUMERS = Operation("old_consumers", OfQueueId, Count, "node")
"""Always 0. The last release asks before a queue grows."""


class OpenForwarder(OpenProducer, total=False):
    user: int


OPEN_NODE_PRODUCER = Operation("open_node_producer", OpenForwarder, ProducerState, "node", "partition leader")
"""`open_producer` for forwarding dead letters on behalf of the user with this id."""


class Release(OfSession):
    goodbye: bool


RELEASE = Operation("release", Release, Empty, "node", "group leader")
"""Requeues the deliveries of a session whose connection ended, unless it was attached again."""

Proposal = TypedDict("Proposal", {"command": bytes})
PROPOSE_METADATA = Operation("propose_metadata", Proposal, Empty, "node", "metadata leader")
"""Applies a command in group 0."""
Version = TypedDict("Version", {"version": int})
METADATA_VERSION = Operation("metadata_version", Empty, Version, "node", "metadata leader", linearizable=True)
"""A linearizable read of the metadata's version."""


FEDERATION_PAGE = Operation(
    "federation_page", GetRegistryPage, RegistryPage, "node", "metadata leader", linearizable=True
)
"""`federation`, before it is filtered by the caller's permissions. `version` becomes `revision`, and `gone`
becomes `deleted`. `history` is the metadata group's highest replica id. It changes with a forced recovery,
after which versions may be used again. A cluster with
a shard map returns only the records that it serves, or the clusters to query `elsewhere`. With `start`, the
page has up to `limit` records from that name on, and `next_name` starts the next one."""

LedGroup = Annotated[tuple[GroupId, Term, tuple[str, ...]], "group, term, voters"]
Announcement = TypedDict("Announcement", {"node": str, "groups": list[LedGroup]})
LEADERS = Operation("leaders", Announcement, Empty, "node")
"""The groups that `node` leads and in which the receiver has no vote. Replaces its earlier list."""


class Members(Roster, total=False):
    incarnations: list[Annotated[tuple[str, int], "node, incarnation"]]


MEMBERS = Operation("members", Empty, Members, "node")
"""The members as this node knows them. Without a stored member list, only `replicas` and `incarnations`."""

Room = TypedDict("Room", {"room": bool})
HAS_ROOM = Operation("has_room", Empty, Room, "node")
"""Whether the node has the disk space to lead a group."""


class ErasureReport(TypedDict):
    group: GroupId
    replica: ReplicaId
    within_us: int
    erased_before: Micros | None
    blocker: str
    truncate_through: Index
    needs_entry_after: Index | None
    begins_round: bool


class RoundStart(TypedDict):
    cutoff: Micros
    lead_us: int
    last_index: Index
    term: Term


ERASURE_REPORT = Operation("erasure_report", ErasureReport, RoundStart, "node", "group leader")
"""A replica's progress in erasure, its node's `--erase-within` or 0, and what it needs from the leader.
With `begins_round`, the leader confirms that no entry after `last_index` is older than the log time
`cutoff`, which is `lead_us` ahead of the wall clock."""

StopNotice = TypedDict("StopNotice", {"is_leaving": bool | None})
STOP_NOTICE = Operation("stop_notice", StopNotice, StopNotice, "node")
"""Stores the node's part of `announce_stop`, unless it is null, and returns it. Null means none."""

TakeLevel = TypedDict("TakeLevel", {"level": int})
TAKE_LEVEL = Operation("take_level", TakeLevel, Empty, "node")
"""The node's part of `raise_level`: it stores the level, and proposes it in the groups that it leads."""

NodeLogLeases = TypedDict("NodeLogLeases", {"leases": list[LogLeaseInfo]})
NODE_LOG_LEASES = Operation("node_log_leases", Empty, NodeLogLeases, "node")
"""The node's part of `list_log_leases`."""

NodeEndLogLeases = TypedDict("NodeEndLogLeases", {"ids": list[str], "reason": str})
NODE_END_LOG_LEASES = Operation("node_end_log_leases", NodeEndLogLeases, NodeLogLeases, "node")
"""The node's part of `end_log_leases`. It refuses these ids from now on, and returns those that it had."""

Offer = TypedDict("Offer", {"leads": int, "reaches": list[str]})
Acceptance = TypedDict("Acceptance", {"takes": bool})
TAKES_GROUP = Operation("takes_group", Offer, Acceptance, "node")
"""Whether the node accepts a group from one that `leads` this many and `reaches` these nodes."""

_Replicas = Collection[ReplicaId]
CopyRow = Annotated[
    tuple[GroupId, str, int, int, ReplicaId, bool, bool, bool, _Replicas, _Replicas],
    "group, state, last_term, last_index, replica, is_intact, can_vote, leads, voters, outgoing",
]
GetCopies = TypedDict("GetCopies", {"groups": list[GroupId], "queues": list[QueueId], "closed": bool})


class Surveyed(TypedDict):
    copies: list[CopyRow]
    subscriptions: list[
        Annotated[tuple[QueueId, str, int], "queue, name, expires_after"]
        | Annotated[tuple[QueueId, str, int, str], "queue, name, expires_after, filter"]
        | Annotated[
            tuple[QueueId, str, int, str, int, list[int]], "queue, name, expires_after, filter, revision, former"
        ]
    ]


SURVEY_REPLICAS = Operation("survey_replicas", GetCopies, Surveyed, "node")
"""The node's copies of these groups, with `closed` also those that are not running, and the
subscriptions of these queues in the groups that it leads."""

Recover = TypedDict("Recover", {"group": GroupId, "replica": ReplicaId})
RECOVER_REPLICA = Operation("recover_replica", Recover, Empty, "node")
"""Recovers the group from this replica, because an operator has recovered an older one."""

LogRange = Annotated[tuple[int, int, int], "group, truncated, last"]
LogRanges = TypedDict("LogRanges", {"ranges": list[LogRange]})
LOG_RANGES = Operation("log_ranges", Empty, LogRanges, "node")
"""The indexes that each of the node's queue logs still covers."""

CheckEntries = TypedDict("CheckEntries", {"group": GroupId, "first": int, "last": int})
EntriesChecked = TypedDict("EntriesChecked", {"intact": bool})
CHECK_ENTRIES = Operation("check_entries", CheckEntries, EntriesChecked, "node")
"""Whether this node's replica has a good copy of the entries `first` to `last`. It starts no repair."""

CheckMessage = TypedDict(
    "CheckMessage", {"group": GroupId, "queue": int, "partition": int, "arrival": int, "offset": int}
)
CHECK_MESSAGE = Operation("check_message", CheckMessage, EntriesChecked, "node")
"""Like `check_entries`, for a message that the leader has in a kept file."""

Prepared = TypedDict("Prepared", {"incarnation": NodeIncarnation})
PREPARE_ACCESS_CONTROL = Operation("prepare_access_control", Empty, Prepared, "node")
"""Makes the node store that the cluster is about to be secured."""

MasterKeys = TypedDict("MasterKeys", {"keys": dict[str, bytes]})
EXCHANGE_MASTER_KEYS = Operation("exchange_master_keys", MasterKeys, MasterKeys, "node")
"""Both nodes store the union of their master keys, by fingerprint."""

Spent = TypedDict("Spent", {"spent": dict[str, Annotated[list[int], "messages, bytes"]]})
QUOTA_SPENT = Operation("quota_spent", Spent, Empty, "node", repeatable=False)
"""What the sender's clients have published since its last report, by quota subject."""

StoredRow = Annotated[tuple[str, GroupId, int], "user, group, bytes"]
Stored = TypedDict("Stored", {"rows": list[StoredRow]})
BYTES_STORED = Operation("bytes_stored", Stored, Empty, "node")
"""The bytes that each user's queues store in the groups that the sender leads."""
