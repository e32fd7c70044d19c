"""Limits how much of a shared table, such as that of queues, producers or sessions, one user may take.

The limit is the user's quota, or else the default share: half of what the other users leave. That keeps
capacity for the next user without any configuration.
"""

from typing import Final

from raftq.errors import Throttled

_RETRY_SECONDS: Final = 3_600
"""Longer than a client's timeout, so that the call fails at once: waiting frees nothing."""


def exceeds_share(*, held: int, free: int, quota: int = 0, adding: int = 1) -> bool:
    """Whether a user who has `held` entries may not add more. A `quota` of 0 means the default share."""
    if quota:
        return held + adding > quota
    return held > 0 and held + adding > (held + free + 1) // 2


def share_used_up(
    who: str, what: str, *, held: int, quota: int, advice: str, retry_after: float = _RETRY_SECONDS
) -> Throttled:
    """The error for `exceeds_share`."""
    limit = f"its quota of {quota}" if quota else "its default share, half of what others leave"
    return Throttled(f"{who} has {held} {what}, and more would exceed {limit}; {advice}", retry_after=retry_after)
