"""Derives from a queue's options how far its consumers may fetch ahead, if it is fair or has delivery limits.

A fair queue shares its deliveries among keys. The cluster applies fairness and limits when it delivers, and
they hold at the handler only if messages do not wait in between. So such a consumer fetches for the callers
that wait, and for a quick handler a few more.

`max_in_flight_per_key` does not reduce this prefetch, because the messages are spread over the keys, and
the cluster enforces each key's limit. Prefetched messages count against that limit only briefly: they are
about 20 ms of work, and are requeued if the handler turns slow (`ConsumerFeed.tick`).
"""

import math
from typing import Final, NamedTuple

from raftq.base.limits import MAX_IN_FLIGHT_MESSAGES
from raftq.base.text.rates import parse_rate
from raftq.client.transport.queue_info import QueueInfo

_AHEAD_MAX: Final = 500

_LIMIT_FRACTION: Final = 16
"""A consumer fetches ahead at most this fraction of the smallest burst, or of `max_in_flight`."""

_SCARCE_RATE: Final = 250
"""Below this many messages a second, one handler keeps up without prefetch, at a round trip and a sync each."""


class PrefetchPolicy(NamedTuple):
    """What a queue's options mean for its consumers."""

    is_limited: bool
    """Whether the queue is paused, or has a rate or a limit of messages in flight."""
    ahead_max: int
    """The most messages to fetch that no caller waits for."""
    is_scarce: bool
    """Whether its rate is so low that a worker must not risk spending it on a message that is requeued."""
    key_slots: float
    """How many messages of one key a worker may run at once: 1, unless keys name tenants and imply no order."""
    limits_keys: bool
    """Whether it limits the messages in flight of each key."""
    is_one_by_one: bool
    """Whether to receive singly, because more could spend the limit on messages that wait for each other."""


UNLIMITED: Final = PrefetchPolicy(
    is_limited=False, ahead_max=_AHEAD_MAX, is_scarce=False, key_slots=1, limits_keys=False, is_one_by_one=False
)


def is_fair(info: QueueInfo) -> bool:
    """Return whether the queue shares its deliveries among keys, as a standard SQS queue does too."""
    config = info.config
    return bool(config.get("fair")) or (
        config.get("semantics") == "sqs" and config.get("ordering", "arrival") == "arrival"
    )


def pace_of(info: QueueInfo) -> PrefetchPolicy | None:
    """Return the queue's prefetch policy, or None if it is neither fair nor limited."""
    config = info.config
    slots_per_key = config.get("max_in_flight_per_key")
    key_burst = _burst(config.get("delivery_rate_per_key"), config.get("delivery_burst_per_key"))
    burst = _burst(config.get("delivery_rate"), config.get("delivery_burst"))
    given = (config.get("max_in_flight"), burst, key_burst)
    ahead_limits = [0] if config.get("paused") else [limit for limit in given if limit]
    is_limited = bool(ahead_limits or slots_per_key)
    if not (is_limited or is_fair(info)):
        return None
    rates = filter(None, (config.get("delivery_rate"), config.get("delivery_rate_per_key")))
    has_tenants = is_fair(info) or slots_per_key or key_burst
    return PrefetchPolicy(
        is_limited=is_limited,
        ahead_max=min([_AHEAD_MAX, *(limit // _LIMIT_FRACTION for limit in ahead_limits)]),
        is_scarce=any(parse_rate(rate, "delivery_rate") < _SCARCE_RATE for rate in rates),
        key_slots=1 if info.is_by_key or not has_tenants else slots_per_key or math.inf,
        limits_keys=bool(slots_per_key),
        is_one_by_one=is_limited and info.is_by_key and slots_per_key != 1,
    )


def skip_limit(info: QueueInfo) -> int:
    """Return how many messages a worker may skip because it is running their key. They are delivered again."""
    config, pace = info.config, pace_of(info)
    if config.get("ordering", "arrival") != "arrival" or config.get("priorities", 1) > 1:
        return 0  # Skipped messages come back in the order of their offsets.
    if config.get("semantics") == "sqs":
        return 0  # Every delivery counts as a receive.
    if pace is None:
        return MAX_IN_FLIGHT_MESSAGES
    has_tenants = pace.limits_keys or pace.key_slots > 1
    return 0 if has_tenants or config.get("delivery_rate") else pace.ahead_max


def _burst(rate: int | str | None, burst: int | None) -> int:
    return (burst or max(int(parse_rate(rate, "delivery_rate")), 1)) if rate else 0
