"""Checks that a producer's messages with the same key are stored in the order in which it sent them.

Within a batch they are, because offsets and sequence numbers rise together. So the batch headers are
checked first: a batch stored after one with a higher sequence number makes its producer a suspect. Only
the suspects' messages are read. It is a violation if both batches have a message with the same key, where
all messages without a key count as one key. Compacted batches cannot be checked; the figure
`without_body` counts their messages.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import repeat
from struct import iter_unpack
from typing import Final

from raftq import batch
from raftq.spark.audits.integrity import Reader, decode
from raftq.spark.audits.tally import Tally
from raftq.spark.report import Finding
from raftq.spark.tables import signed

NAME: Final = "order"

_EPOCHS: Final = 1 << 32
_STALE_EPOCHS: Final = 1 << 24
"""Epochs wrap. One that is at most this far behind the previous one is older; any other is newer."""

Producer = tuple[int, int, int, int]
"""A queue, a partition, its arrival, and a producer."""
Numbers = tuple[int, int, int, int, bool]
"""The epoch and sequence number of a first and a last batch, and whether any was out of order."""


def _step(before: int, epoch: int) -> int:
    return (epoch - before + _STALE_EPOCHS) % _EPOCHS - _STALE_EPOCHS


def extend(known: dict[Producer, Numbers], producer: Producer, later: Numbers) -> None:
    """Append a batch, or the numbers of a later interval."""
    if before := known.get(producer):
        goes_back = (_step(before[2], later[0]), later[1]) < (0, before[3])
        later = before[0], before[1], later[2], later[3], before[4] or later[4] or goes_back
    known[producer] = later


def check_messages(group: int, readers: Iterable[Reader], suspects: Collection[Producer]) -> Tally:
    """Check each message of the suspects. `readers` give the intervals that have any, in log order."""
    tally = Tally()
    epochs: dict[Producer, int] = {}
    latest: dict[tuple[Producer, int], tuple[int, int]] = {}
    batches = (each for read in readers for row in read() for each in decode(group, row, Tally()))
    for stamp, data, header, _, is_valid in batches:
        if header is None or not is_valid:
            continue
        producer = stamp.queue, stamp.partition, stamp.arrival, signed(header.producer)
        if producer not in suspects:
            continue
        before = epochs.get(producer, 0)
        unwrapped = epochs[producer] = before + _step(before, header.epoch)
        for position, key in enumerate(_keys(data, header)):
            number = unwrapped, header.sequence + position
            highest = latest[producer, key] = max(number, latest.get((producer, key), number))
            if number < highest:
                detail = (
                    f"sequence {number[1]} of producer {producer[3]}, epoch {header.epoch}, is "
                    f"stored after {highest[1]}, epoch {highest[0] % _EPOCHS}, of the same key"
                )
                offset = stamp.base_offset + position
                tally.add(Finding(NAME, False, None, group, *producer[:2], offset, detail))
    return tally


def _keys(data: memoryview, header: batch.Header) -> Iterator[int]:
    hashes = batch.column(data, header, "key_hash")
    lengths = batch.column(data, header, "key_length")
    if hashes is None or lengths is None:
        return repeat(0, header.count)
    pairs = zip(iter_unpack("<Q", hashes), iter_unpack("<I", lengths), strict=True)
    return (key if length else 0 for (key,), (length,) in pairs)
