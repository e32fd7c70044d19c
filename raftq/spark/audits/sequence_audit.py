"""Runs the audits `duplicates` and `order`, which check the sequence numbers of idempotent producers.

The audit cuts each Raft log into intervals of consecutive entries, and tasks summarize them.

A producer numbers its messages in each partition with an epoch and a sequence number. If each of its batches
begins at or after the end of the previous one, both audits pass, and the summaries of the log's intervals
show that. Otherwise the producer is a suspect, and the intervals that hold its batches are read again:

- `duplicates`: two batches of one epoch with overlapping numbers are a retry that was stored as a new batch.
  The two may be in any intervals, so they meet in a shuffle, in buckets of sequence numbers.
- `order`: a message must not follow one with the same key and a later number, which has then overtaken it.
  All messages without a key count as one key. Each interval sends the first and the highest number of each
  key to the shuffle. If an earlier interval has overtaken a key, the later one is read a third time, knowing
  that number, so the findings do not depend on where intervals end.

Batches without a producer have no numbers. Compacted ones have lost theirs, and count as `without_body`.
A partition that moves away and back stores its batches again, so each of its times in a Raft group is checked
by itself, together with the batches that it imported.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from struct import iter_unpack
from typing import Any, Final, NamedTuple

from raftq.base import batch
from raftq.broker.queue.structures.ranges import union
from raftq.spark.audits.integrity import DecodedBatch, Reader, decode
from raftq.spark.audits.tally import EntryId, FindingTally, violation
from raftq.spark.batch_arrays import signed
from raftq.spark.logs.offset_buckets import buckets_of, offsets_of
from raftq.spark.shuffle import Key, Shuffle, ShuffleOutput
from raftq.spark.task_runner import TaskRunner

NAMES: Final = ("duplicates", "order")

_EPOCHS: Final = 1 << 32
_STALE_EPOCHS: Final = 1 << 24
"""Epochs wrap. One that is at most this far behind another is older; any other is newer."""

# The shuffle has two kinds of bucket.
_BATCHES: Final = 0
_KEYS: Final = 1

# A higher suspicion includes the lower ones.
_UNSUSPECTED: Final = 0
_OVERLAPS: Final = 1
"""A batch begins within the previous one. That can only concern `duplicates`."""
_GOES_BACK: Final = 2
"""A batch begins before the previous one. That also concerns `order`."""


class PartitionProducer(NamedTuple):
    """A producer in one partition. `arrival` rises each time that the partition moves to the group."""

    queue: int
    partition: int
    arrival: int
    id: int


class SequenceBounds(NamedTuple):
    """Where the first and the last of a producer's batches begin, and where the last ends."""

    first_epoch: int
    first_sequence: int
    last_epoch: int
    last_sequence: int
    stop_sequence: int
    suspicion: int


class _EpochSequence(NamedTuple):
    epoch: int
    sequence: int


_Suspects = dict[PartitionProducer, int]
"""The suspicion against each suspect."""
_ByKey = dict[tuple[PartitionProducer, int], _EpochSequence]
"""A number for each producer and hash of a message key."""


class _RereadableInterval(NamedTuple):
    read: Reader
    last_index: int


class _SentBatch(NamedTuple):
    """A suspect's batch in the shuffle. These sort by producer and epoch, and then by sequence number."""

    producer: PartitionProducer
    epoch: int
    start_sequence: int
    offset: int
    stop_sequence: int
    interval: int


class _SentKey(NamedTuple):
    """The numbers of one message key in one interval. These sort by interval, which is log order."""

    interval: int
    key: tuple[PartitionProducer, int]
    first: _EpochSequence
    highest: _EpochSequence


@dataclass
class _SequenceFindings:
    """What some buckets show. An interval is named by its position among those that were read again."""

    tally: FindingTally = field(default_factory=FindingTally)
    with_duplicates: set[int] = field(default_factory=set)
    overtaken: dict[int, _ByKey] = field(default_factory=dict)
    """By interval, the numbers in earlier intervals that have overtaken its keys."""


def _precedes(epoch: int, sequence: int, other_epoch: int, other_sequence: int) -> bool:
    epochs_behind = (other_epoch - epoch) % _EPOCHS
    if epochs_behind:
        return epochs_behind <= _STALE_EPOCHS
    return sequence < other_sequence


def numbers_of(header: batch.Header, count: int) -> SequenceBounds:
    """The numbers of a single batch, which is both the first and the last."""
    epoch = header.epoch
    sequence = header.sequence
    return SequenceBounds(epoch, sequence, epoch, sequence, sequence + count, _UNSUSPECTED)


