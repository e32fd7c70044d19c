"""The default retries, which new queues, `Jobs` and Django share, and how a queue stores them.

Rules:
1. The first retry comes within a second, the pause stops growing at a minute, and the attempts span half an hour
   even if jitter halves every pause. So an outage of a consumer's dependency makes no dead letters.
2. A node writes these values into a new queue's configuration. What a stored configuration means by leaving an
   option out (`queue_options.DEFAULTS`) is another thing, and never changes, or stored queues would change with it.
3. A queue that names no `backoff` gets the pause, unless it has SQS semantics or was given `delivery_limit=None`.
   A named `backoff` doubles up to the queue's `max_backoff`, or else up to a day. With the default limit it too
   stops at a minute, or a poison message would take weeks to die.
   Leases do not wait for the default pause, because an SQS consumer chooses its own with the visibility timeout.
4. A queue that names no `delivery_limit` gets the limit, marked with `implicit_limit`. Unless the queue has a
   dead-letter queue, such a limit spares leases, queues with SQS semantics, and keyed messages under order by key.
5. Feature level 9 has neither `max_backoff` nor `implicit_limit`. There the pause keeps doubling, so fewer attempts
   span the half hour, and a queue that is ordered by key has no limit at all.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq.base import levels
from raftq.base.limits import BACKOFF_US_MAX, SECOND
from raftq.base.queue_options import DEFAULTS

BACKOFF_SECONDS: Final = 0.5
"""The longest pause before the first retry."""
MAX_BACKOFF_SECONDS: Final = 60.0
DELIVERY_LIMIT: Final = 70
UNCAPPED_DELIVERY_LIMIT: Final = 14
"""The attempts that span half an hour if the pause never stops doubling (rule 5)."""

_BACKOFF_US: Final = round(BACKOFF_SECONDS * SECOND)
_MAX_BACKOFF_US: Final = round(MAX_BACKOFF_SECONDS * SECOND)
DEFAULT_PAUSE_US: Final = (_BACKOFF_US, _MAX_BACKOFF_US)
"""The stored `backoff` and `max_backoff` of rule 1."""
_UNNAMED_LIMITS: Final = (DEFAULTS["delivery_limit"], UNCAPPED_DELIVERY_LIMIT, DELIVERY_LIMIT)
"""What a queue may have without having named it, depending on the release and the level that created it."""


def with_defaults(options: Mapping[str, Any], level: int) -> dict[str, Any]:
    """The options of `create_queue`, with the retries that they leave out, for a new queue at this feature level."""
    has_level = levels.DEFAULT_RETRIES.at(level)
    is_sqs = options.get("semantics") == "sqs"
    is_unlimited = "delivery_limit" in options and not options["delivery_limit"]
    defaults: dict[str, Any] = {}
    if not ("backoff" in options or is_sqs or is_unlimited):
        defaults["backoff"] = BACKOFF_SECONDS
        if has_level:
            defaults["max_backoff"] = MAX_BACKOFF_SECONDS
    if "delivery_limit" not in options:
        names_implicit_limit = options.get("implicit_limit")  # Any limit but the default would switch it off.
        if not names_implicit_limit and _spares_messages(options) and (is_sqs or not has_level):
            defaults["delivery_limit"] = None
        elif names_implicit_limit or has_level:
            defaults["delivery_limit"] = DELIVERY_LIMIT
            defaults["implicit_limit"] = True
            if options.get("backoff"):
                defaults["max_backoff"] = max(MAX_BACKOFF_SECONDS, options["backoff"])
        else:
            defaults["delivery_limit"] = UNCAPPED_DELIVERY_LIMIT
    return {**defaults, **options}


def with_defaults_of(options: Mapping[str, Any], present: Mapping[str, Any]) -> dict[str, Any]:
    """The options of a repeated `create_queue`, with the retries that the `present` configuration got by default.

    Otherwise a program would not start on the queue that it has created with another release.
    """
    defaults: dict[str, Any] = {}
    first = present.get("backoff_us", 0)
    longest = present.get("max_backoff_us", 0)
    if "backoff" not in options and first in {0, _BACKOFF_US}:
        defaults["backoff"] = first / SECOND
    if longest == default_cap_us(first):
        defaults["max_backoff"] = longest / SECOND
    limit = present.get("delivery_limit", DEFAULTS["delivery_limit"])
    is_unnamed = limit in _UNNAMED_LIMITS if limit else _spares_messages(options)
    if "delivery_limit" not in options and is_unnamed:
        defaults["delivery_limit"] = limit
        defaults["implicit_limit"] = present.get("implicit_limit", False)
    return {**defaults, **options}


def default_cap_us(backoff_us: int) -> int:
    """The `max_backoff` that goes with this backoff and the default limit (rule 3)."""
    return max(_MAX_BACKOFF_US, backoff_us) if backoff_us else 0


def _spares_messages(options: Mapping[str, Any]) -> bool:
    """Whether some messages of a queue with these options must meet no limit unless they name one."""
    is_of_kind = options.get("ordering") == "key" or options.get("semantics") == "sqs"
    return is_of_kind and not options.get("dead_letter_queue")


def longest_pause_us(config: Mapping[str, Any]) -> int:
    """The pause at which the backoff of a stored configuration stops growing."""
    longest: int = max(config.get("max_backoff_us") or BACKOFF_US_MAX, config.get("backoff_us", 0))
    return longest


def has_default_pause(config: Mapping[str, Any]) -> bool:
    """Whether a stored configuration has the pause of rule 1."""
    return (config.get("backoff_us"), config.get("max_backoff_us")) == DEFAULT_PAUSE_US


def limit_of(config: Mapping[str, Any], *, has_key: bool) -> int:
    """The delivery limit that a native consumer's message meets under a stored configuration; 0 is none."""
    is_implicit = config.get("implicit_limit") and not config.get("dead_letter_queue")
    is_ordered = has_key and config.get("ordering") == "key"
    if is_implicit and (is_ordered or config.get("semantics") == "sqs"):
        return 0
    limit: int = config.get("delivery_limit", DEFAULTS["delivery_limit"])
    return limit


def spared_by_limit(config: Mapping[str, Any]) -> str:
    """What the delivery limit of a stored configuration does not apply to, in a user's words; "" if nothing."""
    if not config.get("implicit_limit") or config.get("dead_letter_queue"):
        return ""
    if config.get("semantics") == "sqs":
        return "an SQS queue"
    return "messages with a key and SQS consumers" if config.get("ordering") == "key" else "SQS consumers"
