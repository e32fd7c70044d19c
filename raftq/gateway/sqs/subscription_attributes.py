"""Maps the SQS attributes that a subscription can have of its own to its options, and back.

Those are `VisibilityTimeout` and the `maxReceiveCount` of `RedrivePolicy`. Any other, and the dead-letter queue, is
shared by all subscriptions. A request may repeat it, but must not change it.
"""

import json
from collections.abc import Mapping
from copy import copy
from typing import Any, Final

from raftq import QueueDescription
from raftq.gateway.sqs import attributes, redrive, subscriptions
from raftq.gateway.sqs.call import SqsCall
from raftq.gateway.sqs.errors import SqsError
from raftq.gateway.sqs.sqs_queue import SqsQueue
from raftq.gateway.sqs.subscriptions import SqsSubscription

_VISIBILITY: Final = "VisibilityTimeout"


def describe(call: SqsCall, queue: SqsQueue, description: QueueDescription) -> dict[str, str]:
    """All attributes of the described subscription, except the message counts and the filter."""
    values = attributes.describe(call, as_seen_by(queue, description))
    if description.overrides.get("delivery_limit") == 0:
        values.pop(redrive.POLICY, None)
    return values


def as_seen_by(queue: SqsQueue, description: QueueDescription) -> SqsQueue:
    """The queue with the options that apply to the described subscription."""
    seen = copy(queue)
    seen.config = queue.config | description.overrides
    return seen


def options_for(call: SqsCall, queue: SqsQueue, values: Mapping[str, str]) -> tuple[dict[str, Any], list[str]]:
    """The subscription's options that normalized attributes stand for, and the attributes that it cannot have."""
    options: dict[str, Any] = {}
    shared = dict(values)
    if text := shared.pop(_VISIBILITY, ""):
        options |= attributes.options_for({_VISIBILITY: text}, None)
    if queue.dead_letter_queue and redrive.POLICY in shared:
        policy = json.loads(shared[redrive.POLICY] or "{}")
        if not policy or call.name_in_arn(policy["deadLetterTargetArn"]) == queue.dead_letter_queue:
            options["delivery_limit"] = policy.get("maxReceiveCount")
            del shared[redrive.POLICY]
    return options, attributes.differences(call, queue, shared)


async def set_own(call: SqsCall, subscription: SqsSubscription, given: Mapping[str, str]) -> None:
    """Serve SetQueueAttributes for a name that selects a subscription. Raises: SqsError, QueueNotFound."""
    queue = subscription.queue
    values = attributes.normalize(given, is_fifo=queue.is_fifo, is_new=False)
    options, refused = options_for(call, queue, values)
    if refused:
        raise SqsError(
            "UnsupportedOperation",
            f"The name selects the subscription {subscription.name}, which has only its own {_VISIBILITY} and "
            f"maxReceiveCount. To change {refused[0]} for the whole queue, use {call.url(queue.name)}.",
        )
    await subscriptions.require_existing(call.client, subscription)
    if options:
        await call.client.update_subscription(queue.name, subscription.name, **options)
        call.cache.clear()
