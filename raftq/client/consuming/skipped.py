"""The backlog of busy keys, which a worker skips to reach the messages behind it.

A queue without order per key delivers its oldest message first, whatever the key. So the worker keeps
the deliveries of skipped messages alive, but remembers only their offsets. It requeues the oldest
ones to get them again, or to offer them to other workers.

A key stays in order because:

1. A message is skipped if an earlier one of its key is.
2. No receive is in flight while skipped messages are requeued (`Consumer._take`).
"""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import groupby
from typing import Final

from raftq.client.consuming.settle import Runs
from raftq.client.message import AnyMessage, BaseMessage, DeliveryReceipt, Target
from raftq.ids import Offset, Partition
from raftq.wire.requests import Item

CHUNKS_MAX: Final = 10_000
"""Bounds the memory, and the work of extending. A chunk has up to a thousand messages."""

_OFFER_MIN: Final = 4

_Key = tuple[Partition, bytes | None]


@dataclass(slots=True)
class _Chunk:
    """The skipped messages of one key in one delivery."""

    target: Target
    partition: Partition
    delivery: int
    delivery_count: int
    offsets: Sequence[int]

    def __lt__(self, other: "_Chunk") -> bool:
        return self.offsets[0] < other.offsets[0]

    def items(self, count: int) -> Iterator[Item]:
        """The first `count` messages, as ranges."""
        for _, run in groupby(enumerate(self.offsets[:count]), lambda it: it[1] - it[0]):
            offsets = [Offset(offset) for _, offset in run]
            yield Item(self.partition, self.delivery, offsets[0], Offset(offsets[-1] + 1))


@dataclass(slots=True)
class _Backlog:
    """One key's skipped messages."""

    chunks: list[_Chunk] = field(default_factory=list)
    """A heap, and never empty."""
    buffered: int = 0
    expected: int = 0
    """Requeued, and thought to be still in the queue."""
    used: int = 0
    """Requeued since the last offer, and not skipped again."""


