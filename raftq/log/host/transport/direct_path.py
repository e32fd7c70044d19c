"""Tracks whether the direct network path to one peer drops large packets, as it does with a wrong MTU.

`links.py` uses this to choose between a direct link and a tunnel through another node.

A peer that does not pad its own handshake (`padding.py`) can complete one although its large packets are
dropped. Only a link shows that. So its link is *on trial* if it follows a silent one at once, since a peer
that can complete a handshake had no reason to be silent. If that link falls silent before large packets
have come from the peer, the direct path is barred for a while, and a tunnel opens. The next direct
link is another trial. A trial ends as early as it can, because a peer that only pauses is silent too.
"""

from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.limits import SECOND

BAR_MICROS: Final = Backoff(first=30 * SECOND, limit=600 * SECOND)
"""A trial that fails interrupts the link for seconds, so trials become rarer."""

_AT_ONCE_MICROS: Final = SECOND // 2

_TUNNEL_MICROS: Final = 2 * SECOND
"""A bar does not apply if no tunnel has opened by then, because a poor link is better than none."""


class DirectPath:
    """What is known about the path to one peer, across connections. Times are monotonic microseconds."""

    def __init__(self) -> None:
        self.skips_filler = False
        """Whether the process at the peer's address is known to accept padding frames before a hello."""
        self.is_in_doubt = False
        """Whether the last hello got no response, or one from another node. Probes precede the next."""
        self.drops_large_packets = False
        """Whether the last small probe got a response, and the padded one after it did not."""
        self.is_on_trial = False
        """Whether the direct link has yet to show that it carries the peer's large packets."""
        self._failed_trials = 0
        self._silent_loss_at: int | None = None
        self._barred_at = 0

    def peer_restarted(self) -> None:
        self._failed_trials = 0

    def linked(self, now: int, *, peer_pads: bool) -> None:
        """Record that a direct link has passed its handshake."""
        self.skips_filler = peer_pads
        self.is_in_doubt = False
        self.drops_large_packets = False
        follows_silence = self._silent_loss_at is not None and now - self._silent_loss_at < _AT_ONCE_MICROS
        self.is_on_trial = not peer_pads and (follows_silence or self._failed_trials > 0)

    def trial_passed(self) -> None:
        self.is_on_trial = False
        self._failed_trials = 0

    def lost(self, now: int, *, was_silent: bool) -> None:
        """Record that the direct link has ended."""
        self._silent_loss_at = now if was_silent else None
        if was_silent and self.is_on_trial:
            self._failed_trials += 1
            self._barred_at = now
        else:
            self._failed_trials = 0

    def is_barred(self, now: int, *, has_tunnel: bool) -> bool:
        if not self._failed_trials:
            return False
        bar_micros = BAR_MICROS.pause(self._failed_trials - 1) if has_tunnel else _TUNNEL_MICROS
        return now - self._barred_at < bar_micros
