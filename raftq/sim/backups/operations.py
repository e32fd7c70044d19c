"""What the operator does to get a copy of the primary. Every method may raise ViolationError."""

import asyncio
import random
from collections import Counter
from collections.abc import Collection
from functools import partial
from typing import Final

from raftq.backup.manifest import Manifest
from raftq.client.client import AsyncClient
from raftq.queue.machine import QueueMachine
from raftq.sim.backups.backing_up import Backups
from raftq.sim.backups.judging import DRILL, ROLL_BACK, Copy, Judge
from raftq.sim.backups.sites import MIRROR, OPERATOR, Command, Sites, during, repeated
from raftq.sim.backups.survivors import recover, survivor_of
from raftq.sim.checks.coverage import PROMOTION, RECOVERY, RESTORE
from raftq.sim.checks.twin import Window
from raftq.sim.environment.loop import MICROS
from raftq.sim.operators.site import Site
from raftq.sim.workloads.side_load import watched
from raftq.standby.mirror import StandbyMirror

MORE_BACKUPS: Final = "more backups"
KILL_BACKUP: Final = "kill backup"
KILL_RESTORE: Final = "kill restore"
KILL_MIRROR: Final = "kill mirror"
CRASH_SITE: Final = "crash site"
MISHAPS: Final = {
    MORE_BACKUPS: 0.3,
    KILL_BACKUP: 0.05,
    KILL_RESTORE: 0.3,
    KILL_MIRROR: 0.3,
    CRASH_SITE: 0.3,
    ROLL_BACK: 0.15,
    DRILL: 0.3,
}
"""What may happen beside an action, and its chance. A killed backup delays the next by its lease."""

_POLL_SECONDS: Final = 0.05
_INSTANT_SECONDS: Final = 0.002
"""For waits on a state that lasts about one commit."""
_SURVIVOR_SECONDS: Final = 20
_BEYOND_CUT_SECONDS: Final = 2
_DRIFT_MICROS: Final = 20_000


