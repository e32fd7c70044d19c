"""Joins single offsets into ranges, so that adjacent messages share their work."""

from collections.abc import Iterable


def ranges_of_offsets(offsets: Iterable[int]) -> list[tuple[int, int]]:
    """Return the fewest (start, stop) pairs that cover exactly these offsets, ascending. Offsets may repeat."""
    members = set(offsets)
    starts = sorted(offset for offset in members if offset - 1 not in members)
    stops = sorted(offset + 1 for offset in members if offset + 1 not in members)
    return list(zip(starts, stops, strict=True))
