"""Defines what the expiry of subscriptions and of queues share: what counts as use, and how its records are read.

Use is recorded about once in each renewal interval, and a receive that finds an older record waits for a new one.
So whoever knows only the record can tell that the last use was at most one interval after it.
"""

from typing import Final

from raftq.base.limits import SECOND
from raftq.broker.queue.state.subscription import Subscription

GRACE_US_MIN: Final = 5 * SECOND
"""Receivers get this long to find a new leader."""
LOOKS_PER_INTERVAL: Final = 16
"""What is in use is looked at this often in each renewal interval, to notice when the use ends."""
_GRACE_US_MAX: Final = 300 * SECOND
_RENEWAL_US_MIN: Final = SECOND // 4
_RENEWAL_US_MAX: Final = 60 * SECOND
_TICK_SLACK_US: Final = SECOND // 2
"""A receive that waits is renewed by a tick, which may be this late."""


def renewal_interval(expires_us: int) -> int:
    """How often use is recorded. A shorter interval costs more commands, and a longer one delays expiry."""
    return min(max(expires_us // 4, _RENEWAL_US_MIN), _RENEWAL_US_MAX)


def record_lifetime(expires_us: int) -> int:
    """How long after a record the time has run out for every use that it stands for."""
    return renewal_interval(expires_us) + _TICK_SLACK_US + expires_us


def time_left_at_election(expires_us: int, record_age: int) -> int:
    """How long a new leader must wait, because another may have served a use after the record."""
    time_left = record_lifetime(expires_us) - record_age
    if time_left <= 0:
        # Its users may have had no leader to turn to, so it gets its whole time again, up to a limit.
        time_left = _GRACE_US_MAX
    return min(expires_us, time_left)


def is_occupied(subscription: Subscription) -> bool:
    """Whether a subscription counts as in use although no receive comes."""
    # It is busy while it has messages in flight, or some that wait for the delivery rate.
    # While it is joining or paused, even live consumers get nothing from it.
    return subscription.is_busy or subscription.is_joining or subscription.config.paused
