"""Computes when a sender whose write was refused may send again, whatever the reason was.

A sender is a producer's send queue for one partition, or one transaction's commit. Each has its own
`SendBackoff`, so a refusal delays no other. Times are monotonic microseconds.

Rules:

1. After a refusal, the sender asks the leader before each large write whether it will be admitted
   (`admission.py`), until a few in a row were. Its retries then cost a small request each, and not a body.
2. The pause grows quickly with each large body that is refused, because no node foresees every refusal.
3. No attempt begins so late that its refusal would miss the deadline. The call would end with an unknown
   outcome, although nothing was admitted.
4. Senders that wait for a quota return at different times. Otherwise all would compete for the same capacity.
"""

from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.limits import KIB
from raftq.base.wire.errors import Moved, NotLeader, WireError
from raftq.client.ports import SECOND_US, Outside
from raftq.client.transport.admission import UNASKED_BYTES_MAX, is_over_limit, is_overload, leader_timeout_us
from raftq.client.transport.retry import pause_before
from raftq.errors import Throttled

_ADMISSIONS_TO_END: Final = 4
_REMEMBERED_US: Final = 2 * SECOND_US
_BODY_BACKOFF_US: Final = Backoff(first=10_000, limit=2 * SECOND_US, factor=4)
_QUOTA_BACKOFF_US: Final = Backoff(first=100_000, limit=2 * SECOND_US, factor=8)
"""A body that is refused again after `retry_after` has lost to other senders, who keep the quota in use."""
_RESENT_BYTES_PER_SECOND: Final = 64 * KIB
"""The growing pause of rule 2 never slows a sender down below this rate."""
_QUOTA_SPREAD_US_MAX: Final = SECOND_US // 2
"""A quota's token bucket holds one second's worth, so this delay loses none of it."""


def lacks_capacity(error: WireError | None) -> bool:
    """Whether the error refuses a write for overload, a limit or a quota."""
    return error is not None and (is_overload(error) or is_over_limit(error))


def is_refusal(error: WireError | None) -> bool:
    """Whether the error refuses a write that may be admitted later."""
    return isinstance(error, (NotLeader, Moved)) or lacks_capacity(error)


class SendBackoff:
    """The recent refusals of one sender, whose calls time out after `seconds`."""

    __slots__ = (
        "_admissions_left",
        "_bodies",
        "_body_pause_us",
        "_outside",
        "_refusal_us",
        "_responded_at",
        "_seconds",
        "reason",
    )  # fmt: skip

    def __init__(self, outside: Outside, seconds: float) -> None:
        self._outside = outside
        self._seconds = seconds
        self._end()

    def _end(self) -> None:
        self.reason: WireError | None = None
        """The last refusal, for as long as the sender backs off."""
        self._admissions_left = 0
        self._responded_at = 0
        self._bodies = 0
        """The number of bodies in a row that were refused for lack of capacity."""
        self._body_pause_us = 0
        self._refusal_us = 0
        """The time from sending a body to its refusal."""

    def refused(self, error: WireError) -> None:
        """Record the error of an admission request. An error that is no refusal is ignored."""
        if is_refusal(error):
            self.reason = error
            self._admissions_left = _ADMISSIONS_TO_END if is_over_limit(error) else 1
            self._responded_at = self._outside.clock.monotonic()

    def body_refused(self, error: WireError, *, size: int, sent_at: int) -> None:
        """As `refused`, for a write of `size` bytes that has crossed the network."""
        self.refused(error)
        if is_over_limit(error):  # A node delays the other refusals on purpose.
            self._refusal_us = self._responded_at - sent_at
        if lacks_capacity(error) and size > UNASKED_BYTES_MAX:
            longest_us = size * SECOND_US // _RESENT_BYTES_PER_SECOND
            backoff = _QUOTA_BACKOFF_US if isinstance(error, Throttled) else _BODY_BACKOFF_US
            pause_us = min(backoff.pause(self._bodies), longest_us)
            self._body_pause_us = pause_us + self._outside.entropy.below(pause_us // 4)
            self._bodies += 1

    def admitted(self) -> None:
        self._bodies = 0
        self._responded_at = self._outside.clock.monotonic()
        self._admissions_left -= 1
        if self._admissions_left <= 0:
            self._end()

    def end_if_stale(self) -> None:
        """Forget an old refusal, which says nothing about a new write. Call it when an idle sender gets one."""
        if self._outside.clock.monotonic() - self._responded_at > _REMEMBERED_US:
            self._end()

    @property
    def needed_us(self) -> int:
        """The time that an attempt must have left (rule 3)."""
        if self.reason is None:
            return 0
        timeout_us = int(self._seconds * SECOND_US)
        measured_us = min(self._refusal_us * 3 // 2, timeout_us // 2)
        return max(timeout_us - leader_timeout_us(timeout_us), measured_us)

    def pause_us(self, tries: int, error: WireError | None, *, left_us: int) -> int:
        """Return the pause after `error`. It is at least `left_us` if no attempt may follow."""
        pause_us = pause_before(self._outside, tries, error)
        if not is_refusal(error):
            return pause_us
        wanted_us = max(pause_us, self._body_pause_us)
        self._body_pause_us = 0
        if isinstance(error, Throttled):
            wanted_us += self._outside.entropy.below(min(pause_us, _QUOTA_SPREAD_US_MAX))
        # The longer pause must not cost the call its last chance.
        pause_us = max(pause_us, min(wanted_us, left_us - self.needed_us * 3 // 2))
        is_too_late = left_us - pause_us < self.needed_us
        return max(pause_us, left_us) if is_too_late else pause_us
