"""Decodes many ranges of one delivery by column. Mixed priorities make about one range per message."""

from array import array
from collections.abc import Iterator
from itertools import repeat
from operator import lt
from typing import Final

from raftq.queue.commands.core import DeliveryKey, Item
from raftq.queue.commands.layout import ITEM_STRUCT
from raftq.queue.commands.packing import OFFSET_MAX
from raftq.queue.structures.lazy_tuple import LazyTuple

ITEMS_MIN: Final = 32

# An item in 32-bit words: five name the delivery, and each offset takes two.
_WORDS: Final = ITEM_STRUCT.size // 4
_START_WORD: Final = 5
_STOP_WORD: Final = 7


class ItemColumns(LazyTuple[Item]):
    """Items of one delivery."""

    __slots__ = ("delivery", "starts", "stops")

    def __init__(self, delivery: DeliveryKey, starts: list[int], stops: list[int]) -> None:
        super().__init__()
        self.delivery = delivery
        self.starts = starts
        self.stops = stops

    def __len__(self) -> int:
        return len(self.starts)

    def _create(self) -> Iterator[Item]:
        queue, partition, name, number = self.delivery
        same = repeat(queue), repeat(partition), repeat(name), repeat(number)
        return map(tuple.__new__, repeat(Item), zip(*same, self.starts, self.stops, strict=False))


def read_columns(encoded: bytes, names: list[str]) -> ItemColumns | None:
    """None unless the items are all valid and of one delivery."""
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
    halves = array("I", bytes(8 * count))
    halves[::2], halves[1::2] = words[at::_WORDS], words[at + 1 :: _WORDS]
    return array("Q", halves.tobytes()).tolist()
