"""Restates what a queue's options mean for its messages, independently of the state machine.

The rules say when a message is due, expires or is late, whether it is a duplicate, which subscriptions want it,
whether a delivery keeps the order of its key, and what the limits allow in one partition. All times are log times,
which the leader stamps on each entry.

They follow the options' documentation word by word. They share no code with the state machine, `raftq.base.filters`
or `raftq.base.batch.returned`, and so none of their bugs. The simulator's model uses them too.
"""

import json
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from heapq import heappop, heappush
from itertools import groupby
from typing import Any, Final, NamedTuple

from raftq.base import levels
from raftq.base.batch import ALWAYS_REPEATED, KEEPS_AGE, NO_DEDUP, Batch, Buffer, Header, column
from raftq.base.limits import BACKOFF_US_MAX, DELAY_US_MAX
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.broker.queue.config import BY_TIME, QueueConfig
from raftq.log.machine import ClockLead

NEVER: Final = 1 << 62

TimedRun = tuple[int, int, int]
"""The positions [start, stop) in a batch, and their time."""

ValuesByHeader = Mapping[str, Sequence[Any]]
"""A filter as a client gives it, or as its stored JSON has it."""

NO_KEY: Final = 0
"""The key hash of the messages without a key. They are one key that is spread over all partitions."""
_DOUBLINGS_MAX: Final = 64


class StoredBatch(NamedTuple):
    """A batch, and when it was stored. `lead` is how far log time was then ahead of the wall clock."""

    header: Header
    body: Buffer
    now: int
    lead: ClockLead

    def dues(self, config: QueueConfig) -> list[TimedRun]:
        """When the messages may first be delivered; 0 is at once."""
        if config.ordering == BY_TIME:
            window = config.reorder_window_us
            return _runs(min(time, self.now + window) + window for time in self.timestamps())
        delay = self.header.delay or config.delay_us
        usual = self.now + delay if delay else 0
        dues = column(self.body, self.header, "due")
        if dues is None:
            return [(0, self.header.count, usual)]
        return _runs(self._log_time(due) or usual for due in dues)

    def late(self, config: QueueConfig) -> list[int]:
        """The positions of the messages that missed the window of a queue that is ordered by time."""
        if config.ordering != BY_TIME:
            return []
        oldest = self.now - config.reorder_window_us
        return [position for position, time in enumerate(self.timestamps()) if time < oldest]

    def own_expiries(self, config: QueueConfig) -> list[TimedRun]:
        """When the messages expire by their own time to live or their batch's; NEVER if they have none."""
        ttl = 0 if self._keeps_age(config) else self.header.ttl
        usual = self.now + ttl if ttl else NEVER
        ends = column(self.body, self.header, "expire")
        if ends is None:
            return [(0, self.header.count, usual)]
        return _runs(min(self._log_time(end) or NEVER, usual) for end in ends)

    def expiries(self, config: QueueConfig) -> list[TimedRun]:
        """When the messages expire, by their own time to live or the queue's."""
        own = self.own_expiries(config)
        ttl = config.message_ttl_us
        if not ttl:
            return own
        dues = column(self.body, self.header, "due") if self._keeps_age(config) else None
        if dues is None:
            return [(start, stop, min(time, self.now + ttl)) for start, stop, time in own]
        arrivals = [min(self._log_time(due) or self.now, self.now) for due in dues]
        return _runs(min(time, arrival + ttl) for start, stop, time in own for arrival in arrivals[start:stop])

    def _keeps_age(self, config: QueueConfig) -> bool:
        """Whether these are forwarded dead letters, whose retention in an SQS queue counts from their `due`."""
        return config.is_sqs and self.header.ttl == KEEPS_AGE

    def timestamps(self) -> list[int]:
        """The times that the producer gave the messages, in log time."""
        header = self.header
        walls = column(self.body, header, "time") or [header.base_time] * header.count
        return [self.lead.log_time_of(wall) for wall in walls]

    def _log_time(self, value: int) -> int:
        """Convert a duration or a wall time. 0 is none, and stays 0."""
        if value <= DELAY_US_MAX:
            return self.now + value if value > 0 else value
        by_producer = self.now + value - self.header.base_time
        return min(self.lead.log_time_of(value), max(by_producer, value))


def each_time(runs: Iterable[TimedRun]) -> list[int]:
    """The time of each message."""
    return [time for start, stop, time in runs for _ in range(start, stop)]


def _runs(times: Iterable[int]) -> list[TimedRun]:
    runs = []
    start = 0
    for time, equal in groupby(times):
        stop = start + len(list(equal))
        runs.append((start, stop, time))
        start = stop
    return runs


class Original(NamedTuple):
    """The first message with a dedup id, and the log time of its publish."""

    offset: int
    published: int


