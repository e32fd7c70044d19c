"""Takes copies from a sick primary, and compares them with the clients' record: `raftq simulate --copies`.

A run is a random sequence of episodes. Each has one theme, such as a rollback, and mixes the other events in.
In the end every standby is promoted, and a backup is restored.

A run reports the first violation of each rule:

- `wrong standby`: A promoted queue has exactly the unfinished bodies and the states that the primary's had at one
  moment. That is no earlier than its lag last showed.
- `wrong restore`: A restored queue has those of the moment of its backup. With `accept_loss`, exactly the listed
  messages are missing.
- `only copy deleted`, `only copy overwritten`: A standby stays as it is while it has unfinished messages that the
  primary has lost.
- `silent stop`, `needless stop`, `standby outlives queue`: A standby catches up within 40 s, or its mirror states a
  problem. That needs a primary that went back.
- `full standby stuck`, `no copy`: A full standby catches up once the primary has drained, and stays promotable.
  Otherwise only a standby that has never been complete may refuse a promotion.
- `needless refusal`, `needless loss`: A restore refuses or loses something only if a damaged file has the body of an
  unfinished message.
- `not resent`, `resent twice`: After a resend, the promoted queues have delivered each message exactly once, unless
  it is a dead letter in its own queue.
- `hold survives`, `split transaction`: A copy has no mirror's hold, and allows the transactions that the primary did.

Clients make one call at a time, and no fault coincides with a call, so the record is exact. Users, upgrades, dead
letters outside the failback, and damage in manifests and states are not covered.

Only the last episode has logs, subscriptions and several partitions, so those meet no damage, no full standby, and no
mirror that has copied a lost time.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Final

from raftq.base.limits import KIB, MIB
from raftq.log.host.tuning import Tuning
from raftq.log.storage.disk_space import Sizes
from raftq.sim.copies.damaged_backups import BackupArchive
from raftq.sim.copies.position_episodes import StoredPositions, WayBack
from raftq.sim.copies.recorded_clients import NAMES, ClientRecord, Findings, RecordedApplication
from raftq.sim.copies.sick_primary import SickPrimary
from raftq.sim.copies.standby_operator import Failback, StandbyOperator
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.operators.site import SimSite
from raftq.sim.simulation import SimResult, simulation, violations_of, wait_until
from raftq.sim.workloads.side_load import watched

_PRIMARY_NODES: Final = ("n1", "n2", "n3")
_PRIMARY_GROUPS: Final = (1, 1, 2)
_COPY_GROUPS: Final = 3
"""More than the primary has, so that a copy can separate the queues of a transaction."""
_SEED_STEP: Final = 1 << 32
_EPISODES_PER_RUN: Final = 4
_EPISODE_SECONDS_MAX: Final = 600

_SIZES: Final = Sizes(
    segment_bytes_first=16 * KIB, segment_bytes_max=16 * KIB, reserve_bytes=1 * MIB, pressed_bytes=2 * MIB
)
_TUNING: Final = Tuning(
    snapshot_entries=20,
    snapshot_bytes=64 * KIB,
    retention_us=300_000,
    expire_us=300_000,
    live_batches=0,
    log_entries=1,
    sizes=_SIZES,
)
"""A group compacts after a few dozen entries, and past the messages that are still needed."""

_SMALL_DISK_FREE_BYTES: Final = _SIZES.pressed_bytes + 300 * KIB
_FULL_SECONDS: Final = 25
"""How long a mirror runs beside a full standby that has the only copy."""
_BACKLOG_STEP_BYTES: Final = 128 * KIB
_BACKLOG_STEPS: Final = (6, 12, 12)
"""A primary with that disk would accept the smaller backlog, but not the larger."""


def _start_cluster(loop: SimLoop, seed: int, hosts: Sequence[str], groups: int, neighbour: SimSite | None) -> SimSite:
    """Start an empty cluster, on the network of `neighbour` or on its own."""
    site = SimSite(loop, seed, _TUNING)
    if neighbour is not None:
        site.fabric = neighbour.fabric
    site.bootstrap(hosts, groups=groups)
    for host in hosts:
        site.jump_wall(host, loop.now)  # A new machine's clock shows the start of the run, and jumps follow it.
    site.start(*site.nodes)
    return site


async def _play_positions(loop: SimLoop, seed: int, findings: Findings, ways: Sequence[WayBack] | None) -> None:
    """Take a cluster of its own back in time, under programs that store positions."""
    choose = generator(seed, "positions")
    numbers = itertools.count(1)

    def start_site(neighbour: SimSite | None) -> SimSite:
        number = next(numbers)
        hosts = [f"site{number}-{node}" for node in _PRIMARY_NODES]
        return _start_cluster(loop, seed + number * _SEED_STEP, hosts, choose.choice(_PRIMARY_GROUPS), neighbour)

    await StoredPositions(start_site, findings, choose).play(ways)


class CopyRun:
    """The clusters and operators of one run, with a method for each episode."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        self.findings = Findings(loop)
        self._loop = loop
        self._seed = seed
        self._choose = choose = generator(seed, "copies")
        self._site_seeds = itertools.count(seed + _SEED_STEP, _SEED_STEP)
        self._record = record = ClientRecord()
        site = _start_cluster(loop, seed, _PRIMARY_NODES, choose.choice(_PRIMARY_GROUPS), None)
        self._primary = SickPrimary(site, record, self.findings, choose)
        self._application = RecordedApplication(site, record, self.findings, choose)
        standby = self._start_site(site)
        self._standby = StandbyOperator(primary=site, standby=standby, record=record, findings=self.findings)
        self._new_failback = partial(Failback, primary=site, standby=standby, findings=self.findings, choose=choose)
        self._new_archive = partial(BackupArchive, site, self._start_site, record, self.findings, choose)
        self._archive = self._new_archive()

    def _start_site(self, neighbour: SimSite | None = None) -> SimSite:
        return _start_cluster(self._loop, next(self._site_seeds), ["w1"], _COPY_GROUPS, neighbour)

    async def play(self, episodes: "tuple[Episode, ...]") -> None:
        await self._primary.settle()
        await self._application.begin()
        await self._standby.catch_up()
        for episode in episodes:
            self._loop.record(f"an episode begins: {episode.__name__}")
            self.findings.counters["faults"] += 1
            await episode(self)
        await self._work()
        if self._happens(0.7):
            await self._standby.catch_up()
        await self._standby.promote(NAMES)
        await self._archive.back_up()
        await self._archive.restore(is_latest=True)

    def _happens(self, probability: float) -> bool:
        return self._choose.random() < probability

    async def _work(self) -> None:
        await self._application.work(self._choose.randint(3, 10))

    async def _move_on(self) -> None:
        """Let the primary work, and probably finish and compact most of what the copies have."""
        await self._work()
        if self._happens(0.8):
            await self._application.send_to_all(self._choose.randint(4, 12))
            finish = self._choose.choice((self._application.finish_most, self._application.finish_all))
            await finish()
        if self._happens(0.8):
            await self._application.cause_compaction()

    async def _catch_up(self) -> None:
        """Let the mirror catch up. The standbys that it leaves are usually promoted, as its problem advises."""
        left = await self._standby.catch_up()
        if self._happens(0.4):
            await self._standby.promote(NAMES)
        elif left and self._happens(0.7):
            await self._standby.promote(left)

    # --- Episodes ------------------------------------------------------------------------------

    async def stopped_mirror(self) -> None:
        """The mirror misses a compaction, and perhaps a restart."""
        await self._work()
        await self._application.send_to_all(1)
        await self._standby.catch_up()
        self._standby.stop_mirror()
        if self._happens(0.4):
            await self._primary.restart()
        await self._move_on()
        await self._catch_up()

    async def restart(self) -> None:
        """The primary restarts while the mirror runs."""
        await self._standby.catch_up()
        await self._work()
        await self._primary.restart()
        await self._move_on()
        await self._catch_up()

    async def rollback(self) -> None:
        """The operator forgets `raftq cluster restored`, so the primary reuses offsets and ids."""
        await self._lose_time(self._primary.rollback())

    async def marked_rollback(self) -> None:
        await self._lose_time(self._primary.rollback(is_marked=True))

    async def group_recovery(self) -> None:
        await self._lose_time(self._primary.group_recovery())

    async def cluster_recovery(self) -> None:
        await self._lose_time(self._recovering_cluster())

    @asynccontextmanager
    async def _recovering_cluster(self) -> AsyncIterator[None]:
        async with self._primary.cluster_recovery():
            yield
        self._standby.expectations.note_new_cluster()
        self._archive = self._new_archive()  # The cluster has a new id, and so needs a new store.

    async def _lose_time(self, way_back: AbstractAsyncContextManager[None]) -> None:
        """Copy a time that the primary then loses, and copy again once it has gone on."""
        async with way_back:
            await self._work()
            if self._happens(0.7):
                await self._application.send_to_all(self._choose.randint(2, 6))
            if self._happens(0.5):
                await self._archive.back_up()
            if self._happens(0.8):
                await self._standby.catch_up()
            if self._happens(0.7):
                self._standby.stop_mirror()
            if self._happens(0.2):
                await self._work()
        await self._move_on()
        await self._catch_up()
        if self._happens(0.4):
            await self._archive.back_up()
            await self._archive.restore(is_latest=True)

    async def full_standby(self) -> None:
        """A backlog outgrows the standby's disk, and then the primary's consumers drain it."""
        await self._work()
        await self._standby.catch_up()
        with self._standby.small_disk(_SMALL_DISK_FREE_BYTES):
            name = await self._send_backlog()
            if self._happens(0.25):
                await self._standby.promote([name])
            await self._application.drain(name)
            await self._work()
            await self._standby.catch_up()
        if self._happens(0.5):
            await self._standby.promote(NAMES)

    async def lost_backlog(self) -> None:
        """The primary loses a backlog that has filled the standby, which must not make room by dropping it."""
        way_back = self._choose.choice((self._primary.rollback, self._primary.group_recovery))
        await self._standby.catch_up()
        with self._standby.small_disk(_SMALL_DISK_FREE_BYTES):
            async with way_back():
                await self._application.send_to_all(1)
                await self._standby.catch_up()
                await self._send_backlog()
            await self._move_on()
            self._standby.start_mirror()
            await asyncio.sleep(_FULL_SECONDS)
        await self._catch_up()

    async def _send_backlog(self) -> str:
        """Fill one queue in steps, between which the mirror copies. Return its name."""
        name = self._choose.choice(sorted(self._record.present))
        for _ in range(self._choose.choice(_BACKLOG_STEPS)):
            await self._application.send_backlog(name, _BACKLOG_STEP_BYTES)
            await asyncio.sleep(self._choose.random())
        return name

    async def damaged_backup(self) -> None:
        """A file is damaged among several backups, which share it."""
        await self._work()
        await self._archive.back_up()
        for name in self._record.present:
            if self._happens(0.5):
                await self._application.drain(name)
        await self._work()
        await self._archive.back_up()
        self._archive.damage_file()
        if self._happens(0.3):
            await self._work()
            await self._archive.back_up()
        await self._archive.restore(is_latest=self._happens(0.7))

    async def failback(self) -> None:
        """Other queues fail over, and get the messages that they lack from their old primary."""
        self._standby.stop_mirror()
        await self._new_failback().play()

    async def stored_positions(self) -> None:
        await _play_positions(self._loop, self._seed, self.findings, None)


