"""The federated client's `skip` and `redeliver`, which change each message in its cluster."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from raftq.base.message_outcomes import MessageOutcome
from raftq.base.partial_effects import after_effect
from raftq.client.administration.positions import NamedMessage
from raftq.client.results import ChangedMessages
from raftq.federation.member import MemberClient

Change = Callable[[MemberClient, list[NamedMessage]], Awaitable[ChangedMessages]]


async def change_in_parts(
    parts: Iterable[MemberClient],
    messages: Sequence[NamedMessage],
    by_cluster: Mapping[str, list[NamedMessage]],
    change: Change,
) -> ChangedMessages:
    """Call `change` with each part's messages. One that is in no part has the outcome "unknown"."""
    count = 0
    outcomes: dict[int, MessageOutcome] = {}  # By identity, since the positions of two parts may be equal.
    for part in parts:
        if own := by_cluster[part.name]:
            with after_effect(has_effect=count > 0):
                changed = await change(part, own)
            count += changed.count
            outcomes.update(zip(map(id, own), changed.outcomes, strict=True))
    return ChangedMessages(count, tuple(outcomes.get(id(each), "unknown") for each in messages))
