"""Words the reasons of `raftq queue why` for a subscription that is paused or at a delivery limit. No I/O.

`reasons.py` includes them in its diagnosis. A reason's code is the name of the queue's option.
"""

from collections.abc import Iterator
from typing import Any, Final

from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.subscription_policy import own_options
from raftq.base.text.commands import queue_command, raftq_command
from raftq.base.text.rates import parse_rate
from raftq.base.wire import operations as ops
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.throttle import DELIVERY_RATE, MAX_IN_FLIGHT, PAUSED

_NAMED_MAX: Final = 5
_AT_RATE: Final = 0.9
"""A subscription that delivers this share of its rate is at the limit, even between two refills."""
_CAUSES: Final = {
    MAX_IN_FLIGHT: "delivery resumes when messages in flight are settled",
    DELIVERY_RATE: "they are delivered at that rate",
    "max_in_flight_per_key": "a key with that many in flight waits until one is settled",
    "delivery_rate_per_key": "each key's messages are delivered at that rate",
}

Finding = tuple[str, str, dict[str, Any]]
"""A code, a text and facts."""


def limit_reasons(
    queue: str, config: QueueConfig, status: ops.SubscriptionStatus, ready: int, subscription: str
) -> Iterator[Finding]:
    """`config` has the policy applied. The fact `is_own` marks a pause or a limit that is the subscription's own."""
    rows = status.get("limited", ())
    policy = SubscriptionPolicy(*status.get("policy", NO_POLICY))
    own = own_options(policy)
    if own.get(PAUSED):
        resume = queue_command("resume", queue, "--subscription", subscription)
        text = f"the subscription is paused, with {ready} ready; sends go on. Resume it with `{resume}`"
        yield PAUSED, text, {"ready": ready, "is_own": True}
        return
    if config.paused or any(option == PAUSED for _, option, _ in rows):
        text = (
            f"the queue is paused, with {ready} ready; sends go on. Resume it with `{queue_command('resume', queue)}`"
        )
        yield PAUSED, text, {"ready": ready}
        return
    rate = parse_rate(config.delivery_rate, DELIVERY_RATE)
    is_at_rate = ready and rate and status["rates"]["delivered"] >= _AT_RATE * rate
    for option in _CAUSES:
        waiting = {partition: count for partition, limit, count in rows if limit == option}
        if not waiting and option == DELIVERY_RATE and is_at_rate:
            waiting = dict.fromkeys(range(config.partitions), 0) | {0: ready}
        # This node's metadata may lag behind the partitions.
        if waiting and getattr(config, option):
            yield _reached(queue, config, option, waiting, owner=subscription if option in own else "")


def _reached(queue: str, config: QueueConfig, option: str, waiting: dict[int, int], *, owner: str) -> Finding:
    """`owner` is the subscription if the limit is its own."""
    stored, partitions, ready = getattr(config, option), sorted(waiting), sum(waiting.values())
    is_rate = option.startswith(DELIVERY_RATE)
    shown = f"{stored}/s" if is_rate and isinstance(stored, int) else stored
    text = f"{option}={shown} is reached, with {ready} ready: {_CAUSES[option]}"
    if option in (MAX_IN_FLIGHT, DELIVERY_RATE) and len(partitions) < config.partitions:
        names = ", ".join(map(str, partitions[:_NAMED_MAX])) + " and others" * (len(partitions) > _NAMED_MAX)
        text += (
            f". The limit is divided evenly among {config.partitions} partitions, and the share of "
            f"partition {names} is used up"
        )
    flag = option.replace("_", "-")
    command = queue_command("update", queue, "--" + flag)
    if owner:
        command = raftq_command("queue update-subscription", queue, owner, options=["--" + flag])
    text += f". To allow more, raise it with `{command}`"
    limit = float(parse_rate(stored, option)) if isinstance(stored, str) else stored
    return (
        option,
        text,
        {"limit": limit, "ready": ready, "partitions": partitions} | ({"is_own": True} if owner else {}),
    )