Episode = Callable[[CopyRun], Awaitable[None]]

EPISODES: Final[dict[Episode, int]] = {
    CopyRun.stopped_mirror: 2,
    CopyRun.restart: 1,
    CopyRun.rollback: 3,
    CopyRun.marked_rollback: 1,
    CopyRun.group_recovery: 2,
    CopyRun.cluster_recovery: 1,
    CopyRun.full_standby: 1,
    CopyRun.lost_backlog: 1,
    CopyRun.damaged_backup: 2,
}
"""Each episode and its weight."""


def run_copies(
    seed: int,
    episodes: tuple[Episode, ...] | None = None,
    *,
    table: bool = False,
) -> SimResult:
    """Run one seed, by default with episodes that it draws. The result has the first violation of each rule."""
    if episodes is None:
        choose = generator(seed, "episodes")
        episodes = tuple(choose.choices(list(EPISODES), list(EPISODES.values()), k=_EPISODES_PER_RUN))
        episodes += (CopyRun.failback, CopyRun.stored_positions)
    with simulation(seed, table=table) as loop:
        run = CopyRun(loop, seed)
        return _result_of(loop, seed, run.findings, run.play(episodes), len(episodes))


def run_positions(seed: int, ways: Sequence[WayBack] | None = None, *, table: bool = False) -> SimResult:
    """Run only the episode of stored positions, by default with ways back that it draws."""
    with simulation(seed, table=table) as loop:
        findings = Findings(loop)
        return _result_of(loop, seed, findings, _play_positions(loop, seed, findings, ways), episodes=1)


def _result_of(
    loop: SimLoop, seed: int, findings: Findings, play: Coroutine[Any, Any, None], episodes: int
) -> SimResult:
    playing = watched(loop.create_task(play))
    seconds = _EPISODE_SECONDS_MAX * (episodes + 1)
    fatal = violations_of(loop, partial(wait_until, loop, "the episodes", seconds, playing.done))
    violations = [*findings.violations.values(), *fatal]
    counters = dict(sorted(findings.counters.items()))
    return SimResult.of(loop, seed, len(_PRIMARY_NODES), violations, counters)
