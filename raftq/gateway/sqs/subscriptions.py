"""Parses the SQS queue names that select a raftq subscription, which SQS clients then use like a queue.

    orders                  the subscription `default` of the queue `orders`
    orders~billing          its subscription `billing`
    orders~billing.fifo     the subscription `billing` of the queue `orders.fifo`

No raftq name has a tilde, so these names hide no queue. The suffix stays last, because some libraries
recognize a FIFO queue by it.

An operation on such a name must never change the whole queue: a service that cleans up its own "queue"
would destroy the messages of all others. So an operation has to ask for a subscription to get one, and
`SqsCall.queue` refuses these names.
"""

import re
from typing import Final, NamedTuple

from raftq import QueueDescription
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.gateway.federation import GatewayClient
from raftq.gateway.sqs.sqs_queue import SqsQueue

SEPARATOR: Final = "~"
_FIFO_SUFFIX: Final = ".fifo"
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,80}")


class SubscriptionNames(NamedTuple):
    """The raftq names in an SQS name. They are not validated."""

    queue: str
    subscription: str


class SqsSubscription(NamedTuple):
    """A subscription of an existing queue. The subscription itself may be missing."""

    queue: SqsQueue
    name: str
    is_selected: bool
    """Whether the SQS name spelled it out. `orders` means the whole queue, and `orders~default` does not."""


def split_name(sqs_name: str) -> SubscriptionNames:
    queue, separator, subscription = sqs_name.partition(SEPARATOR)
    if not separator:
        return SubscriptionNames(queue, DEFAULT_SUBSCRIPTION)
    if subscription.endswith(_FIFO_SUFFIX):
        return SubscriptionNames(queue + _FIFO_SUFFIX, subscription.removesuffix(_FIFO_SUFFIX))
    return SubscriptionNames(queue, subscription)


def is_valid_name(subscription: str) -> bool:
    return _NAME.fullmatch(subscription) is not None


async def describe(client: GatewayClient, subscription: SqsSubscription) -> QueueDescription:
    """Return the subscription's counts. Raises: QueueNotFound, also if a selected subscription does not exist."""
    try:
        description = await client.describe_queue(subscription.queue.name, subscription=subscription.name)
    except InvalidArgument:
        if subscription.is_selected:
            raise QueueNotFound from None
        raise
    if subscription.is_selected and subscription.name not in description.subscriptions:
        raise QueueNotFound
    return description


async def require_existing(client: GatewayClient, subscription: SqsSubscription) -> None:
    """Check that the subscription exists, if the name has selected one. Raises: QueueNotFound."""
    if subscription.is_selected:
        await describe(client, subscription)
