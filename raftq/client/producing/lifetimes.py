"""Warns of a send whose message will expire before its delay ends."""

import logging
from functools import lru_cache
from itertools import repeat
from typing import Final

from raftq.base.env import Clock
from raftq.base.limits import DELAY_US_MAX
from raftq.client.producing.encoding import Envelope, MessageColumns
from raftq.client.transport.queue_info import QueueInfo

_log: Final = logging.getLogger("raftq.client")


def warn_if_never_due(queue: QueueInfo, *, due: int, ttl_us: int, now: int) -> None:
    """Log a warning, once for each queue and limit, if a message's delay exceeds its lifetime.

    `due` is a delay up to `DELAY_US_MAX` and a timestamp above it, or 0 for the queue's delay.
    """
    config = queue.config
    delay_us = due - now if due > DELAY_US_MAX else due or config.get("delay_us")
    if not delay_us:
        return
    if 0 < ttl_us < delay_us:
        _warn(queue.name, "its ttl")
    elif 0 < (config.get("message_ttl_us") or 0) < delay_us:
        _warn(queue.name, "the queue's message_ttl")


def warn_if_one_never_due(queue: QueueInfo, envelope: Envelope, clock: Clock) -> None:
    due, ttl_us = envelope.extras.due or envelope.shared.delay_us, envelope.shared.ttl_us
    if due or ttl_us:
        warn_if_never_due(queue, due=due, ttl_us=ttl_us, now=clock.wall())


def warn_if_any_never_due(queue: QueueInfo, messages: MessageColumns, now: int) -> None:
    shared = messages.shared
    if messages.expire is None and messages.due is None:
        warn_if_never_due(queue, due=shared.delay_us, ttl_us=shared.ttl_us, now=now)
        return
    dues = messages.due or repeat(shared.delay_us)
    ttls = messages.expire or repeat(shared.ttl_us)
    for due, ttl_us in zip(dues, ttls, strict=False):
        warn_if_never_due(queue, due=due, ttl_us=ttl_us, now=now)


@lru_cache(256)
def _warn(queue: str, limit: str) -> None:
    _log.warning(
        "a message to %r is delayed for longer than %s, so it can be removed before it is due; "
        "shorten the delay, or raise that limit",
        queue,
        limit,
    )
