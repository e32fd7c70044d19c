"""Splits a range of messages into runs of one key, for the scans of a queue that is ordered by key.

It works on whole lists, because a Python call for each message would dominate a scan.
"""

from itertools import chain, compress, starmap
from operator import ne
from typing import NamedTuple

from raftq.broker.queue.ordering.traits import MessageColumn


class KeyRuns(NamedTuple):
    """Ascending runs of adjacent messages with one key, as three columns."""

    keys: list[int]
    starts: list[int]
    stops: list[int]


def key_runs(key_of: MessageColumn, ranges: list[tuple[int, int]]) -> KeyRuns:
    """Split ascending ranges into runs. The ranges must be near each other, since the keys between are read too."""
    if not ranges:
        return KeyRuns([], [], [])
    first, _ = ranges[0]
    _, end = ranges[-1]
    keys = key_of.values(first, end)
    if len(ranges) == 1:
        begins_run = [True, *map(ne, keys, keys[1:])]
        starts = list(compress(range(first, end), begins_run))
        return KeyRuns(list(compress(keys, begins_run)), starts, [*starts[1:], end])
    runs = KeyRuns([], [], [])
    for offset in chain.from_iterable(starmap(range, ranges)):
        key = keys[offset - first]
        if runs.keys and runs.keys[-1] == key and runs.stops[-1] == offset:
            runs.stops[-1] = offset + 1
        else:
            runs.keys.append(key)
            runs.starts.append(offset)
            runs.stops.append(offset + 1)
    return runs


def count_runs(key_of: MessageColumn, start: int, stop: int) -> int:
    """The number of runs in a range that is not empty."""
    keys = key_of.values(start, stop)
    return 1 + sum(map(ne, keys, keys[1:]))


def joined_ranges(starts: list[int], stops: list[int]) -> list[tuple[int, int]]:
    """Join each range with the next, if that begins where it ends."""
    has_gap_after = list(map(ne, stops, starts[1:]))
    lows = compress(starts, [True, *has_gap_after])
    highs = compress(stops, [*has_gap_after, True])
    return list(zip(lows, highs, strict=True))
