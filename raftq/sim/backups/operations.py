"""What the operator does, and what must hold afterwards. Every method may raise ViolationError.

Each command is a process of its own, so that it can be killed. Reading a copy also deletes it.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.backup.create import create
from raftq.backup.manifest import Manifest
from raftq.backup.prune import prune
from raftq.backup.repository import Repository, check_present
from raftq.backup.restore import restore
from raftq.client.client import AsyncClient
from raftq.errors import QueueNotFound
from raftq.sim.backups.load import ARCHIVE, LIMITS
from raftq.sim.backups.sites import OPERATOR, WEST, Sites, Work, repeated
from raftq.sim.backups.store import MemoryStore
from raftq.sim.backups.twin import DEAD, JOBS, QUEUES, Twin, Window
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.workload import EXPECTED

OPERATIONS: Final = {
    "back_up": 4,
    "restore": 3,
    "drill": 2,
    "promote": 2,
    "back_up_standby": 1,
    "kill_mirror": 1,
    "crash_standby": 1,
    "kill_backup": 0.1,
}
"""The methods of `BackupOperator` that are drawn, and their weights."""

_POLL_SECONDS: Final = 0.05
_READ_SECONDS: Final = 600.0
"""One receive may bring all the bytes of a run over a slow link."""
_STRAY: Final = b"stray"


class QueueContents(NamedTuple):
    """All that clients can see of a queue. `messages` are by partition and offset."""

    options: dict[str, Any]
    ends: list[int]
    messages: dict[tuple[int, int], tuple[bytes | None, bytes]]

    @property
    def bodies(self) -> list[bytes]:
        return [body for _, body in self.messages.values() if body != _STRAY]


Copy = dict[str, QueueContents]
"""By the names of the originals."""


class BackupOperator:
    """It has a store for each site."""

    def __init__(self, sites: Sites, twin: Twin, choose: random.Random) -> None:
        self.counters: Counter[str] = Counter()
        self._sites = sites
        self._twin = twin
        self._choose = choose
        self._east, self._west = Repository(MemoryStore()), Repository(MemoryStore())
        self._windows: dict[str, Window] = {}
        """By the id of each backup of the primary."""
        self._copies = itertools.count(1)

    async def perform(self, operation: str) -> None:
        self._sites.loop.record(operation)
        self.counters[f"operation {operation}"] += 1
        await getattr(self, operation)()

    async def _killed(self, work: Work[object], is_time: Callable[[], bool]) -> None:
        """Run a command until it ends, or until it is time to kill it."""
        task = self._sites.spawn(OPERATOR, work)
        while not task.done() and not is_time():
            await asyncio.wait([task], timeout=0.003)
        if task.done():
            with suppress(*EXPECTED):
                task.result()
        self._sites.kill(OPERATOR)

    def _soon(self) -> Callable[[], bool]:
        loop = self._sites.loop
        until = loop.now + self._choose.randrange(self._choose.choice((30_000, 1_000_000)))
        return lambda: loop.now >= until

    # --- Backups -------------------------------------------------------------------------------

    async def _create(self, east: AsyncClient, _west: AsyncClient) -> None:
        began, phases = self._sites.loop.now, list[str]()

        def count_cuts(phase: str, done: int, _total: int) -> None:
            is_start = not done and "copying" in phase
            self.counters["cuts repeated"] += is_start and any(phases)
            phases.append(phase if done else "")

        manifest = await create(east, self._east, needs="one", progress=count_cuts)
        self._windows[manifest.name] = Window(began, self._sites.loop.now)
        self.counters["backups"] += 1
        self._prune(east, self._east, keep=self._choose.randint(1, 3))

    async def back_up(self) -> None:
        """Faults may fail it."""
        with suppress(*EXPECTED):
            await self.must_back_up()

    async def must_back_up(self) -> None:
        await self._sites.spawn(OPERATOR, self._create)

    async def kill_backup(self) -> None:
        await self._killed(self._create, self._soon())

    async def back_up_standby(self) -> None:
        await self._sites.spawn(OPERATOR, lambda _, west: self._nightly(west))

    async def _nightly(self, west: AsyncClient) -> None:
        """The job that goes on at a site, whatever its role. It fails while there are only standbys."""
        with suppress(*EXPECTED, QueueNotFound):
            manifest = await create(west, self._west, needs=self._choose.choice(("none", "one")))
            self.counters["partial backups"] += bool(manifest.incomplete)
            self._prune(west, self._west, keep=1)

    def _prune(self, client: AsyncClient, repository: Repository, *, keep: int) -> None:
        """Sometimes in a full store. As the error advises, it deletes the locks of killed commands."""
        store, before = repository.store, _whole_queues(repository)
        assert isinstance(store, MemoryStore)
        store.delete_all([f"locks/{name}" for name in store.names("locks")])
        store.files_max = self._choose.choice((None, len(store.files) - 2))
        try:
            prune(repository, keep, client._outside)  # noqa: SLF001
        except OSError as error:
            raise ViolationError(f"prune cannot free space: {error}") from None
        store.files_max = None
        for name in before.intersection(repository.manifest().incomplete) - _whole_queues(
            repository
        ):
            raise ViolationError(f"prune has deleted the last complete copy of {name}")

    # --- Restores ------------------------------------------------------------------------------

    def _choose_backup(self) -> Manifest | None:
        found = [
            self._east.manifest(name) for name in self._east.backups() if name in self._windows
        ]
        found = [each for each in found if not set(QUEUES).intersection(each.incomplete)]
        return self._choose.choice(found) if found else None

    async def restore(self) -> None:
        """Restore the pipeline under new names into either site. The command may be killed first."""
        if manifest := self._choose_backup():
            is_east, is_killed = self._choose.random() < 0.4, self._choose.random() < 0.5
            await self._restore(manifest, QUEUES, is_east=is_east, is_killed=is_killed)

    async def drill(self) -> None:
        """Restore `jobs` beside itself. Its messages must not reach the live `dead` when it is deleted."""
        if manifest := self._choose_backup():
            await self._restore(manifest, (JOBS,), is_east=True, is_killed=False)

    async def restore_newest(self) -> Copy:
        manifest = self._east.manifest()
        return await self._restore(manifest, (*QUEUES, ARCHIVE), is_east=False, is_killed=False)

    async def _restore(
        self, manifest: Manifest, queues: tuple[str, ...], *, is_east: bool, is_killed: bool
    ) -> Copy:
        number, site = next(self._copies), self._sites.east if is_east else self._sites.west
        names = {name: f"{name}-copy{number}" for name in queues}

        async def attempt(east: AsyncClient, west: AsyncClient) -> None:
            client = east if is_east else west
            await restore(client, self._east, manifest, names=names, skip_existing=True)

        async def finish(east: AsyncClient, west: AsyncClient) -> Copy:
            client = east if is_east else west
            if is_killed:
                hasty = AsyncClient(site.url, timeout=0.5, outside=client._outside)  # noqa: SLF001
                with suppress(*EXPECTED, QueueNotFound):
                    async with hasty:
                        await hasty.send(names[DEAD], _STRAY)
            await repeated(partial(attempt, east, west))
            return await take(client, names)

        if is_killed:
            await self._killed(
                attempt, self._choose.choice((self._soon(), _has(site, names[DEAD])))
            )
        copy = await self._sites.spawn(OPERATOR, finish)
        self.check(f"a restore of backup {manifest.name}", copy, self._windows[manifest.name])
        return copy

    def check(self, what: str, copy: Copy, window: Window) -> None:
        bodies = {name: copy[name].bodies for name in QUEUES if name in copy}
        self._twin.check(what, bodies, window)
        self.counters["copies checked"] += 1
        self.counters["messages in copies"] += sum(map(len, bodies.values()))

    # --- The standby ---------------------------------------------------------------------------

    async def kill_mirror(self) -> None:
        self._sites.start_mirror()

    async def crash_standby(self) -> None:
        west = self._sites.west
        self._choose.choice((west.kill, west.power_loss))(WEST)
        await asyncio.sleep(self._choose.random() * 0.5)
        west.start(WEST)

    async def promote(self, queues: tuple[str, ...] = QUEUES) -> Copy | None:
        """Once the promoted queues are deleted, a running mirror copies them again."""
        if not self._sites.standby_time():
            return None

        async def work(_: AsyncClient, west: AsyncClient) -> Copy:
            rows = await repeated(lambda: west.cluster.promote(queues))
            if len(times := {row["cut_at"] for row in rows}) != 1:
                raise ViolationError(f"the promoted queues are of different cuts: {sorted(times)}")
            window = Window(self._sites.virtual_time(min(times)), self._sites.loop.now)
            await self._nightly(west)
            copy = await take(west, {name: name for name in queues})
            self.check("the promoted standby", copy, window)
            return copy

        return await self._sites.spawn(OPERATOR, work)


def _has(site: Any, name: str) -> Callable[[], bool]:
    """Whether a node of the site knows the queue."""

    def knows() -> bool:
        machines = (each.metadata.machine for each in site.servers.values())
        return any(each and each.queue_by_name(name) for each in machines)

    return knows


def _whole_queues(repository: Repository) -> set[str]:
    """The queues that some backup has in full. Raises: Corrupted if one lacks a file."""
    found, sizes = set[str](), repository.sizes()
    for manifest in map(repository.manifest, repository.backups()):
        check_present(manifest, sizes)
        found |= {each.name for each in manifest.queues}.difference(manifest.incomplete)
    return found


async def take(client: AsyncClient, names: Mapping[str, str]) -> Copy:
    """Read the queues, and delete them with their messages. `jobs` comes first, as it fills `dead`."""
    copy = {name: await repeated(partial(read, client, own)) for name, own in names.items()}
    for own in names.values():
        with suppress(QueueNotFound):
            await repeated(partial(client.delete_queue, own, force=True))
    return copy


async def read(client: AsyncClient, name: str) -> QueueContents:
    """Waits for its dead letters to be forwarded, and lifts its limits. It acknowledges nothing."""
    client.timeout = _READ_SECONDS
    options = dict((await client.describe_queue(name)).options)
    while options.get("dead_letter_queue") and await client.dead_letters(name):  # noqa: ASYNC110
        await asyncio.sleep(_POLL_SECONDS)
    if limits := {each: LIMITS[each][0] for each in LIMITS if options.get(each)}:
        await client.update_queue(name, **limits)
    queue = await client.describe_queue(name)
    messages: dict[tuple[int, int], tuple[bytes | None, bytes]] = {}
    while len(messages) < queue.depth:
        for each in await client.receive(name, max_messages=1_000, wait=1):
            messages[each.partition, each.offset] = (each.key, each.body)
    return QueueContents(options, [each.next_offset for each in queue.partitions], messages)
