"""Declares the RPCs that list a subscription's consumers, and the messages that they hold."""

from typing import Annotated, TypedDict

from raftq.base import levels
from raftq.base.ids import GroupId
from raftq.base.wire.operations.declaration import Operation, QueueNumber, SubscriptionName
from raftq.base.wire.operations.internal import InGroup
from raftq.base.wire.operations.queues import OfSubscription

ClientRow = Annotated[tuple[str, str, int], "name, process, serial"]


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
