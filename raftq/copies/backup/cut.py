"""Takes a consistent cut of a running cluster: a state of each of its partitions. Backups and standby mirrors
use it.

1. All Raft groups freeze (`backup_hold`): for a limited time, they defer acks and most other commands.
2. Each captures the state of its partitions.
3. All resume, but keep the captured states and their messages for the caller to read.

No group resumes before all have captured, so the cut never has an ack without what it depends on in another
group. A backup defers sends too, which makes its cut one point in time. A standby's mirror takes cuts all the time,
so it lets sends pass, and its cut may have one without an earlier one to another partition.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import FEATURE_LEVEL, SECOND
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.errors import QueueNotFound, SessionExpired

Key = tuple[int, int]
"""A queue's id and a partition's number."""

_HOLD_US: Final = SECOND  # The least time for which a cut may freeze the groups.
_HOLD_US_PER_PARTITION: Final = 1_000
_HOLD_GROWTH: Final = 3
_CAPTURES_AT_ONCE: Final = 8
"""Requests to one group. They share a commit, which matters on slow disks."""


class Leadership(NamedTuple):
    """One term of one process as a group's leader. The log cannot go back during it."""

    group: GroupId
    term: int
    run: int
    """The process's random id, because a cold restore reuses terms."""


def leadership_of(group: GroupId, reply: ops.BackedUpBatches | ops.CapturedPartitions) -> Leadership:
    return Leadership(group, reply["term"], reply["run"])


@dataclass
class CutPartition:
    """One partition at the cut. It has the offsets in [released, end)."""

    leadership: Leadership
    log_time: int
    released: int
    """Its truncation point: the log no longer has the offsets below it."""
    end: int
    revision: int = 0
    arrived: list[str] = field(default_factory=list)

    @property
    def group(self) -> GroupId:
        return self.leadership.group


async def read_batches(
    cluster: ClusterRequests, key: Key, offsets: range, *, group: GroupId, cut: int
) -> ops.BackedUpBatches:
    """The first batches in `offsets`, up to the cut; with a `cut` of 0, up to the present end."""
    request = ops.BACKUP_BATCHES(
        group=group,
        cut=cut,
        queue=QueueId(key[0]),
        partition=key[1],
        start=offsets.start,
        stop=offsets.stop,
        level=FEATURE_LEVEL,
    )
    return await cluster.call(request)


async def read_state(cluster: ClusterRequests, key: Key, *, group: GroupId, cut: int) -> AsyncGenerator[bytes]:
    """The state that the cut has captured of a partition, one response at a time."""
    size, is_done = 0, False
    while not is_done:
        request = ops.BACKUP_STATE(group=group, cut=cut, queue=QueueId(key[0]), partition=key[1], position=size)
        reply = await cluster.call(request)
        size, is_done = size + len(reply["data"]), reply["done"]
        if reply["data"]:
            yield reply["data"]


def partitions_by_group(catalog: ops.Catalog) -> dict[GroupId, list[Key]]:
    found: dict[GroupId, list[Key]] = {}
    for queue in catalog["queues"]:
        for number, group in enumerate(queue["groups"]):
            found.setdefault(group, []).append((queue["id"], number))
    return found


@dataclass
class FreezeTimeout:
    """How long a cut may freeze the groups. If the command dies, acks wait that long, so it starts short."""

    needed_us: int = 0
    """The time that earlier cuts have shown to be needed."""

    def micros(self, partitions: int) -> int:
        usual = _HOLD_US + partitions * _HOLD_US_PER_PARTITION
        return min(max(usual, self.needed_us), ops.BACKUP_HOLD_US_MAX)


