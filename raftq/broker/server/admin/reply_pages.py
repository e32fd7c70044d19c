"""Cuts lists into pages that fit a frame and the decoder's limit on items."""

from collections.abc import Callable, Iterable
from typing import Final, TypeVar

Item = TypeVar("Item")

PAGE_BYTES: Final = 256 * 1024
"""The encoded size of one page of queue definitions."""

PAGE_SUBSCRIPTIONS: Final = 4_000
"""Rows of counts, which have up to 22 CBOR items each."""

PAGE_CURSOR_PARTITIONS: Final = 128
PAGE_GROUPS: Final = 500
DEAD_GROUP_QUEUES: Final = 10_000
"""The most queues that the status names for one dead group."""

SLICE_QUEUES: Final = 500
"""Work that visits all queues lets other work run after this many."""


def take_page(items: Iterable[Item], cost: Callable[[Item], int], budget: int) -> list[Item]:
    """The first items, up to and including the one that uses up the budget."""
    page = []
    for item in items:
        page.append(item)
        budget -= cost(item)
        if budget <= 0:
            break
    return page
