"""Declares the RPCs that read and change the header filter of a subscription."""

from typing import Annotated, NotRequired, TypedDict

from raftq.base.limits import KIB, MAX_PARTITIONS
from raftq.base.wire.operations.declaration import Field, Operation
from raftq.base.wire.operations.queues import OfSubscription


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
