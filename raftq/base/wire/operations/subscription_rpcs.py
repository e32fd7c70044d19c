"""Declares the RPCs that read or change one existing subscription.

They concern its header filter, its policy (the options that it has of its own), its position in a log, chosen
messages, and its consumers with the messages that they hold. With others, workers learn of the deaths in the
subscription "default" that none has reported.
"""

from typing import Annotated, Any, Final, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import KIB, MAX_CHOSEN_MESSAGES, MAX_PARTITIONS, OFFSET_MAX
from raftq.base.wire.operations.declaration import (
    U32_MAX,
    Empty,
    Field,
    GroupNumber,
    Operation,
    PartitionField,
    Positive,
    QueueNumber,
    SubscriptionName,
)
from raftq.base.wire.operations.node_rpcs import InGroup, OfCopies
from raftq.base.wire.operations.queue_rpcs import Letter, OfSubscription, PolicyRow, Position, QueueRequest

_Target = Annotated[tuple[int, int], "partition, offset"]

DEATHS_MAX: Final = 100
CLAIM_SECONDS: Final = 15.0

_KnownId = Annotated[QueueId, Field(low=1, high=U32_MAX)]
_Offset = Annotated[int, Field(high=OFFSET_MAX)]
_Deaths = Annotated[list[Annotated[list[int], "offset, died_at"]], Field(high=DEATHS_MAX)]

ClientRow = Annotated[tuple[str, str, int], "name, process, serial"]


class UpdateSubscription(OfSubscription):
    filter: Annotated[str, Field(low=1, high=64 * KIB)]
    revision: NotRequired[Annotated[int, Field(low=0, high=1 << 62)] | None]
    dry_run: NotRequired[bool | None]


class UpdatedSubscription(TypedDict):
    previous: str
    revision: int
    raised_groups: list[int]
    is_done: bool


UPDATE_SUBSCRIPTION = Operation(
    "update_subscription",
    UpdateSubscription,
    UpdatedSubscription,
    "manage",
    "all group leaders",
    cleans_system_queues=True,
)
"""Replaces a filter with another, given as in `subscribe`. The reply has the filter and the revision that were found.
`raised_groups` is empty. `is_done` says that every partition has the new filter.
A request with another `revision` than the subscription's replaces nothing, so a late duplicate cannot undo a later
change."""


class GetFilter(OfSubscription):
    partition: Annotated[int, Field(low=0, high=MAX_PARTITIONS - 1)]


class PartitionFilter(TypedDict):
    filter: str
    former: list[int]
    since: int
    periods: list[Annotated[tuple[int, int, str], "start, stop, filter"]]


SUBSCRIPTION_FILTER = Operation(
    "subscription_filter",
    GetFilter,
    PartitionFilter,
    "authenticated",
    "partition leader",
    linearizable=True,
)
"""The filter that applies from the offset `since` on, and the XXH32 of the canonical texts of up to 100 `former` ones.
`periods` has the filters that applied to earlier stored messages, as far as they are remembered.
The filter is empty if the subscription has none, or does not exist."""


class UpdatePolicy(OfSubscription):
    options: dict[str, Any]
    inherit: NotRequired[Annotated[str, Field(high=256)] | None]
    revision: NotRequired[Annotated[int, Field(low=0, high=1 << 62)] | None]
    dry_run: NotRequired[bool | None]


class UpdatedPolicy(TypedDict):
    previous: PolicyRow
    policy: PolicyRow
    is_done: bool


UPDATE_POLICY = Operation(
    "update_policy", UpdatePolicy, UpdatedPolicy, "manage", "all group leaders",
    needs=levels.SUBSCRIPTION_POLICIES,
)  # fmt: skip
"""Gives a subscription `options` of its own, with durations in seconds, and returns those in `inherit`, separated by
commas, to the queue's values. A policy is a revision, and the text of a JSON object with the options as stored.
`is_done` says that every partition has the new one. A request with another `revision` than the subscription's
changes nothing, so a late duplicate cannot undo a later change."""


class GetPolicy(TypedDict):
    group: GroupNumber
    queue: QueueNumber
    subscription: SubscriptionName


class FoundPolicy(TypedDict):
    policy: NotRequired[PolicyRow]


