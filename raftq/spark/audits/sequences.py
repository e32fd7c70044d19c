"""The audits on producers' sequence numbers: `duplicates` and `order`.

A producer numbers its messages in each partition. If each batch begins after the previous one ends, both
audits pass. Otherwise the producer is a *suspect*, and its batches are read again:

- Two batches of one epoch with overlapping numbers are a retry that was stored as a new batch.
- A message must not follow a later one with its key. All messages without a key count as one key.

Batches without a producer have no numbers. Compacted ones have lost theirs, and count as `without_body`.
Each arrival of a partition is checked by itself, together with the batches that it imported.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import repeat
from struct import iter_unpack
from typing import Any, Final

from raftq import batch
from raftq.queue.structures.ranges import union
from raftq.spark.audits.integrity import Decoded, Reader, decode
from raftq.spark.audits.tally import Tally
from raftq.spark.bigint import signed
from raftq.spark.logs.offset_buckets import buckets_of, offsets_of
from raftq.spark.report import Finding
from raftq.spark.shuffle import Key, Output, Shuffle
from raftq.spark.tasks import Tasks

NAMES: Final = ("duplicates", "order")

_EPOCHS: Final = 1 << 32
_STALE_EPOCHS: Final = 1 << 24
"""Epochs wrap. One that is at most this far behind another is older; any other is newer."""
_BATCHES: Final = 0
_KEYS: Final = 1
"""The two kinds of bucket in the shuffle."""
_OVERLAPS: Final = 1
_GOES_BACK: Final = 2
"""Suspicions. Only the second concerns `order`."""

Producer = tuple[int, int, int, int]
"""A queue, a partition, its arrival, and a producer."""
Numbers = tuple[int, int, int, int, int, int]
"""The epoch and sequence number of a first and a last batch, where that ends, and a suspicion or 0."""
_Suspects = dict[Producer, int]
_Number = tuple[int, int]
_ByKey = dict[tuple[Producer, int], _Number]


def _precedes(one: _Number, other: _Number) -> bool:
    behind = (other[0] - one[0]) % _EPOCHS
    return behind <= _STALE_EPOCHS if behind else one[1] < other[1]


def extend(known: dict[Producer, Numbers], producer: Producer, later: Numbers) -> None:
    """Append a batch, or the numbers of a later interval."""
    if before := known.get(producer):
        start, suspicion = (later[0], later[1]), max(before[5], later[5])
        if _precedes(start, (before[2], before[3])):
            suspicion = _GOES_BACK
        elif start < (before[2], before[4]):
            suspicion = suspicion or _OVERLAPS
        later = before[0], before[1], later[2], later[3], later[4], suspicion
    known[producer] = later


class Producers:
    """Where the producers of one log can be read again."""

    def __init__(self, group: int) -> None:
        self._group = group
        self._intervals: list[tuple[Reader, int]] = []
        self._ranges: dict[Producer, tuple[int, int]] = {}

    def append(self, read: Reader, producers: Iterable[Producer], last: int = 0) -> None:
        """Add the next interval, which ends at the index `last`."""
        part = len(self._intervals)
        self._intervals.append((read, last))
        for each in producers:
            self._ranges[each] = self._ranges.get(each, (part, 0))[0], part + 1

    def check(self, numbers: dict[Producer, Numbers], tasks: Tasks) -> Tally:
        """Batches meet by sequence number, and each interval learns which of its keys were overtaken."""
        group, tally = self._group, Tally()
        suspects = {producer: own[5] for producer, own in numbers.items() if own[5]}
        ranges = union(self._ranges[each] for each in suspects)
        parts = [each for start, stop in ranges for each in self._intervals[start:stop]]
        check = partial(_check_order, group, suspects)
        send = partial(_send, group, suspects, len(parts))
        with closing(Shuffle(tasks)) as shuffle:
            sent = shuffle.stream(partial(send, at, read) for at, (read, _) in enumerate(parts))
            wrong = {at: _ByKey() for at, is_wrong in enumerate(sent) if is_wrong}
            for found, repeating, overtaken in shuffle.reduce(partial(_compare, group)):
                tally.merge(found)
                tally.failed.update((group, parts[at][1]) for at in repeating)
                for at, highest in overtaken.items():
                    wrong.setdefault(at, {}).update(highest)
        for found in tasks.stream(partial(check, parts[at][0], wrong[at]) for at in sorted(wrong)):
            tally.merge(found)
        tally.failed.update((group, parts[at][1]) for at in wrong)
        return tally


def _batches(
    group: int, suspects: _Suspects, read: Reader
) -> Iterator[tuple[Producer, batch.Header, Decoded]]:
    reported = Tally()
    for each in (each for row in read() for each in decode(group, row, reported)):
        if header := each.header:
            stamp = each.stamp
            producer = stamp.queue, stamp.partition, stamp.arrival, signed(header.producer)
            if producer in suspects:
                yield producer, header, each


def _messages(
    header: batch.Header, found: Decoded, suspicion: int
) -> Iterator[tuple[int, _Number]]:
    """The key and number of each message that may be out of order."""
    if found.is_valid and suspicion == _GOES_BACK:
        for sequence, key in enumerate(_keys(found.data, header), header.sequence):
            yield key, (header.epoch, sequence)


def _keys(data: memoryview, header: batch.Header) -> Iterator[int]:
    hashes = batch.column(data, header, "key_hash")
    lengths = batch.column(data, header, "key_length")
    if hashes is None or lengths is None:
        return repeat(0, header.count)
    pairs = zip(iter_unpack("<Q", hashes), iter_unpack("<I", lengths), strict=True)
    return (key if length else 0 for (key,), (length,) in pairs)


def _overtaker(highest: _ByKey, key: tuple[Producer, int], number: _Number) -> _Number | None:
    """The later number that was stored before this one, if any. Otherwise this is now the highest."""
    if _precedes(number, highest.get(key, number)):
        return highest[key]
    highest[key] = number
    return None


def _send(
    group: int, suspects: _Suspects, parts: int, part: int, read: Reader, output: Output
) -> bool:
    """Returns whether messages are out of order within the interval."""
    firsts, highest, is_wrong = _ByKey(), _ByKey(), False
    for producer, header, found in _batches(group, suspects, read):
        epoch, start = (*producer, header.epoch), header.sequence
        stop = start + found.stamp.count
        for bucket in buckets_of(start, stop):
            item = epoch, start, found.stamp.base_offset, stop, part
            output.add((_BATCHES, hash(epoch) % parts, bucket), item)
        for key, number in _messages(header, found, suspects[producer]):
            firsts.setdefault((producer, key), number)
            is_wrong |= bool(_overtaker(highest, (producer, key), number))
    for each, first in firsts.items():
        output.add((_KEYS, hash(each) % parts, 0), (part, each, first, highest[each]))
    return is_wrong


def _compare(
    group: int, buckets: Iterable[tuple[Key, list[Any]]]
) -> tuple[Tally, set[int], dict[int, _ByKey]]:
    """The duplicates, their intervals, and by interval the earlier numbers that overtook its keys."""
    tally, repeating, overtaken = Tally(), set[int](), defaultdict[int, _ByKey](dict)
    for (kind, _, bucket), items in buckets:
        if kind == _BATCHES:
            repeating.update(_duplicates(group, offsets_of(bucket), items, tally))
            continue
        highest = _ByKey()
        for part, key, first, last in sorted(items):
            if before := _overtaker(highest, key, first):
                overtaken[part][key] = before
            _overtaker(highest, key, last)
    return tally, repeating, overtaken


def _duplicates(group: int, sequences: range, batches: list[Any], tally: Tally) -> Iterator[int]:
    furthest: dict[Any, tuple[int, int, int]] = {}
    for key, start, offset, stop, part in sorted(batches):
        reach, other, other_part = furthest.get(key, (0, 0, 0))
        if start < reach and start in sequences:
            queue, partition, _, producer, epoch = key
            detail = f"sequence {start} of producer {producer}, epoch {epoch}, is also in the batch at offset {other}"
            tally.add(Finding("duplicates", False, None, group, queue, partition, offset, detail))
            yield max(part, other_part)
        if stop >= reach:
            furthest[key] = stop, offset, part


def _check_order(group: int, suspects: _Suspects, read: Reader, highest: _ByKey) -> Tally:
    tally = Tally()
    for producer, header, found in _batches(group, suspects, read):
        for offset, (key, number) in enumerate(
            _messages(header, found, suspects[producer]), found.stamp.base_offset
        ):
            if later := _overtaker(highest, (producer, key), number):
                detail = (
                    f"sequence {number[1]} of producer {producer[3]}, epoch {number[0]}, is "
                    f"stored after {later[1]}, epoch {later[0]}, of the same key"
                )
                tally.add(Finding("order", False, None, group, *producer[:2], offset, detail))
    return tally
