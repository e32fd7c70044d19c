"""Compares the copies that moves made of a batch. Their digests meet in a shuffle, by bucket."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from xxhash import xxh3_128_digest

from raftq.errors import RaftqError
from raftq.spark.logs.copies import GroupCopies, Series
from raftq.spark.logs.offset_buckets import buckets_of
from raftq.spark.logs.plan import LogPortion
from raftq.spark.logs.rows import Publish, entry_rows, publishes
from raftq.spark.shuffle import Key, Output, Shuffle


class AlteredCopies(NamedTuple):
    """Batches of one series that differ from earlier copies."""

    offset: int
    """Of the first."""
    original_group: int
    batches: int


_Altered = dict[tuple[int, Series], AlteredCopies]
"""By move and series."""


def send_digests(part: int, group: int, batches: Iterable[Publish], output: Output) -> None:
    """`part` is the position of their log among those that `compare_copies` gets."""
    for stamp, body, is_compacted in batches:
        queue, partition, offset, count = stamp[:4]
        digest = bytes(body) if is_compacted else xxh3_128_digest(body)
        item = (part, *Series.of(group, stamp)), offset, count, digest
        output.add((queue, partition, buckets_of(offset, offset).start), item)


def send_portion(part: int, log: GroupCopies, portion: LogPortion, output: Output) -> None:
    for row in (row for chunk in portion for row in entry_rows(chunk)):
        with suppress(RaftqError):  # `integrity` reports it.
            moved = (each for each in publishes(row) if log.covers(*each[0][:2]))
            send_digests(part, log.group, moved, output)


def compare_copies(shuffle: Shuffle, copies: Sequence[GroupCopies]) -> tuple[_Altered, int]:
    """Compare each batch with the earliest copy at its offset. Also counts the imported ones compared."""
    series = ((part, *item) for part, log in enumerate(copies) for item in log.activated().items())
    ranks = {(part, *key): (own.move, at, key) for at, (part, key, own) in enumerate(series)}
    altered, compared = _Altered(), 0
    for found, count in shuffle.reduce(partial(_compare, ranks)):
        compared += count
        for key, each in found.items():
            _add(altered, key, each)
    return altered, compared


def _compare(
    ranks: Mapping[Any, tuple[int, int, Series]], buckets: Iterable[tuple[Key, list[Any]]]
) -> tuple[_Altered, int]:
    altered, compared = _Altered(), 0
    for _, items in buckets:
        first: dict[int, tuple[int, bytes, int]] = {}
        ranked = sorted((ranks[each[0]], each[1:]) for each in items if each[0] in ranks)
        for (move, _, series), (offset, count, digest) in ranked:
            compared += series.is_imported and offset in first
            known = first.setdefault(offset, (count, digest, series.group))
            if known[:2] != (count, digest):
                _add(altered, (move, series), AlteredCopies(offset, known[2], 1))
    return altered, compared


def _add(altered: _Altered, key: tuple[int, Series], found: AlteredCopies) -> None:
    if known := altered.get(key):
        found = min(found, known)._replace(batches=found.batches + known.batches)
    altered[key] = found