def extend(
    numbers: dict[PartitionProducer, SequenceBounds], producer: PartitionProducer, later: SequenceBounds
) -> None:
    """Append a batch, or the numbers of a later interval, and raise the suspicion if they do not follow."""
    earlier = numbers.get(producer)
    if earlier is None:
        numbers[producer] = later
        return
    suspicion = max(earlier.suspicion, later.suspicion)
    epoch = later.first_epoch
    sequence = later.first_sequence
    has_wrapped = epoch < earlier.last_epoch
    overlaps = epoch == earlier.last_epoch and sequence < earlier.stop_sequence
    if _precedes(epoch, sequence, earlier.last_epoch, earlier.last_sequence):
        suspicion = _GOES_BACK
    elif overlaps or has_wrapped:  # After a wrap, an epoch may be one that was used before.
        suspicion = max(suspicion, _OVERLAPS)
    # This runs for every batch, so the record is built without keywords, which is faster.
    numbers[producer] = SequenceBounds(
        earlier.first_epoch,
        earlier.first_sequence,
        later.last_epoch,
        later.last_sequence,
        later.stop_sequence,
        suspicion,
    )


class ProducerIntervals:
    """Remembers which intervals of one log hold each producer, so that a suspect can be read again."""

    def __init__(self, group: int) -> None:
        self._group = group
        self._intervals: list[_RereadableInterval] = []
        self._positions: dict[PartitionProducer, tuple[int, int]] = {}
        """For each producer, the range [start, stop) of `_intervals` that has all its batches."""

    def append(self, read: Reader, producers: Iterable[PartitionProducer], last: int = 0) -> None:
        """Add the next interval. Its `last` index names it in `FindingTally.failed`, which only archives use."""
        position = len(self._intervals)
        self._intervals.append(_RereadableInterval(read, last))
        for producer in producers:
            start, _ = self._positions.get(producer, (position, position))
            self._positions[producer] = start, position + 1

    def check(self, numbers: dict[PartitionProducer, SequenceBounds], tasks: TaskRunner) -> FindingTally:
        """Find the violations of the suspects among `numbers`, which cover the whole log."""
        group = self._group
        tally = FindingTally()
        suspects = {producer: own.suspicion for producer, own in numbers.items() if own.suspicion}
        positions = union(self._positions[suspect] for suspect in suspects)
        intervals = [interval for start, stop in positions for interval in self._intervals[start:stop]]
        send = partial(_send, group, suspects, len(intervals))
        work = (partial(send, place, interval.read) for place, interval in enumerate(intervals))
        # This has each interval with messages out of order, and the earlier numbers that overtook its keys.
        disordered: dict[int, _ByKey] = {}
        with closing(Shuffle(tasks)) as shuffle:
            for place, is_disordered in enumerate(shuffle.stream(work)):
                if is_disordered:
                    disordered[place] = {}
            for compared in shuffle.reduce(partial(_compare, group)):
                tally.merge(compared.tally)
                for place in compared.with_duplicates:
                    tally.failed.add(EntryId(group=group, index=intervals[place].last_index))
                for place, highest in compared.overtaken.items():
                    disordered.setdefault(place, {}).update(highest)
        checks = (
            partial(_check_order, group, suspects, intervals[place].read, disordered[place])
            for place in sorted(disordered)
        )
        for order_tally in tasks.stream(checks):
            tally.merge(order_tally)
        for place in disordered:
            tally.failed.add(EntryId(group=group, index=intervals[place].last_index))
        return tally


def _suspect_batches(
    group: int, suspects: _Suspects, read: Reader
) -> Iterator[tuple[PartitionProducer, batch.Header, DecodedBatch]]:
    already_reported = FindingTally()  # The first read has found the same damage.
    for entry in read():
        for decoded in decode(group, entry, already_reported):
            header = decoded.header
            if header is None:
                continue
            stamp = decoded.stamp
            producer = PartitionProducer(
                queue=stamp.queue, partition=stamp.partition, arrival=stamp.arrival, id=signed(header.producer)
            )
            if producer in suspects:
                yield producer, header, decoded


def _messages(header: batch.Header, decoded: DecodedBatch, suspicion: int) -> Iterator[tuple[int, _EpochSequence]]:
    """The key hash and number of each message of a batch, if they may be out of order."""
    if decoded.is_valid and suspicion == _GOES_BACK:
        for sequence, key_hash in enumerate(_key_hashes(decoded.data, header), header.sequence):
            yield key_hash, _EpochSequence(header.epoch, sequence)


