"""Decides when to extend deliveries whose response is still crossing a slow link.

Their visibility timeout runs from the commit, and the client knows their ids only once the response
has arrived. So it names the receive by its command number in the session, and the leader extends what it delivered.

Each extension is as long as the wait so far, so that a long download uses few command numbers.
"""

from dataclasses import dataclass
from typing import Final

from raftq.base.ids import QueueId

_EXTENSIONS_PER_TIMEOUT: Final = 4
"""More often than a consumer's `KeepAlive` extends, so a delivery arrives with time left for that to take over."""


@dataclass(slots=True)
class ReceiveInTransit:
    """One receive that awaits its response. Times are in microseconds."""

    queue: QueueId
    subscription: str
    visibility_us: int
    slow_since: int | None = None
    due: int = 0

    def extension_us(self, now: int) -> int:
        """Return the extension that is due now, or 0. Call this repeatedly while a download is slow."""
        if self.slow_since is None:
            self.slow_since = now
        elif now < self.due:
            return 0
        micros = max(self.visibility_us, now - self.slow_since)
        self.due = now + micros // _EXTENSIONS_PER_TIMEOUT
        return micros if now > self.slow_since else 0
