"""Measures how slow a node's disk, links and process are, and derives its timeouts from that.

The host has one monitor. Its Raft groups, its links and the server's timers read their timeouts from it.

While everything is fast, all delays are 0 and the configured timeouts apply unchanged. A slow
measurement takes effect at once, and is forgotten after `SLOW_MEMORY_US`.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.env.pauses import OwnPauses, Pauses
from raftq.base.limits import DELAY_MEASURED_US_MAX, SECOND, SLOW_US
from raftq.base.observability.histogram import Histogram
from raftq.log.host.delays.samples import DelaySamples
from raftq.log.host.tuning import DEFAULT_TUNING, Tuning

REVIEW_US: Final = 250_000
"""How often old measurements are dropped. The lateness of this timer shows a starved process."""

_PAUSE_MARGIN: Final = 3
"""A peer may be silent for this many times its recurring pause."""

_SYNCS_BLOCKING: Final = 2
"""Replacing a small file blocks a node for this many syncs, and its disk may be as slow as this one."""

_COMMITS_PER_REQUEST: Final = 4
"""A timer allows for this many commits in a row, as when a queue is created."""

_BACKLOG_US_MAX: Final = 600 * SECOND
"""A timer waits for a backlog no longer than this, in case a link is never idle."""

Needed = Callable[[], Iterable[str]]
"""Returns the nodes that a wait depends on at present. Without one, it depends on all."""


class LinkDelays:
    """The measurements of the link to one peer."""

    def __init__(self) -> None:
        self.is_up = False
        self.pauses = Pauses()
        """How much later than due the peer's next frame came."""
        self.alone_at = 0
        """When all peers were last silent at once."""
        self.replaced_at = 0
        """When another node last took over a group that this peer led."""
        self.round_trips = DelaySamples()
        self.unanswered = 0
        """For how long the peer has been sending without responding to a probe, which shows a backlog."""
        self.rate = 0
        """Bytes per second, while the peer's heartbeats are stuck behind other data; otherwise 0."""


class NodeDelays(NamedTuple):
    """The delays that a node's replicas add to their timeouts, in microseconds.

    See `raftq.log.raft.timing.MeasuredDelays` for the fields.
    """

    silences: Mapping[str, int]
    round_trips: Mapping[str, int]
    """The round-trip time of each link that is up."""
    sync: int = 0
    own_pause: int = 0
    own_silence: int = 0


class DelayMonitor:
    """One node's measurements. `on_change` is called when `current` has changed."""

    def __init__(self, clock: Clock, loop: AbstractEventLoop, tuning: Tuning = DEFAULT_TUNING) -> None:
        self.clock = clock
        self.loop = loop
        self.timing = tuning.timing
        self.slowdown = tuning.slowdown
        self.pauses = OwnPauses()
        self.syncs = DelaySamples()
        self.sync_durations = Histogram()
        """The syncs of all groups since the node started."""
        self.commits = DelaySamples()
        """The latencies of this node's proposals, and of its requests whose responses came too late."""
        self.links: dict[str, LinkDelays] = {}
        self.lateness = 0
        """How late timers have fired on average during the last seconds, in microseconds."""
        self.backlogged: dict[str, int] = {}
        """For how long in all each link has had a backlog, in microseconds."""
        self.current = NodeDelays({}, {})
        self.on_change: Callable[[], None] = lambda: None
        self._timer: TimerHandle | None = None

    def start(self) -> None:
        now = self.clock.monotonic()
        self._timer = self.loop.call_later(REVIEW_US / SECOND, self._review, now)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def link(self, node: str) -> LinkDelays:
        return self.links.setdefault(node, LinkDelays())

    def record(self, samples: DelaySamples, micros: int) -> None:
        """Add a duration that has just ended to one of this monitor's `DelaySamples`."""
        if micros < SLOW_US:
            samples.add(micros, 0)
        elif (micros := self.pauses.deduct(micros, now := self.clock.monotonic())) >= SLOW_US:
            samples.add(micros, now)
            self.update()

    def update(self) -> None:
        """Recompute `current`."""
        now = self.clock.monotonic()
        sync, own = self.syncs.expected(now), self.pauses.recurring(now)
        silences, round_trips = {}, {}
        for node, link in self.links.items():
            if pause := link.pauses.recurring(now):
                silences[node] = _PAUSE_MARGIN * pause
            if link.is_up:
                round_trips[node] = max(link.round_trips.expected(now), pause)
        own_silence = max(_PAUSE_MARGIN * own, _SYNCS_BLOCKING * sync)
        if (found := NodeDelays(silences, round_trips, sync, own, own_silence)) != self.current:
            self.current = found
            self.on_change()

    def _review(self, armed_at: int) -> None:
        now = self.clock.monotonic()
        # Capped, so that one long freeze does not look like starvation.
        late = min(max(now - armed_at - REVIEW_US, 0), REVIEW_US)
        self.lateness += (late - self.lateness) // 16
        for node, link in self.links.items():
            if link.unanswered > DELAY_MEASURED_US_MAX // 5:
                self.backlogged[node] = self.backlogged.get(node, 0) + now - armed_at
        self.update()
        self.start()

    def silence_limit(self, node: str) -> int:
        """The minimum election timeout, as it applies to a silence of `node`."""
        current = self.current
        return max(self.timing.election_min, current.silences.get(node, 0), current.own_silence)

    def commit_us(self, nodes: Iterable[str] | None = None) -> int:
        """How long a commit takes that needs these nodes, or all; 0 if fast."""
        current, nodes = self.current, self.links if nodes is None else nodes
        hop = max([0, *(current.round_trips.get(node, 0) for node in nodes)]) + current.own_pause
        return max(2 * (hop + current.sync), self.commits.expected(self.clock.monotonic()))

    def stretch(self, micros: int, nodes: Iterable[str] | None = None) -> int:
        """Lengthen a timeout that suits a fast cluster with default settings, to suit this cluster."""
        return int(micros * self.slowdown) + _COMMITS_PER_REQUEST * self.commit_us(nodes)

    def call_after(
        self, seconds: float, callback: Callable[[], object], needed: Needed | None = None
    ) -> "AdaptiveTimer":
        """Call back after `seconds`, lengthened by `stretch`. Use it for timeouts that wait on other nodes."""
        return AdaptiveTimer(self, int(seconds * SECOND), callback, needed or self.links.keys)


class AdaptiveTimer:
    """A timer that adapts to the measured delays, and pauses while a link that it needs has a backlog."""

    def __init__(self, monitor: DelayMonitor, micros: int, callback: Callable[[], object], needed: Needed) -> None:
        self._monitor, self._us = monitor, micros
        self._callback, self._needed = callback, needed
        self._began, self._backlogged = monitor.clock.monotonic(), monitor.backlogged.copy()
        self._handle = monitor.loop.call_later(micros / SECOND, self._check)

    def cancel(self) -> None:
        self._handle.cancel()

    def _check(self) -> None:
        monitor, nodes = self._monitor, list(self._needed())
        stood = (monitor.backlogged.get(node, 0) - self._backlogged.get(node, 0) for node in nodes)
        limit = monitor.stretch(self._us, nodes) + min(max([0, *stood]), _BACKLOG_US_MAX)
        if (left := self._began + limit - monitor.clock.monotonic()) < SLOW_US // 10:
            self._callback()
        else:
            self._handle = monitor.loop.call_later(min(left / SECOND, 1.0), self._check)
