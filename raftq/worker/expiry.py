"""Predicts when a queue will expire a job. No worker is told of the expiry itself.

The dispatcher uses the prediction to skip an expired job, and to treat a failure as final if no retry can follow.

Times are seconds since 1970, and infinite for a job that does not expire.
"""

import math
from collections.abc import Mapping
from typing import Any

from raftq.base.env.clock import mocked_offset
from raftq.base.limits import SECOND
from raftq.client.internal.messages import BaseMessage
from raftq.worker.jobs import JobOptions


def own_expiry(message: BaseMessage, options: JobOptions, config: Mapping[str, Any]) -> float:
    """Return the end of the job's `expires`, in a queue with this configuration."""
    if options.expires is None:
        return math.inf
    due_at = options.due_at or message.timestamp + config.get("delay_us", 0) / SECOND
    return _unless_delivered_later(message, due_at + options.expires)


def expiry(message: BaseMessage, options: JobOptions, config: Mapping[str, Any]) -> float:
    """Return the end of the job's `expires` or of its queue's `message_ttl`, whichever is first."""
    ttl_us = config.get("message_ttl_us") or math.inf
    ttl_ends_at = (message.source.log_time_us(message.offset) + ttl_us) / SECOND
    return min(own_expiry(message, options, config), _unless_delivered_later(message, ttl_ends_at))


def _unless_delivered_later(message: BaseMessage, expires_at: float) -> float:
    """Ignore an expiry that was before the delivery: the job was redriven, or this clock is ahead."""
    received_at = (message.source.received_us + mocked_offset()) / SECOND
    return expires_at if received_at < expires_at else math.inf
