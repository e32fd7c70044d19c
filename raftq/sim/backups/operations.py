"""The simulated operator who copies a running cluster (the primary), under faults.

It backs up and restores, mirrors to a standby and promotes that, or recovers from one node's disk.
`verification.py` then checks the copy. A cut is the instant of the primary that a copy represents, and a
mishap is a complication that a run adds, such as a killed restore.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Collection
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import Micros
from raftq.broker.queue.machine import QueueMachine
from raftq.client.client import AsyncClient
from raftq.copies.backup.manifest import Manifest
from raftq.copies.standby.mirror import StandbyMirror
from raftq.errors import QueueExists
from raftq.sim.backups.backing_up import SimBackups
from raftq.sim.backups.sites import MIRROR, OPERATOR, Cluster, OperatorCommand, SiteFactory, during, knows, repeated
from raftq.sim.backups.survivors import recover, survivor_of
from raftq.sim.backups.verification import DRILL, ROLL_BACK, ClusterCopy, CopyVerifier
from raftq.sim.checks.coverage import PROMOTION, RECOVERY, RESTORE
from raftq.sim.checks.pipeline_model import Window
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.loop import MICROS
from raftq.sim.faults.nemesis import Nemesis
from raftq.sim.faults.plan import Fault
from raftq.sim.operators.site import SimSite
from raftq.sim.workloads.side_load import watched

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
"""Each mishap and its probability. A killed backup delays the next until its lease on the cluster expires."""

FAULTY_TARGET: Final = "faulty target"
"""The restore goes into a replicated cluster, which has faults meanwhile."""
OLDER_BACKUP: Final = "older backup"
"""The oldest backup that a prune has kept is restored."""
LIVE_MIRROR: Final = "live mirror"
"""The standby is promoted while its mirror runs, which must then exit."""
BACK_UP_STANDBY: Final = "back up standby"
OUTLAST_FAULTS: Final = "outlast faults"
"""Backups or the mirror go on until the faults are over. Then a backup must end, or the standby catch up, in time."""
FURTHER_MISHAPS: Final = {
    FAULTY_TARGET: 0.5,
    OLDER_BACKUP: 0.4,
    LIVE_MIRROR: 0.5,
    BACK_UP_STANDBY: 0.3,
    OUTLAST_FAULTS: 0.4,
}
"""Only the runs of `--backups` draw these."""

BACKUP_SECONDS_MAX: Final = 5.0
CATCH_UP_SECONDS_MAX: Final = 10.0
"""The bounds on fast hardware, once the primary has recovered from its faults."""

_TARGET_FAULTS: Final = 3
_TARGET_KINDS: Final = ("kill", "power_loss", "power_loss_of_all", "pause", "isolate_leader", "partition", "one_way")
_TARGET_FAULT_US: Final = (100_000, 2 * MICROS)
_BACKUP_PAUSE_SECONDS: Final = 4

_POLL_SECONDS: Final = 0.05
_INSTANT_SECONDS: Final = 0.002
"""For waits on a state that lasts about one commit."""
_SURVIVOR_SECONDS: Final = 20
_BEYOND_CUT_SECONDS: Final = 2
_DRIFT_US: Final = 20_000


class _Backup(NamedTuple):
    """A backup, and the queues that it should have."""

    manifest: Manifest
    windows: dict[str, Window]
    """By queue, the interval of virtual time in which its cut lies."""

    @property
    def is_complete(self) -> bool:
        return not set(self.windows).intersection(self.manifest.incomplete)


class BackupOperator:
    """Makes copies, and passes each to the verifier. Every method may raise ViolationError."""

    def __init__(self, sites: SiteFactory, verifier: CopyVerifier, choose: random.Random) -> None:
        self.counters: Counter[str] = Counter()
        self.mirror: StandbyMirror | None = None
        self._sites, self._primary, self._loop = sites, sites.primary, sites.loop
        self._verifier = verifier
        self._choose = choose
        self._backups = SimBackups(choose)
        self._made: list[_Backup] = []
        self._mirroring: list[asyncio.Task[None]] = []
        self._is_promoting = False

    async def perform(self, action: str, mishaps: Collection[str], *, recovered_at: int) -> None:
        """Make one copy, and verify it. Without a node to recover from, a restore replaces a recovery.

        By the virtual time `recovered_at`, the primary's faults have no more effect.
        """
        self._loop.record(f"copy by {action}")
        with during(action):
            copy = await self._recover() if action == RECOVERY else None
            if action == PROMOTION:
                copy = await self._fail_over(mishaps, recovered_at)
            if copy is None:
                copy = await self._back_up_and_restore(mishaps, recovered_at)
        self.counters[f"copies by {copy.action}"] += 1
        if CRASH_SITE in mishaps:
            await self._crash(copy.site)
        await self._verifier.verify_copy(copy, mishaps)

    async def _crash(self, site: Cluster) -> None:
        node = site.nodes[0]
        self._choose.choice((site.kill, site.power_loss))(node)
        await asyncio.sleep(self._choose.random() / 2)
        site.restart(node)

    async def _in_time(self, what: str, seconds: float, work: Awaitable[object]) -> None:
        began, task = self._loop.now, asyncio.ensure_future(work)
        await asyncio.wait([task], timeout=seconds)
        if not task.done():
            raise ViolationError(f"after the faults, timed out after {seconds} s waiting for {what}")
        task.result()
        self.counters[f"milliseconds for {what}"] = (self._loop.now - began) // 1_000

    # --- Backup and restore --------------------------------------------------------------------

    async def _back_up_and_restore(self, mishaps: Collection[str], recovered_at: int) -> ClusterCopy:
        if OLDER_BACKUP in mishaps:
            self._backups.keep = self._choose.randint(2, 3)
        if KILL_BACKUP in mishaps:
            self.counters["operation kill_backup"] += 1
            until = self._loop.now + self._choose.randrange(MICROS // 10)
            command = OperatorCommand(OPERATOR, self._primary)
            await command.interrupt(self._backups.create, lambda: self._loop.now >= until)
        earlier_backups = 2 if MORE_BACKUPS in mishaps else 0
        if OLDER_BACKUP in mishaps:
            earlier_backups = self._backups.keep  # The last prune must delete one.
        for _ in range(earlier_backups):
            await repeated(self.back_up)  # Retried after the errors that faults cause.
            await asyncio.sleep(self._choose.random())
        while OUTLAST_FAULTS in mishaps and self._loop.now < recovered_at:
            await repeated(self.back_up)
            await asyncio.sleep(self._choose.random() * _BACKUP_PAUSE_SECONDS)
        await self._back_up_completely()
        if OUTLAST_FAULTS in mishaps:
            # Only now can no backup lease of a failed command delay it.
            await self._in_time("a backup", BACKUP_SECONDS_MAX, self._back_up_completely())
        return await self.restore(mishaps)

    async def _back_up_completely(self) -> None:
        while not await repeated(self.back_up):
            self.counters["partial backups"] += 1

    async def back_up(self) -> bool:
        """Make a backup, and return whether it has all the queues to verify. Raises: RaftqError."""
        began, queues = self._loop.now, self._verifier.queues
        has_progressed = False
        self.counters["operation back_up"] += 1

        def count_cuts(phase: str, done: int, _total: int) -> None:
            nonlocal has_progressed
            if done:
                has_progressed = True
            elif has_progressed and "copying" in phase:  # The copying begins again.
                self.counters["cuts repeated"] += 1

        create = partial(self._backups.create, progress=count_cuts)
        manifest = await OperatorCommand(OPERATOR, self._primary).run(create)
        backup = _Backup(manifest, dict.fromkeys(queues, Window(began, self._loop.now)))
        self._made.append(backup)
        self.counters["backups"] += 1
        return backup.is_complete

    async def restore(self, mishaps: Collection[str] = ()) -> ClusterCopy:
        """Restore a backup into a new cluster; by default the last one."""
        self.counters["operation restore"] += 1
        backup = self._made[-1]
        if OLDER_BACKUP in mishaps:
            kept = [each for each in self._made if self._backups.has(each.manifest)]
            backup = next(each for each in kept if each.is_complete)
            self.counters["backups pruned"] += len(self._made) - len(kept)
            self.counters["restores of older backups"] += backup is not self._made[-1]
        site = self._sites.start_replicated() if FAULTY_TARGET in mishaps else self._sites.start()
        if KILL_RESTORE in mishaps:
            # The spare is a queue without consumers, where a stray message does no harm.
            await self._backups.begin_restore(site, backup.manifest, self._verifier.subjects.spare)
        if isinstance(site, SimCluster):
            await self._restore_under_faults(site, backup.manifest)
        else:
            await self._backups.restore(site, backup.manifest)
        return ClusterCopy(RESTORE, site, backup.windows)

    async def _restore_under_faults(self, target: SimCluster, manifest: Manifest) -> None:
        """Restore under faults. A restore is brief, so each fault comes soon after the previous one has ended."""
        choose, nemesis = self._choose, Nemesis(self._loop, target, self._choose)
        restoring = asyncio.ensure_future(self._backups.restore(target, manifest))
        while not restoring.done() and not knows(target, self._verifier.subjects.spare):
            await asyncio.wait([restoring], timeout=_INSTANT_SECONDS)
        for kind in choose.choices(_TARGET_KINDS, k=_TARGET_FAULTS):
            await asyncio.wait([restoring], timeout=choose.random() * choose.choice((0.03, 0.3)))
            if restoring.done():
                break
            duration = Micros(choose.randint(*_TARGET_FAULT_US))
            nemesis.start([Fault(Micros(0), duration, kind)])
            await asyncio.wait([restoring], timeout=duration / MICROS)
        await restoring
        nemesis.heal()
        self.counters["faults in restores"] += len(nemesis.begun)

    # --- The standby ---------------------------------------------------------------------------

    async def _fail_over(self, mishaps: Collection[str], recovered_at: int) -> ClusterCopy:
        """Mirror the primary to a standby, and promote that.

        If possible, the mirror stops while the standby has batches that its last cut does not include.
        """
        await repeated(partial(OperatorCommand(OPERATOR, self._primary).run, _list_standbys))
        site, queues = self._sites.start(beside_primary=True), self._verifier.queues
        self.start_mirror(site, ",".join(queues))
        if KILL_MIRROR in mishaps:
            self.counters["operation kill_mirror"] += 1
            await asyncio.sleep(self._choose.random() / 2)
            self.start_mirror(site, ",".join(queues))
        if CRASH_SITE in mishaps:
            self.counters["operation crash_standby"] += 1
            await asyncio.sleep(self._choose.random() / 2)
            await self._crash(site)
        await self.catch_up(site, queues, since=0)
        if BACK_UP_STANDBY in mishaps:
            await self.back_up_standby(site)
        if OUTLAST_FAULTS in mishaps:
            await asyncio.sleep(max(recovered_at - self._loop.now, 0) / MICROS)
            catching_up = self.catch_up(site, queues, since=self._loop.now)
            await self._in_time("the standby to catch up", CATCH_UP_SECONDS_MAX, catching_up)
        await asyncio.sleep(self._choose.random() / 2)
        until = self._loop.now + _BEYOND_CUT_SECONDS * MICROS
        while self._loop.now < until and not _is_beyond_cut(site):  # noqa: ASYNC110
            await asyncio.sleep(_INSTANT_SECONDS)
        if LIVE_MIRROR in mishaps:
            return await self._promote_beside_mirror(site, queues)
        return await self.promote(site, queues)

    async def catch_up(self, site: SimSite, queues: Collection[str], *, since: int) -> None:
        """Wait until these standby queues have a cut that is later than the virtual time `since`."""
        while self._standby_time(site, queues) <= since:  # noqa: ASYNC110 - no event announces that.
            await asyncio.sleep(_POLL_SECONDS)

    async def back_up_standby(self, site: SimSite) -> None:
        """Back up a standby cluster, as a nightly job does whatever the cluster's role is."""
        self.counters["operation back_up_standby"] += 1
        await repeated(partial(OperatorCommand(OPERATOR, site).run, SimBackups(self._choose).create))

    def start_mirror(self, site: SimSite, patterns: str) -> None:
        """Start the mirror, and restart it whenever a cluster is unavailable. Any other exit fails the run."""

        async def follow(primary: AsyncClient, standby: AsyncClient) -> None:
            self.mirror = StandbyMirror(primary, standby, patterns)
            with during("mirroring"):
                try:
                    await repeated(self.mirror.run)
                except QueueExists:  # It has no queue left to follow.
                    if not self._is_promoting:
                        raise

        self._mirroring.append(watched(OperatorCommand(MIRROR, self._primary, site).spawn(follow)))

    def _standby_time(self, site: SimSite, queues: Collection[str]) -> int:
        """Return the virtual time of the oldest cut of these standby queues, or 0 if one has no copy yet."""
        server = site.servers.get(site.nodes[0])
        if server is None or (metadata := server.metadata.machine) is None:
            return 0
        found = map(metadata.queue_by_name, queues)
        rows = [metadata.standbys.get(each.queue) if each else None for each in found]
        # A standby's `generation` is 0 until it has a complete copy.
        cut_at = min(row.cut_at if row and row.generation else 0 for row in rows)
        return self._virtual_time(site, cut_at) if cut_at else 0

    def _virtual_time(self, site: SimSite, wall: int) -> int:
        """Return a virtual time just before the site's clock showed `wall`."""
        return self._loop.now - (site.machine(site.nodes[0]).clock.wall() - wall) - _DRIFT_US

    async def promote(self, site: SimSite, queues: list[str]) -> ClusterCopy:
        """Kill the mirror, as a disaster would, and promote these queues."""
        OperatorCommand(MIRROR, self._primary).kill()
        return await self._promote(site, queues, killed_at=self._loop.now)

    async def _promote_beside_mirror(self, site: SimSite, queues: list[str]) -> ClusterCopy:
        """Promote while the mirror runs, and wait for its exit, so that the copy shows any late write."""
        copy = await self._promote(site, queues)
        await self._mirroring[-1]
        OperatorCommand(MIRROR, self._primary).kill()
        self.counters["promotions beside a mirror"] += 1
        return copy

    async def _promote(self, site: SimSite, queues: list[str], killed_at: int | None = None) -> ClusterCopy:
        self.counters["operation promote"] += 1
        self._is_promoting = True
        command = OperatorCommand(OPERATOR, site)
        is_beside_mirror = killed_at is None
        rows = await repeated(
            partial(command.run, lambda client: client.cluster.promote(queues, while_copying=is_beside_mirror))
        )
        firsts = {row["cut_at"]: self._virtual_time(site, row["cut_at"]) for row in rows}
        last = killed_at or self._loop.now
        windows = {row["name"]: Window(firsts[row["cut_at"]], last) for row in rows}
        return ClusterCopy(PROMOTION, site, windows, {row["name"]: row["ends"] for row in rows})

    # --- Forced recovery -----------------------------------------------------------------------

    async def _recover(self) -> ClusterCopy | None:
        until = self._loop.now + _SURVIVOR_SECONDS * MICROS
        while (node := survivor_of(self._primary)) is None:
            if self._loop.now > until:
                return None
            await asyncio.sleep(self._choose.random() * _POLL_SECONDS)
        now, site = self._loop.now, self._sites.new()
        windows = dict.fromkeys(self._verifier.queues, Window(now, now))
        await recover(self._primary, node, site)
        return ClusterCopy(RECOVERY, site, windows)


async def _list_standbys(client: AsyncClient) -> None:
    """Probe whether the cluster supports standbys yet. Raises: UnsupportedVersion."""
    await client.cluster.standbys()


def _is_beyond_cut(site: SimSite) -> bool:
    """Whether a standby partition has batches that none of its saved states includes."""
    machines = [each.machine for node in site.servers.values() for each in node.host.groups.values()]
    return any(
        transit.copied > transit.standby.saved[-1].partition.next_offset
        for machine in machines
        if isinstance(machine, QueueMachine)
        for transit in machine.transits.values()
        if transit.standby and transit.standby.saved
    )
