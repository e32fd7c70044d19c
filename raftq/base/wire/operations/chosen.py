"""Declares the RPCs that change chosen messages in one subscription."""

from typing import Annotated, TypedDict

from raftq.base import levels
from raftq.base.ids import QueueId
from raftq.base.limits import MAX_CHOSEN_MESSAGES
from raftq.base.wire.operations.declaration import U32_MAX, Field, Operation, PartitionField, Positive
from raftq.base.wire.operations.queues import OfSubscription, Position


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