class ConsistentCut:
    """One attempt at a consistent cut. `take` and `renew` raise SessionExpired if another attempt is needed."""

    def __init__(
        self,
        cluster: ClusterRequests,
        known: Mapping[Key, int] | None = None,
        *,
        level: int = FEATURE_LEVEL,
        defers_sends: bool = False,
    ) -> None:
        """Partitions that still have their `known` revision are not captured.

        `level` is the feature level of what will load the states.
        """
        self._cluster = cluster
        self._level = level
        self._defers_sends = defers_sends
        self._known = None if known is None else dict(known)
        self._shipments: dict[Key, list[ops.ShipmentRow]] = {}
        """The batches in flight to a dead-letter queue, by their target partition."""
        self._arrived: list[tuple[Key, str]] = []
        self._creating: set[int] = set()
        self._hold_us = _HOLD_US
        self.numbers: dict[GroupId, int] = {}
        self.partitions: dict[Key, CutPartition] = {}
        self.missing: list[ops.CatalogQueue] = []
        """The queues with a partition that was not in service, as during a move. The cut lacks them."""
        self.is_taken = False

    async def take(
        self,
        before: ops.Catalog,
        hold: FreezeTimeout,
        narrow: Callable[[ops.Catalog], ops.Catalog] = lambda whole: whole,
    ) -> tuple[ops.Catalog, int]:
        """Take the cut of the queues that `narrow` leaves in the catalog.

        Returns the catalog at the cut, with only the queues that were captured in full, and the cut's time.
        """
        now, wanted = self._cluster.outside.clock.monotonic, partitions_by_group(narrow(before))
        self._hold_us, began = hold.micros(sum(map(len, wanted.values()))), now()
        try:
            catalog, time = await self._hold_all(list(wanted), narrow)
            self._creating = set(catalog["creating"])
            await together(self._capture(*each) for each in partitions_by_group(catalog).items())
            await self._resume_groups()
        except SessionExpired:
            if now() - began >= self._hold_us:
                longer = _HOLD_GROWTH * self._hold_us
                hold.needed_us = min(longer, ops.BACKUP_HOLD_US_MAX)
            raise
        hold.needed_us = 2 * (now() - began)
        for key, subscription in self._arrived:
            if key in self.partitions:
                self.partitions[key].arrived.append(subscription)
        self.is_taken = True
        return catalog | {"queues": self._whole(catalog["queues"])}, time

    async def _hold_all(
        self, groups: list[GroupId], narrow: Callable[[ops.Catalog], ops.Catalog]
    ) -> tuple[ops.Catalog, int]:
        """Freeze the groups, and return a catalog that was read while all of its groups were frozen.

        A queue that is created later has nothing that the cut's acks depend on.
        """
        while True:
            await together(self._hold(group, self._hold_us) for group in groups)
            whole, time = await self._cluster.catalog()
            catalog = narrow(whole)
            groups = [each for each in partitions_by_group(catalog) if each not in self.numbers]
            if not groups:
                return catalog, time

    def _whole(self, queues: list[ops.CatalogQueue]) -> list[ops.CatalogQueue]:
        """Return the queues whose partitions were all captured, and add the others to `missing`.

        A queue that is being created and is empty does not count as missing.
        """
        whole = []
        for queue in queues:
            found = [self.partitions.get((queue["id"], at)) for at in range(len(queue["groups"]))]
            if all(found):
                whole.append(queue)
            elif queue["id"] not in self._creating or any(each and each.end for each in found):
                self.missing.append(queue)
        return whole

    async def _hold(self, group: GroupId, micros: int) -> None:
        request = ops.BACKUP_HOLD(group=group, hold_us=micros)
        if self._defers_sends:
            request["defers_sends"] = True
        reply = await self._cluster.call(request)
        self.numbers[group] = reply["cut"]
        for row in reply["shipments"]:
            self._shipments.setdefault((row[3], row[4]), []).append(row)
            # Whether the shipment has arrived can change while its source does not.
            if self._known:
                self._known.pop((row[0], row[1]), None)

    async def _capture(self, group: GroupId, keys: list[Key]) -> None:
        most = ops.BACKUP_CAPTURES_MAX
        usual = [key for key in keys if key[0] not in self._creating]
        requests = [usual[first : first + most] for first in range(0, len(usual), most)]
        requests += [[key] for key in keys if key[0] in self._creating]
        for first in range(0, len(requests), _CAPTURES_AT_ONCE):
            some = requests[first : first + _CAPTURES_AT_ONCE]
            await together(self._capture_some(group, each) for each in some)

    async def _capture_some(self, group: GroupId, keys: list[Key]) -> None:
        """Capture these partitions, leaving out those that the group does not serve."""
        sent = [(at, row) for at, key in enumerate(keys) for row in self._shipments.get(key, ())]
        request = ops.BACKUP_CAPTURE(
            group=group,
            cut=self.numbers[group],
            partitions=[list(key) for key in keys],
            producers=[[at, row[5]] for at, row in sent],
            level=self._level,
        )
        if (known := self._known) is not None:
            request["known"] = [[at, known[key]] for at, key in enumerate(keys) if key in known]
        try:
            reply = await self._cluster.call(request)
        except QueueNotFound:
            if len(keys) > 1:
                await together(self._capture_some(group, [key]) for key in keys)
            return
        for key, bounds, revision in zip(keys, reply["bounds"], reply["revisions"], strict=True):
            self.partitions[key] = CutPartition(leadership_of(group, reply), reply["log_time"], *bounds, revision)
        for (_, row), following in zip(sent, reply["sequences"], strict=True):
            queue, partition, subscription, *_, sequence = row
            if sequence < following:
                self._arrived.append(((queue, partition), subscription))

    def is_captured(self, key: Key) -> bool:
        return self.partitions[key].revision != (self._known or {}).get(key)

    async def renew(self) -> None:
        """Keep what the groups have captured for another `BACKUP_LEASE_US`."""
        if self.is_taken:
            await self._resume_groups()

    async def _resume_groups(self) -> None:
        await together(
            self._cluster.call(ops.BACKUP_RELEASE(group=group, cut=number)) for group, number in self.numbers.items()
        )

    async def end(self) -> None:
        """Let the groups free what they have captured. A group that cannot be reached times out by itself."""
        self.is_taken = False
        ends = [ops.BACKUP_END(group=group, cut=number) for group, number in self.numbers.items()]
        loop = asyncio.get_running_loop()  # Raises if the caller is being closed after its loop.
        seconds = self._hold_us / SECOND
        calls = [loop.create_task(self._cluster.call(each, seconds)) for each in ends]
        await asyncio.gather(*calls, return_exceptions=True)