class DedupWindow:
    """The dedup ids of one partition. An id's window begins at its first message, and duplicates do not extend it."""

    def __init__(self) -> None:
        self.originals = OrderedDict[bytes, Original]()
        """By the hash of the id, oldest first."""

    def publish(self, batch: StoredBatch, base: int, *, window: int, level: int) -> dict[int, int]:
        """Add a batch. Returns the offset of each duplicate's original, by its position in the batch."""
        hashes = bytes(column(batch.body, batch.header, "dedup_hash") or b"")
        if not hashes:
            return {}
        originals = self.originals
        while originals and next(iter(originals.values())).published + window <= batch.now:
            originals.popitem(last=False)
        size = len(NO_DEDUP)
        duplicates = {}
        for position in range(batch.header.count):
            hashed = hashes[position * size : (position + 1) * size]
            if hashed in originals:
                duplicates[position] = originals[hashed].offset
            elif hashed != NO_DEDUP:
                originals[hashed] = Original(base + position, batch.now)
                if hashed == ALWAYS_REPEATED and levels.REPEAT_MARKS.at(level):
                    duplicates[position] = base + position
        return duplicates


def wants(values_by_header: ValuesByHeader, headers: Mapping[str, object]) -> bool:
    """Whether every header that the filter names matches one of its values."""
    return all(
        any(_value_matches(value, found) for found in _offered(name, headers) for value in values)
        for name, values in values_by_header.items()
    )


def addressees(batch: Batch, subscriptions: Iterable[str]) -> dict[int, str]:
    """Return, by position, the only one of these subscriptions that each returned dead letter is for.

    The batch's stamp must say that it has markers, because only the leader could check the queue that they name.
    """
    names = set(subscriptions)
    found = {}
    for position, headers in enumerate(batch.headers()):
        marker = headers.get(RETURNED_HEADER)
        words = marker.split(" ") if isinstance(marker, str) else []
        addressee = " ".join(words[1:-1])
        if addressee in names and words[-1] == str(batch.times[position]):
            found[position] = addressee
    return found


def _offered(name: str, headers: Mapping[str, object]) -> list[object]:
    """The header's value if it has one, and its strings if it is a flat SQS array."""
    if name not in headers:
        return []
    value = headers[name]
    if headers.get(f"aws.type.{name}") != "String.Array" or not isinstance(value, str):
        return [value]
    try:
        items = json.loads(value, parse_int=float)
    except ValueError, RecursionError:
        return [value]
    if not isinstance(items, list) or any(isinstance(each, (list, dict)) for each in items):
        return [value]
    return [value, *(each for each in items if isinstance(each, str))]


def _value_matches(wanted: object, found: object) -> bool:
    if isinstance(wanted, str):
        return isinstance(found, str) and _words_match(_words(wanted), _words(found))
    if isinstance(wanted, dict):
        wanted = bytes.fromhex(wanted["bytes"]) if "bytes" in wanted else wanted["exact"]
    return type(wanted) is type(found) and wanted == found


def _words(text: str) -> list[str]:
    return text.split(".") if text else []


def _words_match(pattern: list[str], words: list[str]) -> bool:
    """It does not backtrack, or a pattern with many `#` could keep an audit busy for ever."""
    lengths = [0]  # How many words the pattern so far can stand for, ascending.
    for part in pattern:
        if part == "#":
            lengths = list(range(lengths[0], len(words) + 1))
        else:
            lengths = [n + 1 for n in lengths if n < len(words) and part in {"*", words[n]}]
        if not lengths:
            return False
    return lengths[-1] == len(words)


def blocker(holders: Mapping[int, int], offset: int, receive: int, *, is_sqs: bool) -> int | None:
    """An offset that forbids the delivery by rule 1. `holders` has the receive of the key's offsets in flight.

    Rules:

    1. No other receive may have a message of the key in flight. In an SQS queue, only earlier messages count.
    2. No earlier message of the key may still wait, whether it is ready, scheduled or waits for a retry.

    A *receive* is a delivery, or the leases that one command took. Its number is that of its first delivery.
    """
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


class InFlightLimits(NamedTuple):
    """The most messages in flight of a subscription, of each key, and of those without a key."""

    whole: int
    key: int
    keyless: int

    @classmethod
    def of(cls, config: QueueConfig, partition: int) -> "InFlightLimits":
        return cls(
            whole=share(config.max_in_flight, config.partitions, partition),
            key=share(config.max_in_flight_per_key, 1, partition),
            keyless=share(config.max_in_flight_per_key, config.partitions, partition),
        )

    def of_key(self, key: int) -> int:
        return self.keyless if key == NO_KEY else self.key


def share(limit: int, parts: int, partition: int) -> int:
    """One partition's part of a limit that is dealt out to `parts` in turn. It is NEVER if there is no limit."""
    return max(len(range(partition % parts, limit, parts)), 1) if limit else NEVER


def is_exhausted(failures: int, delivery_limit: int) -> bool:
    """Whether a message has failed so often that it becomes a dead letter."""
    return 0 < delivery_limit <= failures


def backoff_bounds(config: QueueConfig, failures: int) -> tuple[int, int]:
    """The shortest and the longest wait after a failure. It doubles each time, less up to half as jitter."""
    cap = max(config.max_backoff_us, config.backoff_us) if config.max_backoff_us else BACKOFF_US_MAX
    longest = min(config.backoff_us << min(failures - 1, _DOUBLINGS_MAX), cap)
    return longest - longest // 2, longest
