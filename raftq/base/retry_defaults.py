"""The default retries, which new queues, `Jobs` and Django share, and how a queue stores them.

Rules:
1. The first retry comes within a second, the pause stops growing at a minute, and the attempts span half an hour
   even if jitter halves every pause. So an outage of a consumer's dependency makes no dead letters.
2. A node writes these values into a new queue's configuration. What a stored configuration means by leaving an
   option out (`queue_options.DEFAULTS`) is another thing, and never changes, or stored queues would change with it.
3. A queue that names no `backoff` gets the pause, unless it has SQS semantics or was given `delivery_limit=None`.
   A named `backoff` doubles up to the queue's `max_backoff`, or else up to a day.
4. A queue that names no `delivery_limit` gets the limit, marked with `implicit_limit`. Unless the queue has a
   dead-letter queue, such a limit spares leases, which SQS consumers use, and keyed messages under order by key.
5. Feature level 9 has neither `max_backoff` nor `implicit_limit`. There the pause keeps doubling, so fewer attempts
   span the half hour, and a queue that is ordered by key has no limit at all.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq.base.limits import BACKOFF_MICROS_MAX, SECOND
from raftq.base.queue_options import DEFAULTS

BACKOFF_SECONDS: Final = 0.5
"""The longest pause before the first retry."""
MAX_BACKOFF_SECONDS: Final = 60.0
DELIVERY_LIMIT: Final = 70
UNCAPPED_DELIVERY_LIMIT: Final = 14
"""The attempts that span half an hour if the pause never stops doubling (rule 5)."""


def longest_pause_micros(config: Mapping[str, Any]) -> int:
    """The pause at which the backoff of a stored configuration stops growing."""
    longest: int = max(config.get("max_backoff_us") or BACKOFF_MICROS_MAX, config.get("backoff_us", 0))
    return longest


def has_default_pause(config: Mapping[str, Any]) -> bool:
    """Whether a stored configuration has the pause of rule 1."""
    pause = (config.get("backoff_us"), config.get("max_backoff_us"))
    return pause == (BACKOFF_SECONDS * SECOND, MAX_BACKOFF_SECONDS * SECOND)


def limit_of(config: Mapping[str, Any], *, has_key: bool) -> int:
    """The delivery limit that a native consumer's message meets under a stored configuration; 0 is none."""
    is_implicit = config.get("implicit_limit") and not config.get("dead_letter_queue")
    is_ordered = has_key and config.get("ordering") == "key"
    if is_implicit and (is_ordered or config.get("semantics") == "sqs"):
        return 0
    limit: int = config.get("delivery_limit", DEFAULTS["delivery_limit"])
    return limit