SUBSCRIPTION_POLICY = Operation("subscription_policy", GetPolicy, FoundPolicy, "authenticated")
"""The subscription's policy in this node's replica of the group, for consumers. It is absent if that has no partition
with the subscription."""


class PolicySurvey(TypedDict):
    copies: list[Annotated[tuple[int, int, int, str], "partition, start, revision, policy"]]


SURVEY_POLICY = Operation("survey_policy", OfCopies, PolicySurvey, "node", "group leader", linearizable=True)
"""The partitions that have the subscription, with its policy there. It fails with Busy if a copy is pending or the
queue has grown."""


class SeekSubscription(OfSubscription):
    to: Annotated[str | int | dict[str, int], Field("start")]
    call: Positive
    partition: NotRequired[PartitionField | None]
    force: NotRequired[bool | None]
    dry_run: NotRequired[bool | None]


class SeekOutcome(TypedDict):
    targets: list[_Target]
    repeated: int
    skipped: int
    dead: int
    fits: bool


SEEK = Operation("seek", SeekSubscription, SeekOutcome, "manage", "all group leaders", needs=levels.SEEKS)
"""Moves the subscription in every partition, or only in `partition`, and responds once it delivers again. An offset
needs its `partition` if there are several. `call` is a random number that retries repeat, so that they move nothing
twice. A target of 0 is the earliest message. Only a dry run can report that the seek `fits` no size limit, or that it
skips messages without `force`."""


class SurveySeek(OfCopies):
    moves: NotRequired[list[Annotated[tuple[int, int | None], "partition, offset"]]]
    checks_range: NotRequired[bool]


class SeekSurvey(SeekOutcome):
    copies: list[Annotated[tuple[int, int, int, bool], "partition, start, revision, is joining"]]
    order: NotRequired[list[Any]]
    matches: NotRequired[list[Annotated[tuple[int, int, int, int], "partition, counted to, messages, bytes"]]]


SURVEY_SEEK = Operation("survey_seek", SurveySeek, SeekSurvey, "node", "group leader", linearizable=True)
"""The partitions that have the subscription, each with its last seek, and the `order` that partition 0 has recorded.
It also says what the `moves` would do, where a null offset is the end. It fails with Busy if a copy is pending or the
queue has grown, and with `checks_range` if an offset is not retained. In a queue with a size limit, `matches` counts
what a filter matches from the offset on."""


class ChooseMessages(OfSubscription):
    id: Annotated[QueueId, Field(low=1, high=U32_MAX)]
    partition: PartitionField
    offsets: Annotated[list[Position], Field(low=1, high=MAX_CHOSEN_MESSAGES)]
    call: Positive


MessageOutcomes = TypedDict("MessageOutcomes", {"outcomes": list[str]})

SKIP = Operation("skip", ChooseMessages, MessageOutcomes, "manage", "partition leader", needs=levels.CHOSEN_MESSAGES)
"""Makes messages dead letters of one subscription. They must be different, and all in `partition`. The reply has
an outcome for each, as `client.skip` lists them. `call` is a random id: a repeated request gets the first reply,
and changes nothing. It fails with QueueNotFound if the queue has another `id`."""

REDELIVER = Operation(
    "redeliver", ChooseMessages, MessageOutcomes, "manage", "partition leader", needs=levels.CHOSEN_MESSAGES
)
"""Gives one subscription its dead letters, or the retained messages of a log, again. It is otherwise like `skip`.
It fails with QueueFull, and changes nothing, if the messages do not fit the queue's limits."""


class FindDeaths(QueueRequest):
    forwarded: bool
    partition: PartitionField
    start: _Offset
    reporter: Positive


class UnreportedDeath(Letter):
    """A dead letter with the position at which it died. `stored_at` is its offset in the listed partition."""

    stored_at: int


class DeathPage(TypedDict):
    id: QueueId
    letters: list[UnreportedDeath]
    stop: int
    pending: bool


class UnreportedDeaths(DeathPage):
    partitions: int
    forwarded_partitions: int


