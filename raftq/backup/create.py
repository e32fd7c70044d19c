"""Makes a backup of a running cluster."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.backup.cluster import Cluster, Progress, no_progress, together
from raftq.backup.cut import Cut, Key, partitions_by_group
from raftq.backup.manifest import Manifest, Piece, SavedPartition, SavedQueue
from raftq.backup.repository import Repository
from raftq.backup.saving import PartitionSaver
from raftq.client.client import AsyncClient
from raftq.errors import (
    Busy,
    ClusterMismatch,
    Corrupted,
    QueueNotFound,
    RaftqError,
    SessionExpired,
)
from raftq.ids import GroupId
from raftq.limits import SECOND
from raftq.wire import operations as ops

_RENEW_SECONDS: Final = ops.BACKUP_LEASE_MICROS / SECOND / 6
_ATTEMPTS: Final = 10
_PAUSE_SECONDS: Final = 0.25
_HOLD_MICROS: Final = SECOND
_HOLD_MICROS_PER_PARTITION: Final = 1_000
_PARTITIONS_AT_ONCE: Final = 4


async def create(
    client: AsyncClient,
    repository: Repository,
    *,
    is_full: bool = False,
    progress: Progress = no_progress,
) -> Manifest:
    """Back up the client's cluster. With `is_full`, nothing of an earlier backup is reused.

    Raises: RaftqError, OSError.
    """
    cluster = Cluster(client)
    catalog, _ = await cluster.catalog()
    outside = cluster.outside
    with repository.locked("create", outside.clock.wall, outside.entropy.bits(64)) as renew_lock:
        earlier = _earlier_pieces(repository, catalog["cluster"])
        run = _Run(cluster, repository, {} if is_full else earlier, progress)
        return await run.leased(renew_lock)


def _earlier_pieces(repository: Repository, cluster: str) -> dict[Key, list[Piece]]:
    """Those of the newest readable backup, as far as they are present. Raises: ClusterMismatch."""
    for name in reversed(repository.backups()):
        try:
            manifest = repository.manifest(name)
        except Corrupted:
            continue
        if manifest.cluster != cluster:
            raise ClusterMismatch(
                f"{repository.store} has the backups of another cluster; give each cluster its own"
            )
        present = repository.objects()
        return {
            (queue.id, number): partition.pieces
            for queue in manifest.queues
            for number, partition in enumerate(queue.partitions)
            if all(piece.digest in present for piece in partition.pieces)
        }
    return {}


class _Run:
    def __init__(
        self,
        cluster: Cluster,
        repository: Repository,
        earlier: dict[Key, list[Piece]],
        progress: Progress,
    ) -> None:
        self._cluster = cluster
        self._repository = repository
        self._earlier = earlier
        self._progress = progress
        self._number = cluster.outside.entropy.bits(62)
        self._savers: dict[Key, PartitionSaver] = {}
        self._cut = Cut(cluster)
        self._step = ("", 0, 0)

    def _lease(self, *, is_running: bool, cut_at: int = 0) -> ops.Call[ops.Empty]:
        return ops.BACKUP_LEASE(run=self._number, is_running=is_running, cut_at=cut_at)

    async def leased(self, renew_lock: Callable[[], None]) -> Manifest:
        # Long enough for the lease of a command that was killed to expire.
        patience = self._cluster.client.timeout + ops.BACKUP_LEASE_MICROS / SECOND
        await self._cluster.call(self._lease(is_running=True), patience)
        renewing, cut_at = asyncio.ensure_future(self._keep_renewing(renew_lock)), 0
        try:
            manifest = await self._save()
            renew_lock()
            self._repository.commit(manifest)
            cut_at = manifest.cut_at
            return manifest
        finally:
            renewing.cancel()
            with suppress(RaftqError):  # The lease expires.
                ended = self._lease(is_running=False, cut_at=cut_at)
                await self._cluster.call(ended, None if cut_at else _RENEW_SECONDS)

    async def _keep_renewing(self, renew_lock: Callable[[], None]) -> None:
        """A failure here is noticed by whatever needed the lock or the cut."""
        while True:
            await asyncio.sleep(_RENEW_SECONDS)
            with suppress(RaftqError, OSError):
                renew_lock()
            with suppress(RaftqError):
                await self._cluster.call(self._lease(is_running=True), _RENEW_SECONDS)
            with suppress(RaftqError):
                if self._cut.is_taken:
                    await self._cut.renew()

    async def _save(self) -> Manifest:
        for attempt in range(1, _ATTEMPTS + 1):
            groups = partitions_by_group(await self._settled_catalog())
            copies = [partial(self._copy, key, group) for group in groups for key in groups[group]]
            await self._each("copying messages", copies)
            cut = self._cut = Cut(self._cluster)
            hold = attempt * (_HOLD_MICROS + len(copies) * _HOLD_MICROS_PER_PARTITION)
            try:
                taken = await cut.take(list(groups), min(hold, ops.BACKUP_HOLD_MICROS_MAX))
                return await self._finish(cut, *taken)
            except (SessionExpired, QueueNotFound) as error:
                problem = str(error)
            finally:
                await cut.end()
            await asyncio.sleep(attempt * _PAUSE_SECONDS)
        raise Busy(f"no consistent cut in {_ATTEMPTS} attempts; the last ended with: {problem}")

    async def _settled_catalog(self) -> ops.Catalog:
        """Waits for the moves that began before the lease. Raises: Busy."""
        waited = 0.0
        while (catalog := (await self._cluster.catalog())[0])["obstacle"]:
            if waited >= self._cluster.client.timeout:
                raise Busy(f"cannot back up now: {catalog['obstacle']}")
            await asyncio.sleep(_PAUSE_SECONDS)
            waited += _PAUSE_SECONDS
        return catalog

    def _saver(self, key: Key) -> PartitionSaver:
        if key not in self._savers:
            earlier = self._earlier.pop(key, [])
            self._savers[key] = PartitionSaver(self._cluster, self._repository, key, earlier)
        return self._savers[key]

    async def _copy(self, key: Key, group: GroupId) -> None:
        with suppress(QueueNotFound):  # The cut decides which queues exist.
            await self._saver(key).copy(group, 0, lambda: self._progress(*self._step))

    async def _finish(self, cut: Cut, catalog: ops.Catalog, time: int) -> Manifest:
        saved: dict[Key, SavedPartition] = {}

        async def finish(key: Key) -> None:
            at = cut.partitions[key]
            saved[key] = await self._saver(key).finish(at, cut.numbers[at.group])

        await self._each("saving the cut", [partial(finish, key) for key in cut.partitions])
        queues = [
            SavedQueue(
                each["id"],
                each["name"],
                each["config"],
                [saved[each["id"], number] for number in range(len(each["groups"]))],
                list(each["groups"]),
                each["family"],
                each["reach"],
            )
            for each in catalog["queues"]
        ]
        users = self._repository.put(await self._cluster.users())
        cluster, is_secured = catalog["cluster"], catalog["is_secured"]
        return Manifest(
            cluster, time, is_secured, catalog["settings"], users, queues, catalog["incomplete"]
        )

    async def _each(self, phase: str, steps: Sequence[Callable[[], Awaitable[None]]]) -> None:
        async def work(remaining: Iterable[Callable[[], Awaitable[None]]]) -> None:
            for step in remaining:
                await step()
                self._step = (phase, self._step[1] + 1, len(steps))
                self._progress(*self._step)

        self._step, shared = (phase, 0, len(steps)), iter(steps)
        self._progress(*self._step)
        await together(work(shared) for _ in range(_PARTITIONS_AT_ONCE))
