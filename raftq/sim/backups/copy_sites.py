"""Creates the simulated clusters (sites) that receive copies of the primary cluster, and runs commands against them.

Each command of an operator runs in a simulated process of its own. Backups are made, pruned and restored with the real
code, in a store in memory that can run out of space.
"""

import asyncio
import errno
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, TypeVar
from zlib import crc32

from raftq.base.ids import METADATA_GROUP
from raftq.client.client import AsyncClient
from raftq.copies.backup.cluster_requests import Progress, no_progress
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository, Manifest, check_present, prune
from raftq.copies.backup.restore import restore
from raftq.errors import QueueNotFound, RaftqError, UnsupportedVersion
from raftq.log.host.tuning import Tuning
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import KEYS, ClusterSetup
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.hardware import Hardware
from raftq.sim.operators.site import SimSite
from raftq.sim.workloads.main_workload import EXPECTED

Result = TypeVar("Result")
Cluster = SimCluster | SimSite

OPERATOR: Final = "backup-operator"
MIRROR: Final = "mirror"
JUDGE: Final = "judge"  # The host from which copies are verified.
RETRY_SECONDS: Final = 0.2
_POLL_SECONDS: Final = 0.003
_SEED_STEP: Final = 1 << 32

STRAY: Final = b"stray"
"""What a client sends to a queue whose restore has not finished."""
_HASTY_SECONDS: Final = 0.5
_SPACE_ONE_IN: Final = 4


class SiteFactory:
    """Creates sites. Except with `start_replicated`, a site has one node, and no checker watches it."""

    def __init__(self, primary: SimCluster, seed: int, tuning: Tuning) -> None:
        self.primary, self.loop = primary, primary.loop
        self._seed = seed
        self._tuning = tuning
        self._setup = ClusterSetup(primary.setup.has_users)
        self._sites = 0
        for host in (OPERATOR, MIRROR, JUDGE):
            primary.add_machine(host)

    def new(self, tuning: Tuning | None = None) -> SimSite:
        """A site without nodes, on a network of its own. By default it has the primary's tuning."""
        return SimSite(self.loop, self._next_seed(), tuning or self._tuning, self._setup)

    def _next_seed(self) -> int:
        """Return a new seed. With the primary's, a recovered node would draw the same ids as before."""
        self._sites += 1
        return self._seed + self._sites * _SEED_STEP

    def start(self, tuning: Tuning | None = None, *, beside_primary: bool = False) -> SimSite:
        """An empty cluster, which may be on the primary's network."""
        site = self.new(tuning)
        if beside_primary:
            site.fabric = self.primary.fabric
        site.bootstrap([f"w{self._sites}"], groups=2)
        site.start(*site.nodes)
        return site

    def start_replicated(self) -> SimCluster:
        """An empty cluster of three nodes, which the Raft checkers watch and faults can be injected into."""
        cluster = SimCluster(
            self.loop,
            self._next_seed(),
            nodes=3,
            clients=0,
            groups=2,
            tuning=self._tuning,
            setup=self._setup,
            prefix="r",
        )
        cluster.monitor.has_queue_models = False  # They cannot follow a restore.
        for host in (OPERATOR, JUDGE):
            cluster.add_machine(host)
        cluster.start()
        return cluster


def knows(cluster: Cluster, queue: str) -> bool:
    """Whether some node has the queue in its metadata."""
    machines = (each.metadata.machine for each in cluster.servers.values())
    return any(each and each.queue_by_name(queue) for each in machines)


async def await_metadata(cluster: Cluster) -> None:
    """Wait until all nodes have the newest metadata. Each describes queues from its own copy, which may lag."""
    if isinstance(cluster, SimSite):
        return
    newest = cluster.monitor.applied_index[METADATA_GROUP]
    while True:
        replicas = cluster.replicas(METADATA_GROUP).values()
        if sum(each.applied_index >= newest for each in replicas) == len(cluster.nodes):
            return
        await asyncio.sleep(_POLL_SECONDS)


class OperatorCommand:
    """Runs an operator's command as a process on a host of the first cluster.

    The command, `work`, gets an administrator's client of each cluster.
    """

    def __init__(
        self, host: str, *clusters: Cluster, client_type: type[AsyncClient] = AsyncClient, **client_options: Any
    ) -> None:
        self._client_type = client_type
        self._machine: Hardware = clusters[0].machine(host)
        self._urls = [each.url for each in clusters]
        self._client_options = client_options

    def spawn(self, work: Callable[..., Coroutine[Any, Any, Result]]) -> "asyncio.Task[Result]":
        """Kill the host's previous process, and start `work`. The clients end with the process."""
        self.kill()
        process, outside = self._machine.start()  # Its simulated clock, network and randomness.
        options = {"outside": outside, "encryption_keys": KEYS, **self._client_options}

        async def main() -> Result:
            return await work(*(self._client_type(url, **options) for url in self._urls))

        return process.spawn(main())

    def kill(self) -> None:
        if self._machine.is_up:
            self._machine.kill()

    async def run(self, work: Callable[..., Coroutine[Any, Any, Result]]) -> Result:
        task = self.spawn(work)
        await asyncio.wait([task])
        self.kill()
        return task.result()

    async def interrupt(self, work: Callable[..., Coroutine[Any, Any, object]], is_time: Callable[[], object]) -> None:
        """Run `work` until it ends, or kill it once `is_time` is true. Errors that faults cause are ignored."""
        task = self.spawn(work)
        while not task.done() and not is_time():
            await asyncio.wait([task], timeout=_POLL_SECONDS)
        self.kill()
        if task.done():
            with suppress(*EXPECTED, UnsupportedVersion):
                task.result()