class SkippedMessages:
    """The messages that one feed has skipped; `count` is their number."""

    def __init__(self) -> None:
        self.count = 0
        self.due: dict[_Key, int] = {}
        """How many of each key `take_due` will return."""
        self._backlogs: dict[_Key, _Backlog] = {}
        self._quota = 1

    # --- Skipping ----------------------------------------------------------------------------

    def arrived(self, messages: Iterable[BaseMessage]) -> None:
        for key, count in Counter(map(_key, messages)).items():
            if backlog := self._backlogs.get(key):
                backlog.expected = max(backlog.expected - count, 0)

    def skip(self, buffered: Iterable[AnyMessage], quota: int) -> list[AnyMessage]:
        """Leave at most `quota` messages of each key in the buffer, and return the others."""
        self._quota, kept = quota, Counter[_Key]()
        found = defaultdict[tuple[_Key, Target, int], list[AnyMessage]](list)
        for message in buffered:
            backlog = self._backlogs.get(key := _key(message))
            is_behind = backlog and message.offset > backlog.chunks[0].offsets[0]
            if is_behind or (key[1] and kept[key] >= quota):
                found[key, message.source.target, message.source.delivery].append(message)
            else:
                kept[key] += 1
        for (key, target, delivery), messages in found.items():
            backlog = self._backlogs.setdefault(key, _Backlog())
            chunk = _Chunk(target, key[0], delivery, messages[0].delivery_count, _offsets(messages))
            heappush(backlog.chunks, chunk)
            backlog.used -= sum([each.delivery_count > 1 for each in messages])
            self.count += len(messages)
        if self.is_full() and 2 * sum(it.delivery_count == 1 for it in self._chunks()) > CHUNKS_MAX:
            self.release()  # Messages that trickled in come back in few deliveries.
        return [message for messages in found.values() for message in messages]

    def is_full(self) -> bool:
        return sum([len(each.chunks) for each in self._backlogs.values()]) >= CHUNKS_MAX

    def partitions(self) -> list[Partition]:
        return sorted({partition for partition, _ in self._backlogs})

    def _chunks(self) -> Iterator[_Chunk]:
        return (chunk for backlog in self._backlogs.values() for chunk in backlog.chunks)

    # --- Requeuing ---------------------------------------------------------------------------

    def recount(self, buffered: Iterable[BaseMessage], *, is_drained: bool = False) -> None:
        """Note what is buffered. If the queue `is_drained`, other workers have what was expected."""
        counts = Counter(map(_key, buffered))
        for key, backlog in self._backlogs.items():
            backlog.buffered = counts[key]
            if is_drained:
                backlog.expected = 0
            self._refill(key, backlog)

    def started(self, message: BaseMessage) -> bool:
        """Returns whether its key has skipped messages."""
        if backlog := self._backlogs.get(key := _key(message)):
            backlog.buffered -= 1
            self._refill(key, backlog)
        return backlog is not None

    def _refill(self, key: _Key, backlog: _Backlog) -> None:
        if not backlog.expected and (missing := self._missing(backlog)):
            self.due.setdefault(key, missing)

    def _missing(self, backlog: _Backlog) -> int:
        return self._quota - backlog.buffered if 2 * backlog.buffered < self._quota else 0

    def missing(self) -> int:
        """How many messages to fetch for the keys that are running out."""
        return sum(map(self._missing, self._backlogs.values()))

    def deliveries(self) -> int:
        """The lowest delivery count among the keys' oldest messages."""
        return min(each.chunks[0].delivery_count for each in self._backlogs.values())

    def offer(self, most: int) -> None:
        """Make twice as many of each key due as all workers have used since the last offer."""
        for key, backlog in self._backlogs.items():
            count = min(max(2 * backlog.used, _OFFER_MIN), most)
            self.due[key], backlog.used = max(self.due.get(key, 0), count), 0

    def release(self) -> None:
        """Make all due."""
        self.due = dict.fromkeys(self._backlogs, self.count)

    def take_due(self) -> Runs:
        """Forget the messages that are due. The caller requeues them."""
        runs: Runs = {}
        for key, backlog in self._backlogs.items():
            chunks, left = backlog.chunks, self.due.get(key, 0)
            while chunks and left:
                chunk = heappop(chunks)
                offsets = chunk.offsets
                oldest = bisect_left(offsets, chunks[0].offsets[0]) if chunks else len(offsets)
                count = min(max(oldest, 1), left)
                runs.setdefault(chunk.target, []).extend(chunk.items(count))
                chunk.offsets = offsets[count:]
                if chunk.offsets:
                    heappush(chunks, chunk)
                left -= count
                self.count -= count
                backlog.expected += count
                backlog.used += count
        self.due = {}
        self._prune()
        return runs

    def _prune(self) -> None:
        self._backlogs = {key: each for key, each in self._backlogs.items() if each.chunks}

    # --- Keeping them alive ------------------------------------------------------------------

    def add_deliveries(self, runs: Runs) -> None:
        """Add one message of each delivery, which is enough to extend it."""
        for chunk in {(it.target, it.partition, it.delivery): it for it in self._chunks()}.values():
            runs.setdefault(chunk.target, []).extend(chunk.items(1))

    def lose(self, receipts: Iterable[DeliveryReceipt]) -> None:
        """Forget the deliveries in which a skipped message turned out to be stale."""
        stale = {(it.partition, it.delivery, int(it.offset)) for it in receipts}
        firsts = {(it.partition, it.delivery, it.offsets[0]) for it in self._chunks()}
        ended = {each[:2] for each in stale & firsts}
        for each in self._backlogs.values():
            each.chunks = [it for it in each.chunks if (it.partition, it.delivery) not in ended]
            heapify(each.chunks)
        self.count = sum([len(chunk.offsets) for chunk in self._chunks()])
        self._prune()


def _key(message: BaseMessage) -> _Key:
    return message.partition, message.key


def _offsets(messages: Sequence[BaseMessage]) -> Sequence[int]:
    offsets = sorted([int(message.offset) for message in messages])
    whole = range(offsets[0], offsets[-1] + 1)
    return whole if len(whole) == len(offsets) else array("q", offsets)
