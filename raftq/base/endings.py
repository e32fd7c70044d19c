"""Every way in which a message ends, other than by a timely acknowledgement.

A subscription stores an ending as its *reason*. Snapshots, the wire, statuses and metrics all carry that
string, so it never changes. Code that treats several endings alike uses one of the sets at the end, and lists
no reasons itself. A new ending is then one more row here, and no observer can overlook it.
"""

from dataclasses import dataclass
from typing import Final, Literal


@dataclass(frozen=True, slots=True)
class Ending:
    """What observers need to know about one way to end."""

    reason: str
    status: Literal["acked", "dead", "discarded"] = "discarded"
    """The state that `message_status` reports once a subscription has discarded the message."""
    readers: Literal["get it", "gap", "skipped", "removed"] = "get it"
    """What readers by offset find. They report a gap, but pass skipped and removed offsets in silence."""
    drop: Literal["loss", "intended", "none"] = "loss"
    """Metrics count a loss and an intended drop, and only a loss raises an alert."""
    can_dead_letter: bool = False
    """Whether a dead letter can have this reason."""
    is_failure: bool = False
    """Whether a consumer has received the message and failed to handle it."""
    is_withdrawal: bool = False
    """Whether nobody wanted the message any more, so that an analysis leaves out its wait."""


ENDINGS: Final[dict[str, Ending]] = {}
"""By reason, in the order below."""


def _add(ending: Ending) -> str:
    ENDINGS[ending.reason] = ending
    return ending.reason


# --- Dead letters. A queue's options may discard such a message instead ------------------------

DELIVERY_LIMIT: Final = _add(Ending("delivery_limit", can_dead_letter=True, is_failure=True))
"""It has failed as often as the queue allows."""
REJECTED: Final = _add(Ending("rejected", can_dead_letter=True, is_failure=True))
"""A consumer has rejected it."""
TTL_EXPIRED: Final = _add(Ending("expired", can_dead_letter=True))
"""Its time to live has passed."""
OVERFLOW: Final = _add(Ending("overflow", can_dead_letter=True))
"""A full queue has made room for a newer message."""
LATE: Final = _add(Ending("late", can_dead_letter=True))
"""It arrived too late for its position in a queue that is ordered by time."""
SKIPPED: Final = _add(Ending("skipped", can_dead_letter=True))
"""An operator has skipped it in this subscription."""
QUEUE_DELETED: Final = _add(Ending("queue_deleted", can_dead_letter=True))
"""It was unfinished when its queue was deleted."""

# --- Discarded by subscriptions ----------------------------------------------------------------

FORWARDED: Final = _add(Ending("forwarded", status="dead", drop="none"))
"""It was a dead letter, and has arrived in the dead-letter queue."""
PURGED_DEAD: Final = _add(Ending("purged_dead", status="dead"))
"""It was a dead letter, and was purged."""
ACKED_LATE: Final = _add(Ending("acked_late", status="acked", drop="none"))
"""Its ack came after its lease had timed out."""
SETTLED_BEFORE: Final = _add(Ending("settled_before", drop="none"))
"""Every other subscription had finished it before this one began."""
FILTERED: Final = _add(Ending("filtered", drop="none", is_withdrawal=True))
"""Its headers do not match the subscription's filter."""
FOREIGN: Final = _add(Ending("foreign", drop="none", is_withdrawal=True))
"""It is a dead letter that has returned to another subscription."""
PURGED: Final = _add(Ending("purged"))
"""Its queue or its lease was purged."""
SOUGHT_PAST: Final = _add(Ending("sought_past", drop="intended", is_withdrawal=True))
"""A seek has moved its subscription past it."""
CANCELLED: Final = _add(Ending("cancelled", drop="intended", is_withdrawal=True))
"""It was cancelled, which applies to every subscription."""
REPEATED: Final = _add(Ending("repeated", drop="intended"))
"""It is a duplicate by its dedup id, which applies to every subscription."""
UNSUBSCRIBED: Final = _add(Ending("unsubscribed", is_withdrawal=True))
"""It was unfinished when its subscription was deleted."""
SUBSCRIPTION_EXPIRED: Final = _add(Ending("subscription_expired"))
"""It was unfinished when its subscription expired."""

# --- Absent for readers too --------------------------------------------------------------------

RETENTION: Final = _add(Ending("retention", readers="gap"))
"""The retention of a queue with retain="log", or a trim, has passed it."""
LOST: Final = _add(Ending("lost", readers="gap"))
"""No replica had its batch, and it was given up."""
FAILOVER: Final = _add(Ending("failover", readers="skipped"))
"""A standby queue had copied it after the consistent point at which that queue was promoted."""
SUPERSEDED: Final = _add(Ending("superseded", readers="removed", drop="intended"))
"""`keep_last` has removed it."""
KEY_DELETED: Final = _add(Ending("key_deleted", readers="removed", drop="intended"))
"""`delete_key` has removed it."""

# --- Reasons that observers treat alike --------------------------------------------------------

_ALL: Final = ENDINGS.values()
DEAD_LETTER_REASONS: Final = tuple(each.reason for each in _ALL if each.can_dead_letter)
FAILURES: Final = frozenset(each.reason for each in _ALL if each.is_failure)
WITHDRAWALS: Final = tuple(each.reason for each in _ALL if each.is_withdrawal)
COUNTED_AS_ACKED: Final = frozenset(each.reason for each in _ALL if each.status == "acked")
FORMER_DEAD_LETTERS: Final = frozenset(each.reason for each in _ALL if each.status == "dead")
NOT_DROPPED: Final = frozenset(each.reason for each in _ALL if each.drop == "none")
UNHANDLED: Final = frozenset(ENDINGS) - FAILURES - NOT_DROPPED - FORMER_DEAD_LETTERS - {REPEATED}
"""The message was taken away before a consumer had succeeded with it, or had finally failed."""
REMOVALS: Final = tuple(each.reason for each in _ALL if each.readers == "removed")
"""REMOVE_MESSAGES stores its reason as a position in this tuple, so a new removal is declared last."""
