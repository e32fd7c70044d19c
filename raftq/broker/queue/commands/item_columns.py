"""Decodes the items of a large ack or nack into forms that create a `DeliveryItem` object only on demand.

An item is a range of offsets in one delivery. Mixed priorities make about one item per message, and an ack of
those reads only the offsets.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, repeat
from operator import lt
from typing import Final

from raftq.broker.queue.commands.core import DELIVERY_OF, DeliveryItem, DeliveryKey, ItemFields
from raftq.broker.queue.commands.layout import ITEM_STRUCT
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.structures.lazy_tuple import LazyTuple

BULK_ITEMS: Final = 8
"""From this many items on, a command tries to handle them together."""
ITEMS_MIN: Final = 32
"""From this many on, it tries to decode them by column."""

# An item in 32-bit words: five name the delivery, and each offset takes two.
_WORDS: Final = ITEM_STRUCT.size // 4
_START_WORD: Final = 5
_STOP_WORD: Final = 7


class ItemColumns(LazyTuple[DeliveryItem]):
    """Items of one delivery, as a list of starts and a list of stops."""

    __slots__ = ("delivery", "starts", "stops")

    def __init__(self, delivery: DeliveryKey, starts: list[int], stops: list[int]) -> None:
        super().__init__()
        self.delivery = delivery
        self.starts = starts
        self.stops = stops

    def __len__(self) -> int:
        return len(self.starts)

    def _create(self) -> Iterator[DeliveryItem]:
        queue, partition, name, number = self.delivery
        same = repeat(queue), repeat(partition), repeat(name), repeat(number)
        return _as_items(zip(*same, self.starts, self.stops, strict=False))


class ItemRows(LazyTuple[DeliveryItem]):
    """Items of any deliveries, as plain tuples."""

    __slots__ = ("fields",)

    def __init__(self, fields: list[ItemFields]) -> None:
        super().__init__()
        self.fields = fields

    def __len__(self) -> int:
        return len(self.fields)

    def _create(self) -> Iterator[DeliveryItem]:
        return _as_items(self.fields)


def _as_items(rows: Iterable[ItemFields]) -> Iterator[DeliveryItem]:
    return map(tuple.__new__, repeat(DeliveryItem), rows)


def items_from(rows: list[ItemFields]) -> Sequence[DeliveryItem]:
    return ItemRows(rows) if len(rows) >= BULK_ITEMS else [tuple.__new__(DeliveryItem, row) for row in rows]


def fields_of(items: Sequence[DeliveryItem]) -> Sequence[ItemFields]:
    return items.fields if type(items) is ItemRows else items


def by_delivery(items: Sequence[DeliveryItem]) -> Iterator[Sequence[DeliveryItem]]:
    """The items in order, in parts. A run of `BULK_ITEMS` or more of one delivery is an `ItemColumns`."""
    if type(items) is ItemColumns or len(items) < BULK_ITEMS:
        yield items
        return
    for delivery, group in groupby(fields_of(items), DELIVERY_OF):
        run = list(group)
        if len(run) < BULK_ITEMS:
            yield items_from(run)
        else:
            starts = [start for _, _, _, _, start, _ in run]
            stops = [stop for _, _, _, _, _, stop in run]
            yield ItemColumns(delivery, starts, stops)


def read_columns(encoded: bytes, names: list[str]) -> ItemColumns | None:
    """Decode items column by column; None unless they are all valid and of one delivery."""
    words = array("I", encoded)
    count = len(words) // _WORDS
    for at in range(_START_WORD):
        if words[at::_WORDS].tobytes() != words[at : at + 1].tobytes() * count:
            return None
    queue, partition, name, number, _, _ = ITEM_STRUCT.unpack_from(encoded)
    starts, stops = _offsets(words, _START_WORD, count), _offsets(words, _STOP_WORD, count)
    if name >= len(names) or max(stops) > OFFSET_MAX or not all(map(lt, starts, stops)):
        return None
    return ItemColumns((queue, partition, names[name], number), starts, stops)


def _offsets(words: "array[int]", at: int, count: int) -> list[int]:
    """Extract the 64-bit field that begins at word `at` of each item."""
    halves = array("I", bytes(8 * count))
    halves[::2], halves[1::2] = words[at::_WORDS], words[at + 1 :: _WORDS]
    return array("Q", halves.tobytes()).tolist()
