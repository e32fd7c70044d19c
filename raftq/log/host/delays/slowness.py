"""Diagnoses what is slow on a node, for operators and clients: its disk, a link to a peer, or its process.

The thresholds are higher than those at which timeouts begin to grow, so that a busy but healthy node
raises no alarm.
"""

from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from raftq.base.limits import SECOND
from raftq.log.host.delays.monitor import DelayMonitor, LinkDelays

SYNC_US: Final = 200_000
ROUND_TRIP_US: Final = 250_000
LATENESS_US: Final = 25_000
"""A process with a tenth of a core runs for 10 ms in every 100, and its timers are 45 ms late on average."""

_RECENT_US: Final = 5 * SECOND


class Slowness(NamedTuple):
    """One thing that a node finds slow."""

    kind: Literal["disk", "link", "process"]
    node: str
    micros: int
    """How long a sync or a round trip takes, or how late timers fire."""
    peer: str | None = None
    """The other end of a link."""
    bytes_per_second: int = 0
    """What a link delivers, if that is known."""

    def __str__(self) -> str:
        seconds = f"{self.micros / SECOND:.2g} s" if self.micros < 10 * SECOND else f"{self.micros // SECOND} s"
        if self.kind == "disk":
            return f"node {self.node} has a slow disk (a sync takes {seconds})"
        if self.kind == "process":
            return f"node {self.node} is a starved process (short of CPU, it runs {seconds} late)"
        rate = f", at {self.bytes_per_second * 8 / 1e6:.3g} Mbit/s" if self.bytes_per_second else ""
        return f"node {self.node} has a slow link to {self.peer} (a round trip takes {seconds}{rate})"


def find(monitor: DelayMonitor, node: str, *, sync_age: int) -> Iterator[Slowness]:
    """Yield what is slow on this node. `sync_age` is the age of its oldest sync in progress."""
    now = monitor.clock.monotonic()
    sync = max(monitor.syncs.ongoing(now, _RECENT_US), monitor.pauses.deduct(sync_age, now))
    if sync >= SYNC_US:
        yield Slowness("disk", node, sync)
    if monitor.lateness >= LATENESS_US:
        yield Slowness("process", node, monitor.lateness)
    for peer, link in monitor.links.items():
        if round_trip := _slow_round_trip(link, now):
            yield Slowness("link", node, round_trip, peer, link.rate)


def _slow_round_trip(link: LinkDelays, now: int) -> int:
    """Return the round-trip time if the link is slow, else 0. A peer's own pauses do not count."""
    measured = min(link.round_trips.ongoing(now, _RECENT_US), link.round_trips.recurring(now))
    round_trip = max(measured, link.unanswered if link.rate else 0)
    is_slow = round_trip >= ROUND_TRIP_US + 3 * link.pauses.recurring(now)
    return round_trip if link.is_up and is_slow else 0
