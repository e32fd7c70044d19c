"""Decides whether a delivery keeps the order of its key.

Rules:

1. No other receive may have a message of the key in flight. In an SQS queue, only earlier messages count.
2. No earlier message of the key may still wait, whether it is ready, scheduled or waits for a retry.

A *receive* is a delivery, or the leases that one command took. Its number is that of its first delivery.
"""

from collections.abc import Mapping
from heapq import heappop, heappush


def blocker(holders: Mapping[int, int], offset: int, receive: int, *, is_sqs: bool) -> int | None:
    """An offset that forbids the delivery by rule 1. `holders` has the receive of the key's offsets in flight."""
    for other, holder in holders.items():
        if holder != receive and not (is_sqs and other > offset):
            return other
    return None


class KeyQueues:
    """The unfinished messages of one subscription, by the hash of their key."""

    def __init__(self) -> None:
        self.holders: dict[int, dict[int, int]] = {}
        """By key: the offsets in flight, and the receive of each."""
        self._queued: set[int] = set()
        """The offsets that wait and are not in flight."""
        self._heaps: dict[int, list[int]] = {}
        """Those offsets by key. A heap may have others too, but never as its first."""

    def first(self, key: int) -> int | None:
        """The message that is next by rule 2."""
        heap = self._heaps.get(key)
        return heap[0] if heap else None

    def enqueue(self, key: int, offset: int) -> None:
        self._end_delivery(key, offset)
        self._queued.add(offset)
        heappush(self._heaps.setdefault(key, []), offset)

    def deliver(self, key: int, offset: int, receive: int) -> None:
        self.remove(key, offset)
        self.holders.setdefault(key, {})[offset] = receive

    def remove(self, key: int, offset: int) -> None:
        if offset not in self._queued:
            self._end_delivery(key, offset)
            return
        self._queued.remove(offset)
        heap = self._heaps[key]
        while heap and heap[0] not in self._queued:
            heappop(heap)
        if not heap:
            del self._heaps[key]

    def _end_delivery(self, key: int, offset: int) -> None:
        holders = self.holders.get(key)
        if holders is not None:
            holders.pop(offset, None)
            if not holders:
                del self.holders[key]
