"""Measures a generator's messages: their rates and latencies, and which of them were lost, duplicated or reordered.

A latency counts from the time for which its message was scheduled, however late that was sent. It is
measured if that time is after the warm-up. A message counts towards a rate if it arrives, and has been
handled, within the measured seconds. The delays that the generator itself causes are measured too.

Each producer numbers its messages from 0. A ledger has a bit for each acknowledged message, and one
for each subscription that received it. Only the sum of all generators' ledgers can be judged.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

from raftq.base.env.process import thread_times
from raftq.base.limits import SECOND
from raftq.bench.load.workload import UNSCHEDULED
from raftq.bench.result_rows import Histogram

_GROWTH_BYTES = 256

Clock = Callable[[], float]
"""Returns the coordinator's `time.monotonic()`."""

TIMER_SECONDS: Final = 0.001
"""The event loop's resolution. A shorter sleep would spin."""
_PROBE_SECONDS: Final = 0.01


class SequenceSet:
    """A set of sequence numbers, as a bitmap."""

    __slots__ = ("_bits",)

    def __init__(self) -> None:
        self._bits = bytearray()

    def add(self, sequence: int) -> bool:
        """Return whether the number is new."""
        position, bit = sequence >> 3, 1 << (sequence & 7)
        if position >= len(self._bits):
            self._bits.extend(bytes(position - len(self._bits) + _GROWTH_BYTES))
        before = self._bits[position]
        self._bits[position] = before | bit
        return not before & bit

    def add_range(self, sequences: range) -> None:
        first, end = sequences.start >> 3, (sequences.stop + 7) >> 3
        if end > len(self._bits):
            self._bits.extend(bytes(end - len(self._bits) + _GROWTH_BYTES))
        added = ((1 << len(sequences)) - 1) << (sequences.start & 7)
        bits = int.from_bytes(self._bits[first:end], "little") | added
        self._bits[first:end] = bits.to_bytes(end - first, "little")

    def update(self, other: "SequenceSet") -> None:
        length = max(len(self._bits), len(other._bits))  # noqa: SLF001 - the same class.
        self._bits = bytearray((int(self) | int(other)).to_bytes(length, "little"))

    def __int__(self) -> int:
        return int.from_bytes(self._bits, "little")


@dataclass(slots=True)
class Ledger:
    """What was acknowledged to producers and delivered to consumers."""

    acknowledged: defaultdict[int, SequenceSet] = field(default_factory=lambda: defaultdict(SequenceSet))
    """By producer."""
    delivered: defaultdict[tuple[int, int], SequenceSet] = field(default_factory=lambda: defaultdict(SequenceSet))
    """By subscription and producer."""
    deliveries: int = 0
    reordered: int = 0

    def add(self, other: "Ledger") -> None:
        for producer, sequences in other.acknowledged.items():
            self.acknowledged[producer].update(sequences)
        for stream, sequences in other.delivered.items():
            self.delivered[stream].update(sequences)
        self.deliveries += other.deliveries
        self.reordered += other.reordered

    @property
    def sent(self) -> int:
        return sum(int(sequences).bit_count() for sequences in self.acknowledged.values())

    @property
    def received(self) -> int:
        """Each message counts once for each subscription that got it."""
        return sum(int(sequences).bit_count() for sequences in self.delivered.values())

    @property
    def duplicated(self) -> int:
        return self.deliveries - self.received

    def missing(self, subscriptions: int) -> int:
        """Count the acknowledged messages that were not delivered, once for each subscription."""
        missing = 0
        for producer, sequences in self.acknowledged.items():
            acknowledged = int(sequences)
            for subscription in range(subscriptions):
                delivered = int(self.delivered.get((subscription, producer), 0))
                missing += (acknowledged & ~delivered).bit_count()
        return missing


class ConsumerLedger:
    """Enters one consumer's deliveries into a ledger. Order is defined only within a consumer."""

    def __init__(self, ledger: Ledger, subscription: int) -> None:
        self._ledger = ledger
        self._subscription = subscription
        self._highest: dict[tuple[int, Hashable], int] = {}

    def deliver(self, producer: int, sequence: int, lane: Hashable) -> bool:
        """Return whether the message is new. `lane` is the partition or key that keeps its order."""
        ledger = self._ledger
        ledger.deliveries += 1
        if not ledger.delivered[self._subscription, producer].add(sequence):
            return False
        if sequence < self._highest.get((producer, lane), 0):
            ledger.reordered += 1
        else:
            self._highest[producer, lane] = sequence
        return True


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
