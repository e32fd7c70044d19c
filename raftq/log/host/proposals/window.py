"""Flow control for writes: a leader's estimate of how many bytes its group should have in progress.

An entry in the log cannot be taken back, so its sender's timeout has an unknown outcome, and every later
ack waits behind it. The *commit window* is therefore only what the group commits within a target time.
Writes beyond it wait outside the log (`raftq.broker.server.handlers.overload`), where they can still be refused.

Rules:

1. Each committed entry gives a rate: the bytes up to its end, over the time that its commit took.
2. The target is at least a multiple of the commit time without a backlog. Otherwise a slow disk or a
   distant follower would shrink the window, although a smaller one makes no commit faster.
3. A timely commit of a few bytes says little about the capacity. It takes the window no lower than its
   first size, so that a burst after an idle time starts at once.
4. The expected commit time ignores how far an entry has overrun the target that it was appended under.
   Otherwise one stall would get the writes that waited through it refused, although they would now commit at once.
"""

from typing import Final, NamedTuple

from raftq.base.ids import Micros
from raftq.base.limits import IN_LOG_BYTES_MAX, KIB, MIB

WINDOW_BYTES_MIN: Final = 256 * KIB
WINDOW_BYTES_FIRST: Final = 4 * MIB
"""What one producer has in flight by default."""

_TARGET_US_MIN: Final = 400_000
_TARGET_COMMITS: Final = 3
"""An entry may wait for the sync in progress and then for its own. The third lets the window grow."""


class AppendedEntry(NamedTuple):
    """When an entry was appended, and the bytes that were in the log but not applied."""

    at: Micros
    bytes_before: int
    bytes_after: int
    target_us: int


class CommitWindow:
    """The bytes of writes that one group may have in progress, adapted to its measured commit rate."""

    __slots__ = ("_target_us", "commit_us", "size")

    def __init__(self) -> None:
        self.size = WINDOW_BYTES_FIRST
        self.commit_us = 0
        """How long the commit of a write that fits in the window is expected to take."""
        self._target_us = _TARGET_US_MIN

    def appended(self, now: Micros, *, bytes_before: int, bytes_after: int) -> AppendedEntry:
        """The record of a new entry, which `committed` needs."""
        return AppendedEntry(now, bytes_before, bytes_after, self._target_us)

    def committed(self, entry: AppendedEntry, micros: int) -> None:
        """Resize the window, given that the entry was applied `micros` after it was appended."""
        if entry.bytes_before < WINDOW_BYTES_MIN:
            self._target_us = max(_TARGET_COMMITS * micros, _TARGET_US_MIN)
        size = entry.bytes_after * self._target_us // (micros + 1)
        is_timely = micros <= self._target_us
        least = min(self.size, WINDOW_BYTES_FIRST) if is_timely else WINDOW_BYTES_MIN
        self.size = min(max(size, least), IN_LOG_BYTES_MAX)
        micros = min(micros, entry.target_us * 3 // 2)
        # Commit times vary, so the estimate rises at once and falls slowly.
        self.commit_us = max(micros, (7 * self.commit_us + micros) // 8)