class BackupOperator:
    """Gets copies, and passes each to the judge."""

    def __init__(self, sites: Sites, judge: Judge, choose: random.Random) -> None:
        self.counters: Counter[str] = Counter()
        self.mirror: StandbyMirror | None = None
        self._sites, self._primary, self._loop = sites, sites.primary, sites.loop
        self._judge = judge
        self._choose = choose
        self._backups = Backups(choose)
        self._newest: tuple[Manifest, dict[str, Window]] | None = None
        """The last backup, and the queues that it should have."""

    async def perform(self, action: str, mishaps: Collection[str]) -> None:
        """Get one copy, and judge it. Without a node to recover from, a restore replaces a recovery."""
        self._loop.record(f"copy by {action}")
        with during(action):
            copy = await self._recover() if action == RECOVERY else None
            if action == PROMOTION:
                copy = await self._fail_over(mishaps)
            if copy is None:
                copy = await self._back_up_and_restore(mishaps)
        self.counters[f"copies by {copy.action}"] += 1
        if CRASH_SITE in mishaps:
            await self._crash(copy.site)
        await self._judge.judge_copy(copy, mishaps)

    async def _crash(self, site: Site) -> None:
        [node] = site.nodes
        self._choose.choice((site.kill, site.power_loss))(node)
        await asyncio.sleep(self._choose.random() / 2)
        site.start(node)

    # --- Backup and restore --------------------------------------------------------------------

    async def _back_up_and_restore(self, mishaps: Collection[str]) -> Copy:
        if KILL_BACKUP in mishaps:
            until = self._loop.now + self._choose.randrange(MICROS // 10)
            command = Command(OPERATOR, self._primary)
            await command.interrupt(self._backups.create, lambda: self._loop.now >= until)
        for _ in range(2 if MORE_BACKUPS in mishaps else 0):
            await repeated(self.back_up)
            await asyncio.sleep(self._choose.random())
        while not await repeated(self.back_up):
            self.counters["partial backups"] += 1
        return await self.restore(is_killed=KILL_RESTORE in mishaps)

    async def back_up(self) -> bool:
        """Returns whether the backup has all queues to judge. Raises: RaftqError."""
        began, queues, phases = self._loop.now, self._judge.queues, list[str]()

        def count_cuts(phase: str, done: int, _total: int) -> None:
            is_start = not done and "copying" in phase
            self.counters["cuts repeated"] += is_start and any(phases)
            phases.append(phase if done else "")

        create = partial(self._backups.create, progress=count_cuts)
        manifest = await Command(OPERATOR, self._primary).run(create)
        self._newest = manifest, dict.fromkeys(queues, Window(began, self._loop.now))
        self.counters["backups"] += 1
        return not set(queues).intersection(manifest.incomplete)

    async def restore(self, *, is_killed: bool = False) -> Copy:
        """Restore the last backup into a new site."""
        assert self._newest is not None, "a backup was made"
        (manifest, windows), site = self._newest, self._sites.start()
        if is_killed:
            await self._backups.begin_restore(site, manifest, self._judge.subjects.spare)
        await self._backups.restore(site, manifest)
        return Copy(RESTORE, site, windows)

    # --- The standby ---------------------------------------------------------------------------

    async def _fail_over(self, mishaps: Collection[str]) -> Copy:
        """If it can, the mirror stops when the standby has batches that its last cut does not include."""
        await repeated(partial(Command(OPERATOR, self._primary).run, _list_standbys))
        site, queues = self._sites.start(beside_primary=True), self._judge.queues
        self.start_mirror(site, ",".join(queues))
        if KILL_MIRROR in mishaps:
            await asyncio.sleep(self._choose.random() / 2)
            self.start_mirror(site, ",".join(queues))
        if CRASH_SITE in mishaps:
            await asyncio.sleep(self._choose.random() / 2)
            await self._crash(site)
        while not self.standby_time(site, queues):  # noqa: ASYNC110 - no event announces that.
            await asyncio.sleep(_POLL_SECONDS)
        await asyncio.sleep(self._choose.random() / 2)
        until = self._loop.now + _BEYOND_CUT_SECONDS * MICROS
        while self._loop.now < until and not _is_beyond_cut(site):  # noqa: ASYNC110
            await asyncio.sleep(_INSTANT_SECONDS)
        return await self.promote(site, queues)

    def start_mirror(self, site: Site, patterns: str) -> None:
        """A service manager restarts it if a cluster is unavailable. Any other exit fails the run."""

        async def follow(primary: AsyncClient, standby: AsyncClient) -> None:
            self.mirror = StandbyMirror(primary, standby, patterns)
            with during("mirroring"):
                await repeated(self.mirror.run)

        watched(Command(MIRROR, self._primary, site).spawn(follow))

    def standby_time(self, site: Site, queues: Collection[str]) -> int:
        """The virtual time at which the primary was as the oldest of these standbys is; 0 if one has no copy."""
        server = site.servers.get(site.nodes[0])
        if server is None or (metadata := server.metadata.machine) is None:
            return 0
        found = map(metadata.queue_by_name, queues)
        rows = [metadata.standbys.get(each.queue) if each else None for each in found]
        cut_at = min(row.cut_at if row and row.generation else 0 for row in rows)
        return self._virtual_time(site, cut_at) if cut_at else 0

    def _virtual_time(self, site: Site, wall: int) -> int:
        """Just before the site's clock showed that time."""
        return self._loop.now - (site.machine(site.nodes[0]).clock.wall() - wall) - _DRIFT_MICROS

    async def promote(self, site: Site, queues: list[str]) -> Copy:
        """Kill the mirror, as a disaster would, and promote these queues."""
        Command(MIRROR, self._primary).kill()
        killed_at, command = self._loop.now, Command(OPERATOR, site)
        rows = await repeated(partial(command.run, lambda client: client.cluster.promote(queues)))
        firsts = {row["cut_at"]: self._virtual_time(site, row["cut_at"]) for row in rows}
        windows = {row["name"]: Window(firsts[row["cut_at"]], killed_at) for row in rows}
        return Copy(PROMOTION, site, windows, {row["name"]: row["ends"] for row in rows})

    # --- Forced recovery -----------------------------------------------------------------------

    async def _recover(self) -> Copy | None:
        until = self._loop.now + _SURVIVOR_SECONDS * MICROS
        while (node := survivor_of(self._primary)) is None:
            if self._loop.now > until:
                return None
            await asyncio.sleep(self._choose.random() * _POLL_SECONDS)
        now, site = self._loop.now, self._sites.new()
        windows = dict.fromkeys(self._judge.queues, Window(now, now))
        await recover(self._primary, node, site)
        return Copy(RECOVERY, site, windows)


async def _list_standbys(client: AsyncClient) -> None:
    """Raises: UnsupportedVersion until the cluster can be followed."""
    await client.cluster.standbys()


def _is_beyond_cut(site: Site) -> bool:
    """Whether a standby partition has batches that none of its saved states includes."""
    machines = [
        each.machine for node in site.servers.values() for each in node.host.groups.values()
    ]
    return any(
        transit.copied > transit.standby.saved[-1].partition.next_offset
        for machine in machines
        if isinstance(machine, QueueMachine)
        for transit in machine.transits.values()
        if transit.standby and transit.standby.saved
    )
