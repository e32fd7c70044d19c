"""A consistent-hash ring of groups: proposes a group for each partition, with bounded load.

Each group has `virtual_nodes` points on a ring of size 2**64. A partition has one point, and belongs
to the first group clockwise from it. A new group takes equal arcs from the existing ones, and nothing
else changes. With 128 points per group, shares differ by about a tenth (one over the square root).
A load bound removes the remaining imbalance: a group is skipped if it would exceed 5/4 of the average
load, rounded down, unless no group has less.

    a group's points:     xxh3_64("group" || u32 group || u32 number), number from 0
    a partition's point:  xxh3_64("place" || u32 queue || u32 partition)

Integers are little-endian, and equal points are ordered by group. A ring is immutable, and the same
groups and loads always give the same proposal.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from struct import Struct
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base.ids import GroupId, PartitionNumber, QueueId

VIRTUAL_NODES: Final = 128
LOAD_NUMERATOR: Final = 5
LOAD_DENOMINATOR: Final = 4
"""A group takes at most 5/4 of the average load. Nearer to 1 balances better but moves more."""

_PAIR: Final = Struct("<5sII")


def _point(kind: bytes, first: int, second: int) -> int:
    return xxh3_64_intdigest(_PAIR.pack(kind, first, second))


class Ring:
    """An immutable consistent-hash ring of groups."""

    __slots__ = ("_owners", "_points", "groups")

    def __init__(self, groups: Sequence[GroupId], virtual_nodes: int = VIRTUAL_NODES) -> None:
        assert groups, "a ring needs a group"
        assert len(dict.fromkeys(groups)) == len(groups), "duplicate group"
        assert virtual_nodes >= 1
        self.groups = tuple(sorted(groups))
        placed = sorted(
            (_point(b"group", group, number), group) for group in self.groups for number in range(virtual_nodes)
        )
        self._points = [point for point, _ in placed]
        self._owners = [group for _, group in placed]

    def preferences(self, queue: QueueId, partition: PartitionNumber) -> Iterator[GroupId]:
        """Every group once, in the order in which the partition meets them clockwise."""
        owners = self._owners
        start = bisect_left(self._points, _point(b"place", queue, partition))
        met: dict[GroupId, None] = {}
        for step in range(len(owners)):
            group = owners[(start + step) % len(owners)]
            if group not in met:
                met[group] = None
                yield group
                if len(met) == len(self.groups):
                    return

    def place(
        self, queue: QueueId, partition: PartitionNumber, load: Mapping[GroupId, int], *, even: bool = True
    ) -> GroupId:
        """The proposed group for a new partition.

        `load` is each group's number of partitions. Missing groups count as 0, and groups outside
        the ring are ignored. `even=False` rounds the bound up, as old log entries require: with few
        partitions that allows twice the average, so one group could stay empty while others had
        two.
        """
        loads = [load.get(group, 0) for group in self.groups]
        share, count = (1 + sum(loads)) * LOAD_NUMERATOR, len(self.groups) * LOAD_DENOMINATOR
        bound = max(share // count, 1 + min(loads)) if even else -(-share // count)
        for group in self.preferences(queue, partition):
            if load.get(group, 0) < bound:
                return group
        raise AssertionError("all groups above 5/4 of their own average")
