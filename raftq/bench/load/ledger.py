"""Finds the lost, duplicated and reordered messages of a load.

Each producer numbers its messages from 0. A ledger has a bit for each acknowledged message, and one
for each subscription that received it. Only the sum of all generators' ledgers can be judged.
"""

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field

_GROWTH_BYTES = 256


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
