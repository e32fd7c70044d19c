"""The base class of the simulator's workloads that run beside the main one.

Each has queues, client hosts, users and final checks of its own.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from raftq.client.client import AsyncClient
from raftq.sim.deployment.cluster_setup import EVERYTHING, KEYS, Grants
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.sim_process import Process
from raftq.sim.workloads.main_workload import EXPECTED_OF_CONSUMERS

Result = TypeVar("Result")


def watched(task: "asyncio.Task[Result]") -> "asyncio.Task[Result]":
    """Let the task's exception end the run at once."""
    task.add_done_callback(asyncio.Task.result)
    return task


class SideLoad:
    """A workload. Call its methods outside any process, in this order: `start`, `stop`, `check`."""

    name: str
    """Its row in the coverage table (`checks/feature_coverage.py`), and the name of its user."""
    queues: Sequence[str]
    """The queues that last throughout the run."""

    def __init__(self, cluster: SimCluster, choose: random.Random) -> None:
        self.counters: Counter[str] = Counter()
        self.effects: dict[tuple[str, str], int] = {}
        """By queue and effect (another row of that table), the virtual time at which that was first seen."""
        self._cluster = cluster
        self._choose = choose
        self._is_ending = False
        self._tasks: list[asyncio.Task[None]] = []
        self._hosts: list[str] = []

    @property
    def grants(self) -> Grants:
        return {self.name: dict.fromkeys(self.queues, EVERYTHING)}

    async def start(self) -> None:
        """Create the queues, and begin to use them."""
        raise NotImplementedError

    def stop(self) -> None:
        """Begin no more calls."""
        self._is_ending = True

    async def check(self) -> None:
        """Wait for the last calls, make the final checks, and end the clients. Raises: ViolationError."""
        await asyncio.gather(*self._tasks)
        await self._check_end()
        for host in self._hosts:
            self._cluster.machine(host).kill()

    async def _check_end(self) -> None:
        """The final checks of a subclass."""

    def _note_effect(self, queue: str, effect: str) -> None:
        self.effects.setdefault((queue, effect), self._cluster.loop.now)

    def _connect(self, user: str | None = None, **options: Any) -> tuple[Process, AsyncClient]:
        """Start a client on a new host."""
        self._hosts.append(f"{self.name}{len(self._hosts) + 1}")
        process, outside = self._cluster.add_machine(self._hosts[-1]).start()
        url = self._cluster.url_for(user or self.name)
        client = process.call(AsyncClient, url, outside=outside, encryption_keys=KEYS, **options)
        return process, client

    def _spawn(self, process: Process, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(watched(process.spawn(work)))

    async def _repeat(self, turn: Callable[[], Awaitable[object]], pause: float) -> None:
        """Call `turn` until the end, with up to `pause` seconds between calls. Faults may fail a call."""
        while not self._is_ending:
            with suppress(*EXPECTED_OF_CONSUMERS):
                await turn()
            await asyncio.sleep(self._choose.random() * pause)