async def repeated(work: Callable[[], Awaitable[Result]]) -> Result:
    """Repeat the work after the errors that faults or a pending upgrade can cause."""
    while True:
        with suppress(*EXPECTED, UnsupportedVersion):
            return await work()
        await asyncio.sleep(RETRY_SECONDS)


@contextmanager
def during(what: str) -> Iterator[None]:
    """Turn any error of raftq in the block into a violation."""
    try:
        yield
    except RaftqError as error:
        raise ViolationError(f"during {what}: {type(error).__name__}: {error}") from error


class MemoryStore:
    """Keeps files in a dict. Writes fail with ENOSPC while it has at least `files_max` files."""

    is_private = True

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.files_max: int | None = None

    def __str__(self) -> str:
        return "the store"

    def walk(self) -> Iterator[tuple[str, int]]:
        return iter([(name, len(data)) for name, data in self.files.items()])

    def sizes(self, folder: str) -> dict[str, int]:
        return {name: len(self.files[f"{folder}/{name}"]) for name in self.names(folder)}

    def versions(self, folder: str) -> dict[str, str]:
        return {name: str(crc32(self.files[f"{folder}/{name}"])) for name in self.names(folder)}

    def names(self, folder: str) -> list[str]:
        prefix = f"{folder}/"
        return sorted(name.removeprefix(prefix) for name in self.files if name.startswith(prefix))

    def read(self, name: str) -> bytes:
        if name not in self.files:
            raise FileNotFoundError(name)
        return self.files[name]

    def write(self, name: str, data: bytes) -> None:
        if self.files_max is not None and len(self.files) >= self.files_max:
            raise OSError(errno.ENOSPC, "No space left on device", name)
        self.files[name] = bytes(data)

    def create(self, name: str, data: bytes) -> None:
        if name not in self.files:
            self.write(name, data)
        elif self.files[name] != data:
            raise FileExistsError(errno.EEXIST, "File exists with other contents", name)

    def delete(self, name: str) -> None:
        self.files.pop(name, None)

    def delete_all(self, names: Sequence[str]) -> None:
        for name in names:
            self.delete(name)


class SimBackups:
    """The backups in one in-memory store. Every method may raise ViolationError.

    It also checks that a prune works in a full store, and never deletes the last complete copy of a queue.
    """

    def __init__(self, choose: random.Random) -> None:
        self.keep = 1
        """How many backups a prune keeps."""
        self._choose = choose
        self._store = MemoryStore()
        self._repository = BackupRepository(self._store)

    def has(self, manifest: Manifest) -> bool:
        return manifest.name in self._repository.backups()

    async def create(self, client: AsyncClient, progress: Progress = no_progress) -> Manifest:
        """Make a backup, and prune the older ones. Raises: RaftqError."""
        manifest = await create(client, self._repository, progress=progress)
        self._prune(client)
        return manifest

    def _prune(self, client: AsyncClient) -> None:
        """Prune, usually with the store full. First delete the locks of killed commands, as an operator would."""
        store, repository, before = self._store, self._repository, self._whole_queues()
        store.delete_all([f"locks/{name}" for name in store.names("locks")])
        has_space = self._choose.randrange(_SPACE_ONE_IN) == 0
        store.files_max = None if has_space else len(store.files) - 2
        try:
            prune(repository, self.keep, client._outside)  # noqa: SLF001
        except OSError as error:
            raise ViolationError(f"prune cannot free space: {error}") from None
        store.files_max = None
        # `incomplete` names the queues that the newest backup does not have in full.
        needs_older_backup = before.intersection(repository.manifest().incomplete)
        lost = needs_older_backup - self._whole_queues()
        if lost:
            raise ViolationError(f"prune has deleted the last complete copy of {min(lost)}")

    def _whole_queues(self) -> set[str]:
        """The queues that some backup has in full. Raises: Corrupted if one lacks a file."""
        found, repository = set[str](), self._repository
        sizes = repository.sizes()
        for manifest in map(repository.manifest, repository.backups()):
            check_present(manifest, sizes)
            found |= {each.name for each in manifest.queues}.difference(manifest.incomplete)
        return found

    async def restore(self, site: Cluster, manifest: Manifest, names: Mapping[str, str] | None = None) -> None:
        """Restore these queues under their new names; by default all, and the users."""
        attempt = partial(self._restore, manifest, names)
        with during("restore"):  # Any error of raftq in the block is a violation.
            await repeated(partial(OperatorCommand(OPERATOR, site).run, attempt))

    async def begin_restore(
        self, site: Cluster, manifest: Manifest, queue: str, names: Mapping[str, str] | None = None
    ) -> None:
        """Kill a restore as soon as the target cluster has the queue, and then try to send to that queue."""

        async def send(client: AsyncClient) -> None:
            with suppress(*EXPECTED, QueueNotFound):
                await client.send(queue, STRAY)

        with during("restore"):
            await OperatorCommand(OPERATOR, site).interrupt(
                partial(self._restore, manifest, names), partial(knows, site, queue)
            )
            await OperatorCommand(OPERATOR, site, timeout=_HASTY_SECONDS).run(send)

    async def _restore(self, manifest: Manifest, names: Mapping[str, str] | None, client: AsyncClient) -> None:
        await restore(
            client,
            self._repository,
            manifest,
            names=names,
            skip_existing=True,
            accept_clock=True,  # The source's clock may have jumped ahead.
            if_expired="shift" if manifest.cut_at % 2 else "expire",  # A repeated restore makes the same choice.
        )
