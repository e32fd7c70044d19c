"""Takes one consistent cut: all groups hold, then all capture, then all release."""

import asyncio
from dataclasses import dataclass, field

from raftq.backup.cluster import Cluster, together
from raftq.errors import SessionExpired
from raftq.ids import GroupId
from raftq.wire import operations as ops

Key = tuple[int, int]
"""A queue's id and a partition's number."""

_END_SECONDS = 1.0


@dataclass
class CutPartition:
    """One partition at the cut. It has the offsets in [released, end)."""

    group: GroupId
    term: int
    log_time: int
    released: int
    end: int
    arrived: list[str] = field(default_factory=list)


def partitions_by_group(catalog: ops.Catalog) -> dict[GroupId, list[Key]]:
    found: dict[GroupId, list[Key]] = {}
    for queue in catalog["queues"]:
        for number, group in enumerate(queue["groups"]):
            found.setdefault(group, []).append((queue["id"], number))
    return found


class Cut:
    """`take` and `renew` raise SessionExpired or QueueNotFound if another cut is needed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._shipments: dict[Key, list[ops.ShipmentRow]] = {}
        """By the partition that they were sent to."""
        self._arrived: list[tuple[Key, str]] = []
        self.numbers: dict[GroupId, int] = {}
        self.partitions: dict[Key, CutPartition] = {}
        self.is_taken = False

    async def take(self, groups: list[GroupId], hold_micros: int) -> tuple[ops.Catalog, int]:
        """Returns the catalog at the cut, and its time."""
        await together(self._hold(group, hold_micros) for group in groups)
        # Only now: a queue that is created later has nothing that the cut's acks depend on.
        catalog, time = await self._cluster.catalog()
        wanted = partitions_by_group(catalog)
        if catalog["obstacle"] or not wanted.keys() <= self.numbers.keys():
            raise SessionExpired(catalog["obstacle"] or "a queue was created in another group")
        await together(self._capture(*each) for each in wanted.items())
        await self.renew()
        for key, subscription in self._arrived:
            if key in self.partitions:
                self.partitions[key].arrived.append(subscription)
        self.is_taken = True
        return catalog, time

    async def _hold(self, group: GroupId, micros: int) -> None:
        reply = await self._cluster.call(ops.BACKUP_HOLD(group=group, hold_us=micros))
        self.numbers[group] = reply["cut"]
        for row in reply["shipments"]:
            self._shipments.setdefault((row[3], row[4]), []).append(row)

    async def _capture(self, group: GroupId, keys: list[Key]) -> None:
        for first in range(0, len(keys), ops.BACKUP_CAPTURES_MAX):
            some = keys[first : first + ops.BACKUP_CAPTURES_MAX]
            sent = [
                (at, row) for at, key in enumerate(some) for row in self._shipments.get(key, ())
            ]
            request = ops.BACKUP_CAPTURE(
                group=group,
                cut=self.numbers[group],
                partitions=[list(key) for key in some],
                producers=[[at, row[5]] for at, row in sent],
            )
            reply = await self._cluster.call(request)
            for key, bounds in zip(some, reply["bounds"], strict=True):
                self.partitions[key] = CutPartition(
                    group, reply["term"], reply["log_time"], *bounds
                )
            for (_, row), following in zip(sent, reply["sequences"], strict=True):
                queue, partition, subscription, *_, sequence = row
                if sequence < following:
                    self._arrived.append(((queue, partition), subscription))

    async def renew(self) -> None:
        """End the holds, and keep what the groups have captured for another lease."""
        await together(
            self._cluster.call(ops.BACKUP_RELEASE(group=group, cut=number))
            for group, number in self.numbers.items()
        )

    async def end(self) -> None:
        """A group that cannot be reached ends its part by itself."""
        self.is_taken = False
        ends = [ops.BACKUP_END(group=group, cut=number) for group, number in self.numbers.items()]
        calls = [self._cluster.call(each, _END_SECONDS) for each in ends]
        await asyncio.gather(*calls, return_exceptions=True)
