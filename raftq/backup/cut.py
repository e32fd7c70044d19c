"""Takes one consistent cut: all groups hold, then all capture, then all release."""

import asyncio
from collections.abc import Callable, Mapping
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
    revision: int = 0
    arrived: list[str] = field(default_factory=list)


def partitions_by_group(catalog: ops.Catalog) -> dict[GroupId, list[Key]]:
    found: dict[GroupId, list[Key]] = {}
    for queue in catalog["queues"]:
        for number, group in enumerate(queue["groups"]):
            found.setdefault(group, []).append((queue["id"], number))
    return found


class Cut:
    """`take` and `renew` raise SessionExpired or QueueNotFound if another cut is needed."""

    def __init__(self, cluster: Cluster, known: Mapping[Key, int] | None = None) -> None:
        """Partitions that still have their `known` revision are not captured."""
        self._cluster = cluster
        self._known = None if known is None else dict(known)
        self._shipments: dict[Key, list[ops.ShipmentRow]] = {}
        """By the partition that they were sent to."""
        self._arrived: list[tuple[Key, str]] = []
        self.numbers: dict[GroupId, int] = {}
        self.partitions: dict[Key, CutPartition] = {}
        self.is_taken = False

    async def take(
        self,
        groups: list[GroupId],
        hold_micros: int,
        narrow: Callable[[ops.Catalog], ops.Catalog] = lambda whole: whole,
    ) -> tuple[ops.Catalog, int]:
        """Returns the catalog at the cut, as `narrow` has changed it, and its time."""
        await together(self._hold(group, hold_micros) for group in groups)
        # Only now: a queue that is created later has nothing that the cut's acks depend on.
        catalog, time = await self._cluster.catalog()
        catalog = narrow(catalog)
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
            if (
                self._known
            ):  # Whether the shipment has arrived can change while its source does not.
                self._known.pop((row[0], row[1]), None)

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
            if (known := self._known) is not None:
                request["known"] = [[at, known[key]] for at, key in enumerate(some) if key in known]
            reply = await self._cluster.call(request)
            for key, bounds, revision in zip(
                some, reply["bounds"], reply["revisions"], strict=True
            ):
                self.partitions[key] = CutPartition(
                    group, reply["term"], reply["log_time"], *bounds, revision
                )
            for (_, row), following in zip(sent, reply["sequences"], strict=True):
                queue, partition, subscription, *_, sequence = row
                if sequence < following:
                    self._arrived.append(((queue, partition), subscription))

    def is_captured(self, key: Key) -> bool:
        return self.partitions[key].revision != (self._known or {}).get(key)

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
        loop = asyncio.get_running_loop()  # Raises if the caller is being closed after its loop.
        calls = [loop.create_task(self._cluster.call(each, _END_SECONDS)) for each in ends]
        await asyncio.gather(*calls, return_exceptions=True)
