"""Creates the simulated clusters (sites) that receive copies of the primary cluster.

It also runs an operator's commands against them, each in a simulated process of its own.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

from raftq.base.ids import METADATA_GROUP
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError, UnsupportedVersion
from raftq.log.host.tuning import Tuning
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.encryption import KEYS
from raftq.sim.deployment.setup import ClusterSetup
from raftq.sim.environment.hardware import Hardware
from raftq.sim.operators.site import SimSite
from raftq.sim.workloads.workload import EXPECTED

Result = TypeVar("Result")
Cluster = SimCluster | SimSite

OPERATOR: Final = "backup-operator"
MIRROR: Final = "mirror"
JUDGE: Final = "judge"  # The host from which copies are verified.
RETRY_SECONDS: Final = 0.2
_POLL_SECONDS: Final = 0.003
_SEED_STEP: Final = 1 << 32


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
