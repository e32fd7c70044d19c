"""Takes a cluster back in time several times, while its programs go on and keep their positions.

The ways back are restored directories, recoveries, backups and promotions. A restored or promoted copy takes the
cluster's place.
"""

import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from raftq.client.client import AsyncClient
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository, Manifest
from raftq.copies.backup.restore import restore
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.sim.backups.copy_sites import MIRROR, MemoryStore, OperatorCommand, during
from raftq.sim.copies.position_programs import (
    LOGS,
    Moment,
    PartitionIndexer,
    PositionPrograms,
    PositionRecord,
    read_from_cursor,
)
from raftq.sim.copies.recorded_clients import Findings, run_command
from raftq.sim.copies.sick_primary import SickPrimary
from raftq.sim.operators.site import SimSite

_HOSTS: Final = ("shop", "backoffice")
_WAYS_PER_EPISODE: Final = 3
_ALL_QUEUES: Final = "*"


class StoredPositions:
    """One episode, with a method for each way back. Every method may raise ViolationError.

    `start_site` starts an empty cluster of three nodes, on the network of the given one if there is one.
    """

    def __init__(
        self, start_site: Callable[[SimSite | None], SimSite], findings: Findings, choose: random.Random
    ) -> None:
        self._start_site = start_site
        self._findings = findings
        self._choose = choose
        self._record = PositionRecord()
        self._programs = PositionPrograms(self._record, findings, choose)
        self._indexers: dict[str, list[PartitionIndexer]] = {}
        self._site = start_site(None)
        self._clients: list[AsyncClient] = []
        self._repository = BackupRepository(MemoryStore())

    @property
    def _primary(self) -> SickPrimary[Moment]:
        return SickPrimary(self._site, self._record, self._findings, self._choose)

    async def play(self, ways: "Sequence[WayBack] | None" = None) -> None:
        """Go back in each of these ways, by default in some that it draws."""
        with during("the use of stored positions"):
            await self._primary.settle()
            self._start_programs()
            await self._programs.create_one(self._clients[0])
            for way in ways or self._choose.choices(WAYS_BACK, k=_WAYS_PER_EPISODE):
                await self._work()
                self._findings.note(f"a way back begins: {way.__name__}")
                await way(self)
                await self._go_on()
            await self._programs.drain(self._clients[0])
            await self._stop_programs()
        self._site.kill(*self._site.nodes)

    def _happens(self, probability: float) -> bool:
        return self._choose.random() < probability

    # --- The programs --------------------------------------------------------------------------

    def _start_programs(self) -> None:
        for host in _HOSTS:
            _, outside = self._site.machine(host).start()
            self._clients.append(AsyncClient(self._site.url, outside=outside))

    async def _stop_programs(self) -> None:
        for indexer in itertools.chain(*self._indexers.values()):
            await indexer.close()
        while self._clients:
            await self._clients.pop().close()
        self._site.kill(*_HOSTS)

    async def _work(self) -> None:
        await self._programs.work(self._clients, self._choose.randint(2, 8))
        await self._read(share=0.5)

    async def _read(self, *, share: float) -> None:
        """Let about this share of the readers catch up."""
        for name in LOGS:
            if name in self._record.present:
                if name not in self._indexers:
                    self._indexers[name] = self._new_indexers(name)
                if self._happens(share):
                    await read_from_cursor(self._clients[0], name, self._record, self._findings)
            for indexer in self._indexers.get(name, ()):
                if self._happens(share):
                    await indexer.catch_up(self._choose.choice(self._clients))

    def _new_indexers(self, name: str) -> list[PartitionIndexer]:
        indexers = []
        for number in range(len(self._record.present[name].partitions)):
            new = partial(PartitionIndexer, name, number, self._record, self._findings)
            indexers.append(new(keeps_reader=False, follows=False))
            indexers.append(new(keeps_reader=True, follows=self._happens(0.5)))
        return indexers

    async def _spend_lost_time(self) -> None:
        shop = self._clients[0]
        if self._happens(0.7):
            await self._programs.create_one(shop)
        await self._programs.use_all_names(shop)
        await self._work()
        for indexer in itertools.chain(*self._indexers.values()):
            if self._happens(0.3):
                await indexer.take_one()
        if self._happens(0.3):
            await self._back_up()  # A later one must not share its lost messages.

    async def _go_on(self) -> None:
        """Let one program take what the lost time had, before the other uses what it remembers."""
        shop, backoffice = self._clients
        if self._happens(0.3):
            await self._work()
        if self._happens(0.7):
            await self._programs.create_one(backoffice)
        await self._programs.use_all_names(backoffice)
        await self._programs.use_all_names(shop)
        await self._programs.work(self._clients, self._choose.randint(4, 12))
        await self._programs.audit(shop)
        await self._read(share=0.9)

    # --- Ways back in the same cluster ---------------------------------------------------------

    async def restored_directories(self) -> None:
        """The operator runs `raftq cluster restored`, and may restore the same copy again."""
        copy = await self._primary.copy_directories()
        await self._spend_lost_time()
        await self._primary.restore_directories(copy, is_marked=True)
        if self._happens(0.5):
            await self._go_on()
            self._findings.count("second restores")
            await self._primary.restore_directories(copy, is_marked=True)

    async def forgotten_command(self) -> None:
        """The operator restores the directories, and forgets `raftq cluster restored`."""
        copy = await self._primary.copy_directories()
        await self._spend_lost_time()
        await self._primary.restore_directories(copy, is_marked=False)
        self._programs.forget_lost()
        for indexer in itertools.chain(*self._indexers.values()):
            await indexer.forget_lost()

    async def group_recovery(self) -> None:
        async with self._primary.group_recovery():
            await self._spend_lost_time()
        await self._programs.subscribe_again(self._clients[1])

    # --- Ways back that lead to a cluster with another id --------------------------------------

    async def cluster_recovery(self) -> None:
        async with self._primary.cluster_recovery():
            await self._spend_lost_time()
            await self._stop_programs()
        await self._switch_to(self._site)

    async def restored_backup(self) -> None:
        """A new cluster gets a backup, and perhaps is lost too, so that a third gets the same one."""
        repository = self._repository
        manifest = await self._back_up()
        moment = self._record.present
        await self._spend_lost_time()
        await self._restore(repository, manifest, moment)
        if self._happens(0.5):
            await self._go_on()
            self._findings.count("second restores")
            await self._restore(repository, manifest, moment)

    async def _back_up(self) -> Manifest:
        return await run_command(self._site, "a backup", lambda client: create(client, self._repository))

    async def _restore(self, repository: BackupRepository, manifest: Manifest, moment: Moment) -> None:
        await self._lose_site()
        site = self._start_site(None)
        await site.until("a new cluster", site.is_settled)
        await run_command(site, "a restore", lambda client: restore(client, repository, manifest))
        self._record.go_back(moment)
        await self._switch_to(site)

    async def promotion(self) -> None:
        """A standby gets two checkpoints, perhaps around a jump. It is promoted after the primary has gone on alone."""

        async def copy(primary: AsyncClient, standby: AsyncClient) -> None:
            async with primary, standby:
                await StandbyMirror(primary, standby, _ALL_QUEUES).run(once=True)

        site = self._start_site(self._site)
        await site.until("a new cluster", site.is_settled)
        mirror = OperatorCommand(MIRROR, self._site, site)
        await mirror.run(copy)
        if self._happens(0.4):
            await self.restored_directories()
            await self._go_on()
        await self._work()
        await mirror.run(copy)
        moment = self._record.present
        await self._spend_lost_time()
        await self._lose_site()
        await run_command(site, "a promotion", lambda client: client.cluster.promote(_ALL_QUEUES))
        self._record.go_back(moment)
        await self._switch_to(site)

    async def _lose_site(self) -> None:
        await self._stop_programs()
        self._site.kill(*self._site.nodes)

    async def _switch_to(self, site: SimSite) -> None:
        """Start the programs on a cluster with another id, which needs a new store and has its own placement."""
        self._site = site
        self._repository = BackupRepository(MemoryStore())
        self._start_programs()
        for name, queue in self._record.present.items():
            description = await self._clients[0].describe_queue(name)
            for recorded, placed in zip(queue.partitions, description.partitions, strict=True):
                self._record.update(name, placed.partition, replace(recorded, group=placed.group))


WayBack = Callable[[StoredPositions], Awaitable[None]]

WAYS_BACK: Final[tuple[WayBack, ...]] = (
    StoredPositions.restored_directories,
    StoredPositions.forgotten_command,
    StoredPositions.group_recovery,
    StoredPositions.cluster_recovery,
    StoredPositions.restored_backup,
    StoredPositions.promotion,
)
