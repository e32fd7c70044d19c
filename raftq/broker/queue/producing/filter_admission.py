"""Tells the leader, before it admits a batch, what filtering it will cost and which subscriptions want it.

`admit` uses this to reject a batch that would stall the replicas, and to count only wanted messages against the
queue's limits. Costs are in steps of up to a microsecond. Only the leader runs this code, so the limit and the
estimates can change without a feature level.
"""

from functools import reduce
from itertools import compress
from operator import or_
from typing import Final, NamedTuple

from raftq.base.batch import Buffer, Header
from raftq.broker.queue.producing import filtering
from raftq.broker.queue.producing.publish import message_sizes
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import MessageTooLarge

MAX_FILTER_STEPS: Final = 900_000
"""The limit for one batch or transaction, which every replica applies without a pause, in up to half a second.

It is this high because clients that know no filters send batches of 16,384 messages, and cannot split a refused one.
"""
_BATCH_STEPS: Final = 250_000
"""The base allowance of a batch, about 100 ms. It grows with the number of messages, but not with their size."""
_MESSAGE_STEPS: Final = 40
"""The further allowance for each message: enough for eight headers that all differ from message to message."""


class WantedMessages(NamedTuple):
    """The part of a batch that counts against limits, and the subscriptions that get any of it."""

    messages: int
    message_bytes: int
    subscriptions: list[Subscription]


def checked_steps(partition: Partition, batch: Header, body: Buffer, *, spent: int) -> int:
    """Return the cost of filtering a batch, if it is allowed. Earlier batches of its transaction have `spent` some.

    Raises: MessageTooLarge; ProtocolError if its headers cannot be read, since nobody would get it.
    """
    allowed = min(_BATCH_STEPS + batch.count * _MESSAGE_STEPS, MAX_FILTER_STEPS - spent)
    steps = filtering.work(partition, batch, body, allowed)
    if steps > allowed:
        raise MessageTooLarge(
            f"matching these messages against the filters of queue {batch.queue} would take too "
            "long; send fewer at once, or give them fewer or shorter headers"
        )
    return steps


def wanted_part(partition: Partition, batch: Header, body: Buffer) -> WantedMessages:
    """Measure the messages of a batch that at least one subscription wants.

    The bytes are exact only in a queue with `max_bytes`, the one kind that needs them.
    """
    masks = filtering.masks_of(partition, batch, body)
    messages = len(masks) - masks.count(0)
    _, sizes = message_sizes(batch, body, partition.config)
    if len(sizes) == batch.count:
        message_bytes = sum(compress(sizes, masks))
    else:
        message_bytes = sum(sizes) * messages // batch.count
    # Bit i of a mask is set if subscription i wants the message. So the masks 0b001 and 0b100 combine to
    # 0b101: subscriptions 0 and 2 get something.
    wanted_by = reduce(or_, set(masks))
    numbered = enumerate(partition.subscriptions.values())
    subscriptions = [subscription for bit, subscription in numbered if wanted_by >> bit & 1]
    return WantedMessages(messages, message_bytes, subscriptions)