def _key_hashes(data: memoryview, header: batch.Header) -> Iterator[int]:
    """The hash of each message's key, or 0 if it has none."""
    hashes = batch.column(data, header, "key_hash")
    lengths = batch.column(data, header, "key_length")
    if hashes is None or lengths is None:
        return repeat(0, header.count)
    pairs = zip(iter_unpack("<Q", hashes), iter_unpack("<I", lengths), strict=True)
    return (key_hash if length else 0 for (key_hash,), (length,) in pairs)


def _record_number(
    highest: _ByKey, key: tuple[PartitionProducer, int], number: _EpochSequence
) -> _EpochSequence | None:
    """Make `number` the highest of its key, unless a higher one came before it; then return that one."""
    previous = highest.get(key, number)
    if _precedes(number.epoch, number.sequence, previous.epoch, previous.sequence):
        return previous
    highest[key] = number
    return None


def _send(group: int, suspects: _Suspects, hash_slots: int, interval: int, read: Reader, output: ShuffleOutput) -> bool:
    """Send an interval's batches and keys to the shuffle. Returns whether it is out of order in itself.

    Hashes spread the items over `hash_slots` buckets. They are hashes of integers, which no process salts.
    """
    firsts: _ByKey = {}
    highest: _ByKey = {}
    is_disordered = False
    for producer, header, decoded in _suspect_batches(group, suspects, read):
        sent = _SentBatch(
            producer=producer,
            epoch=header.epoch,
            start_sequence=header.sequence,
            offset=decoded.stamp.base_offset,
            stop_sequence=header.sequence + decoded.stamp.count,
            interval=interval,
        )
        slot = hash((*producer, header.epoch)) % hash_slots
        for bucket in buckets_of(sent.start_sequence, sent.stop_sequence):
            output.add((_BATCHES, slot, bucket), sent)
        for key_hash, number in _messages(header, decoded, suspects[producer]):
            firsts.setdefault((producer, key_hash), number)
            if _record_number(highest, (producer, key_hash), number) is not None:
                is_disordered = True
    for key, first in firsts.items():
        sent_key = _SentKey(interval=interval, key=key, first=first, highest=highest[key])
        output.add((_KEYS, hash(key) % hash_slots, 0), sent_key)
    return is_disordered


def _compare(group: int, buckets: Iterable[tuple[Key, list[Any]]]) -> _SequenceFindings:
    compared = _SequenceFindings()
    for (kind, _, bucket), items in buckets:
        if kind == _BATCHES:
            _duplicates(group, offsets_of(bucket), items, compared)
        else:
            _find_overtaken(items, compared)
    return compared


def _find_overtaken(keys: list[_SentKey], compared: _SequenceFindings) -> None:
    highest: _ByKey = {}
    for sent in sorted(keys):
        if (overtaker := _record_number(highest, sent.key, sent.first)) is not None:
            compared.overtaken.setdefault(sent.interval, {})[sent.key] = overtaker
        _record_number(highest, sent.key, sent.highest)


def _duplicates(group: int, sequences: range, batches: list[_SentBatch], compared: _SequenceFindings) -> None:
    """Report the batches that begin within another. Only the bucket in which one begins reports it."""
    furthest: dict[tuple[PartitionProducer, int], _SentBatch] = {}
    for sent in sorted(batches):
        producer = sent.producer
        other = furthest.get((producer, sent.epoch))
        begins_here = sent.start_sequence in sequences
        if other is not None and begins_here and sent.start_sequence < other.stop_sequence:
            detail = (
                f"sequence {sent.start_sequence} of producer {producer.id}, epoch {sent.epoch}, "
                f"is also in the batch at offset {other.offset}"
            )
            compared.tally.add(violation("duplicates", group, producer.queue, producer.partition, sent.offset, detail))
            compared.with_duplicates.add(max(sent.interval, other.interval))
        if other is None or sent.stop_sequence >= other.stop_sequence:
            furthest[producer, sent.epoch] = sent


def _check_order(group: int, suspects: _Suspects, read: Reader, highest: _ByKey) -> FindingTally:
    """Report each overtaken message of an interval. `highest` has the numbers from earlier intervals."""
    tally = FindingTally()
    for producer, header, decoded in _suspect_batches(group, suspects, read):
        messages = _messages(header, decoded, suspects[producer])
        for offset, (key_hash, number) in enumerate(messages, decoded.stamp.base_offset):
            overtaker = _record_number(highest, (producer, key_hash), number)
            if overtaker is None:
                continue
            detail = (
                f"sequence {number.sequence} of producer {producer.id}, epoch {number.epoch}, is "
                f"stored after {overtaker.sequence}, epoch {overtaker.epoch}, of the same key"
            )
            tally.add(violation("order", group, producer.queue, producer.partition, offset, detail))
    return tally
