"""Declares the RPCs that read and change a subscription's policy: the options that it has of its own."""

from typing import Annotated, Any, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.wire.operations.declaration import Field, GroupNumber, Operation, QueueNumber, SubscriptionName
from raftq.base.wire.operations.internal import OfCopies
from raftq.base.wire.operations.queues import OfSubscription, PolicyRow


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
