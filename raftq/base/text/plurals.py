"""Counts and lists, for texts that people read."""

from collections.abc import Sequence


def counted(count: int, one: str, many: str = "", *, grouped: bool = False) -> str:
    """Such as "1 queue" or "2 queues". `many` is for other plurals, and `grouped` separates thousands."""
    number = f"{count:,}" if grouped else str(count)
    words = one if count == 1 else many or f"{one}s"
    return f"{number} {words}"


def abridged(items: Sequence[object], most: int, *, grouped: bool = False) -> str:
    """Such as "a, b and 3 more", if `most` is 2. `grouped` separates thousands."""
    shown = ", ".join(map(str, items[:most]))
    rest = len(items) - most
    return f"{shown} and {counted(rest, 'more', 'more', grouped=grouped)}" if rest > 0 else shown
