"""Measures a generator's messages, and the delays that the generator itself causes.

A latency counts from the time for which its message was scheduled, however late that was sent. It is
measured if that time is after the warm-up. A message counts towards a rate if it arrives, and has been
handled, within the measured seconds.
"""

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftq.base.env.process import thread_times
from raftq.base.limits import SECOND
from raftq.bench.histogram import Histogram
from raftq.bench.load.bodies import UNSCHEDULED
from raftq.bench.load.ledger import Ledger

Clock = Callable[[], float]
"""Returns the coordinator's `time.monotonic()`."""

TIMER_SECONDS: Final = 0.001
"""The event loop's resolution. A shorter sleep would spin."""
_PROBE_SECONDS: Final = 0.01


@dataclass(slots=True)
class Flow:
    """The acknowledgements or the deliveries of some period."""

    messages: int = 0
    measured_messages: int = 0
    last_at: float = -math.inf
    """When the last measured message arrived."""
    latency: Histogram = field(default_factory=Histogram)
    warm_up_latency: Histogram = field(default_factory=Histogram)

    def add(self, other: "Flow") -> None:
        self.messages += other.messages
        self.measured_messages += other.measured_messages
        self.last_at = max(self.last_at, other.last_at)
        self.latency.add(other.latency)
        self.warm_up_latency.add(other.warm_up_latency)


@dataclass(slots=True)
class Tally:
    """The figures of some period, which can be summed over periods and generators."""

    sent: Flow = field(default_factory=Flow)
    received: Flow = field(default_factory=Flow)
    failed: int = 0
    failure: str | None = None
    """The error of the first failed send."""
    unsent: int = 0
    """Scheduled messages that the producers never got to."""

    def add(self, other: "Tally") -> None:
        self.sent.add(other.sent)
        self.received.add(other.received)
        self.failed += other.failed
        self.failure = self.failure or other.failure
        self.unsent += other.unsent


@dataclass(slots=True)
class Strain:
    """How hard one generator worked during the measured seconds."""

    cpu_seconds: float = 0.0
    busy_share: float = 0.0
    """The part of the time in which it ran, or waited for a core."""
    delay: Histogram = field(default_factory=Histogram)
    """How long work that was due waited for the generator, because that was busy or had no core."""


class Meter:
    """Collects the figures of one generator."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.ledger = Ledger()
        self.strain = Strain()
        self.tally = Tally()
        self.until = math.inf
        """The end of the measured seconds, which is unknown while a backlog drains."""
        self._from = math.inf
        self._timed_from = math.inf

    def measure_between(self, begin: float, end: float, *, timed_from: float = math.inf) -> None:
        """Latencies count for the messages that are scheduled from `begin` or `timed_from`, whichever is first."""
        self._from = begin
        self._timed_from = min(begin, timed_from)
        self.until = end

    def take_tally(self) -> Tally:
        """Return the figures since the last call."""
        taken, self.tally = self.tally, Tally()
        return taken

    def record(self, flow: Flow, scheduled: float, count: int = 1, *, handled_seconds: float = 0.0) -> None:
        """Count messages that have just been acknowledged, or were delivered `handled_seconds` ago."""
        now = self.clock()
        flow.messages += count
        if self._from <= now <= self.until:
            flow.measured_messages += count
            flow.last_at = now
        latency = now - handled_seconds - scheduled
        if scheduled >= self._timed_from:
            flow.latency.record(latency, count)
        elif scheduled != UNSCHEDULED:
            flow.warm_up_latency.record(latency, count)

    def record_unsent(self, scheduled: float, count: int, receivers: int) -> None:
        """Count messages that are given up. Their wait so far is their latency, or it would be hidden."""
        self.tally.unsent += count
        if scheduled < self._timed_from:
            return
        waited = self.clock() - scheduled
        self.tally.sent.latency.record(waited, count)
        if receivers:
            self.tally.received.latency.record(waited, count * receivers)

    async def watch_strain(self) -> None:
        """Probe the event loop until the measured seconds end. A pause delays every probe that it covers."""
        began, busy_before = self.clock(), _busy_seconds()
        cpu_before = time.process_time()
        due = began + _PROBE_SECONDS
        while due < self.until:
            await asyncio.sleep(due - self.clock())
            now, busy = max(self.clock(), due), _busy_seconds()
            if now < self._from:
                began, busy_before, due = now, busy, now + _PROBE_SECONDS
                cpu_before = time.process_time()
                continue
            self.strain.cpu_seconds = time.process_time() - cpu_before
            self.strain.busy_share = min((busy - busy_before) / (now - began), 1)
            while due <= now:
                self.strain.delay.record(now - due)
                due += _PROBE_SECONDS


def _busy_seconds() -> float:
    """Return how long this thread has run or waited for a core. Some kernels do not report the waits."""
    times = thread_times()
    return (times.running_us + times.waiting_us) / SECOND