UNREPORTED_DEATHS = Operation(
    "unreported_deaths", FindDeaths, UnreportedDeaths, "receive", needs=levels.DEATH_REPORTS, page_bytes=512 * KIB
)
"""The unreported dead letters among the offsets [`start`, `stop`) of a partition. `stop` equals `start` if there
is nothing to report. With `forwarded`, the partition is one of the queue's dead-letter queue, of which the caller
gets only this queue's dead letters. `id` is that of the listed queue. A page with letters claims the partition for
`reporter`, a random id, for 15 s. `pending` means that another has the claim, or that letters are being forwarded."""


class ReportDeaths(FindDeaths):
    id: _KnownId
    stop: _Offset
    reported: _Deaths
    left: _Deaths
    keeps_claim: bool


REPORT_DEATHS = Operation("report_deaths", ReportDeaths, Empty, "receive", needs=levels.DEATH_REPORTS)
"""Records that the letters of a page are `reported`, except those that are `left`. It ends the claim, or with
`keeps_claim` renews it."""


class AnnounceDeath(QueueRequest):
    id: _KnownId
    partition: PartitionField
    offset: _Offset


ANNOUNCE_DEATH = Operation(
    "announce_death", AnnounceDeath, Empty, "receive", "partition leader", needs=levels.DEATH_REPORTS
)
"""Counts the next death of a message as reported."""


class OfDeaths(TypedDict):
    """`source` is the queue that has forwarded the dead letters to this partition, or 0 for its own."""

    group: GroupId
    queue: QueueId
    partition: int
    source: QueueId
    reporter: int


class GetDeaths(OfDeaths):
    start: int


class RecordDeaths(OfDeaths):
    command: bytes
    keeps_claim: bool


GROUP_DEATHS = Operation(
    "group_deaths", GetDeaths, DeathPage, "node", "partition leader", linearizable=True, page_bytes=512 * KIB
)
"""The leader's part of `unreported_deaths`."""
GROUP_REPORT_DEATHS = Operation("group_report_deaths", RecordDeaths, Empty, "node", "partition leader")
"""The leader's part of `report_deaths`."""


class OldestHeld(TypedDict):
    """The oldest message that a consumer has in flight. `age_us` runs from its publish, `held_us` from its delivery."""

    partition: int
    offset: int
    key: bytes | None
    age_us: int
    held_us: int


class ListedConsumer(TypedDict):
    """A client. `process` is its program, host and pid, or else its address, and is empty if no node knows it."""

    name: str
    process: str
    in_flight: int
    is_waiting: bool
    oldest: OldestHeld | None


class ConsumerListing(TypedDict):
    consumers: list[ListedConsumer]


LIST_CONSUMERS = Operation(
    "list_consumers", OfSubscription, ConsumerListing, "receive", "all group leaders", needs=levels.CONSUMER_LISTS
)
"""The clients that hold messages of a subscription, or have asked for some on a connection that is still open.
It lists up to 1,000, those with the most messages first."""


class HoldersInGroup(InGroup):
    subscription: SubscriptionName


class GroupHolder(TypedDict):
    """A session with messages in flight, or with `session` 0 a client of leases. `client` is null unless the leader
    knows it. `opened_as` is the session that the client has attached, which a guest stands in for.
    """

    session: int
    opened_as: Annotated[tuple[GroupId, int], "group, session"] | None
    client: ClientRow | None
    messages: int
    oldest: OldestHeld


class GroupHolders(TypedDict):
    holders: list[GroupHolder]
    is_subscribed: bool


GROUP_HOLDERS = Operation("group_holders", HoldersInGroup, GroupHolders, "node", "group leader", linearizable=True)
"""Who has messages of one group's partitions in flight."""


class GetNodeConsumers(TypedDict):
    queue: QueueNumber
    subscription: SubscriptionName
    sessions: list[Annotated[tuple[GroupId, int], "group, session"]]


class NodeConsumers(TypedDict):
    receivers: list[Annotated[tuple[ClientRow, bool], "client, is waiting"]]
    owners: list[Annotated[tuple[GroupId, int, ClientRow], "group, session, client"]]


NODE_CONSUMERS = Operation("node_consumers", GetNodeConsumers, NodeConsumers, "node")
"""The clients on this node's connections that receive from the subscription, or have attached one of the `sessions`."""
