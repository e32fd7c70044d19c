"""The primary, the standby site, and the mirror between them. Each client host runs one process."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from raftq.client.client import AsyncClient
from raftq.host.tuning import Tuning
from raftq.metadata.records import Standby
from raftq.sim.backups.twin import QUEUES
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.setup import Setup
from raftq.sim.deployment.users import ADMIN
from raftq.sim.operators.site import Site
from raftq.sim.workloads.workload import EXPECTED
from raftq.standby.mirror import StandbyMirror

Result = TypeVar("Result")
Work = Callable[[AsyncClient, AsyncClient], Coroutine[Any, Any, Result]]
"""Takes a client of the primary and one of the standby site."""

LOAD, OPERATOR, MIRROR = HOSTS = ("c1", "c2", "c3")
WEST: Final = "w1"
RETRY_SECONDS: Final = 0.2
_DRIFT_MICROS: Final = 20_000


class Sites:
    """`east` is the primary. `west` has one node."""

    def __init__(self, east: SimCluster, seed: int, tuning: Tuning) -> None:
        self.east, self.loop = east, east.loop
        east.monitor.has_queue_models = False  # They do not know imports.
        self.west = Site(east.loop, seed, tuning, Setup(east.setup.has_users))
        self.west.fabric = east.fabric
        self.west.bootstrap([WEST], groups=2)
        self.mirror: StandbyMirror | None = None
        self.mirroring: asyncio.Future[None] | None = None

    def spawn(self, host: str, work: Work[Result]) -> "asyncio.Future[Result]":
        """Start a process on the host, which kills the one before it."""
        self.kill(host)
        process, outside = self.east.machine(host).start()

        async def main() -> Result:
            # The clients end with their process.
            urls = self.east.url_for(LOAD if host == LOAD else ADMIN), self.west.url
            east, west = (AsyncClient(url, outside=outside) for url in urls)
            return await work(east, west)

        return process.spawn(main())

    def kill(self, host: str) -> None:
        if self.east.machine(host).is_up:
            self.east.machine(host).kill()

    def start_mirror(self) -> None:
        """A service manager restarts it if a cluster is unavailable. Any other exit fails the run."""

        async def follow(east: AsyncClient, west: AsyncClient) -> None:
            self.mirror = StandbyMirror(east, west, "*")
            await repeated(self.mirror.run)

        self.mirroring = self.spawn(MIRROR, follow)

    def standby_time(self) -> int:
        """The virtual time at which the primary was as the pipeline's standbys are; 0 if one has no copy."""
        server = self.west.servers.get(WEST)
        metadata = server.metadata.machine if server else None
        rows: list[Standby | None] = [
            metadata.standbys.get(queue.queue)
            if metadata and (queue := metadata.queue_by_name(name))
            else None
            for name in QUEUES
        ]
        times = [row.cut_at if row and row.generation and not row.move else 0 for row in rows]
        return min(times) and self.virtual_time(min(times))

    def virtual_time(self, wall: int) -> int:
        """Just before the standby site's clock showed that time."""
        return self.loop.now - (self.west.machine(WEST).clock.wall() - wall) - _DRIFT_MICROS


async def repeated(work: Callable[[], Awaitable[Result]]) -> Result:
    """Repeat the work after the errors that faults can cause."""
    while True:
        with suppress(*EXPECTED):
            return await work()
        await asyncio.sleep(RETRY_SECONDS)
