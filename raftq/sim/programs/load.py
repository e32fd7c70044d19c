"""Runs rounds of simulated programs, each in a new process, beside rival producers and an operator."""

import asyncio
import random
from collections.abc import Sequence
from typing import Final

from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import CLIENT_PORT, SimCluster
from raftq.sim.deployment.users import EVERYTHING, Grants
from raftq.sim.environment.process import Process
from raftq.sim.environment.slow_link import SimSlowLink
from raftq.sim.environment.task import SimTask
from raftq.sim.programs.activities import ACTIVITIES
from raftq.sim.programs.closing import WARNINGS
from raftq.sim.programs.model import FALLBACK, LASTING, RECREATED, ClientModel, Disruption
from raftq.sim.programs.operator import QueueOperator
from raftq.sim.programs.program import Activity, ClientProgram
from raftq.sim.programs.rivals import RivalInstance, check_rivals
from raftq.sim.workloads.side_load import SideLoad, watched

TIMEOUTS: Final = (1.5, 1.5, 4.0)
PROGRAM_HOSTS: Final = ("app1", "app2")
_RIVAL_HOSTS: Final = ("rival1", "rival2", "rival3")
_DISTANT_US: Final = 5_000
"""The delay of the first rival's requests, which lets another overtake it."""
_LINK_BYTES: Final = 10_000_000
_EXIT_SECONDS: Final = 0.1
_ROUND_PAUSE_SECONDS: Final = 3.0


class ProgramLoad(SideLoad):
    """The workload. It assumes an outage throughout, unless its owner changes `model.disruption`."""

    name = "programs"
    queues = LASTING

    def __init__(self, cluster: SimCluster, choose: random.Random, activities: Sequence[Activity] = ACTIVITIES) -> None:
        super().__init__(cluster, choose)
        self.model = ClientModel(cluster.loop.time)
        self.counters = self.model.counters
        self._activities = activities
        self._has_versions = not cluster.setup.needs_upgrade
        self._process, client = self._connect()
        self._operator = QueueOperator(client, self.model, choose)
        for host in PROGRAM_HOSTS + _RIVAL_HOSTS:
            cluster.add_machine(host)
        for node in cluster.nodes:
            cluster.fabric.lines[_RIVAL_HOSTS[0], node] = SimSlowLink(
                delay_us=_DISTANT_US, bytes_per_second=_LINK_BYTES, buffer_bytes=_LINK_BYTES
            )

    @property
    def grants(self) -> Grants:
        return {self.name: dict.fromkeys(LASTING + RECREATED, EVERYTHING)}

    async def start(self) -> None:
        await self.create_queues()
        rounds = self._repeat(self.run_round, _ROUND_PAUSE_SECONDS)
        self._tasks.append(watched(asyncio.create_task(rounds)))

    async def create_queues(self) -> None:
        await self._process.spawn(self._operator.create_queues(has_versions=self._has_versions))

    async def change_queues(self) -> None:
        await self._process.spawn(self._operator.change_queues())

    async def drain_jobs(self) -> None:
        await self._process.spawn(self._operator.drain_jobs())

    async def run_round(self, node: str | None = None) -> None:
        """Run programs to their ends. With `node`, they are given only its address."""
        programs = [self._run_program(host, node) for host in PROGRAM_HOSTS]
        await together([*programs, self._run_rivals(), self.change_queues()])

    def _start_program(self, host: str, node: str | None = None) -> tuple[Process, ClientProgram]:
        cluster, choose = self._cluster, self._choose
        nodes = [node] if node else choose.sample(cluster.nodes, len(cluster.nodes))
        addresses = ",".join(f"{name}:{CLIENT_PORT}" for name in nodes)
        process, outside = cluster.machine(host).start()
        client = process.call(
            AsyncClient,
            f"raftq://{cluster.setup.login(self.name)}{addresses}",
            outside=outside,
            timeout=choose.choice(TIMEOUTS),
            dead_letter_queue=choose.choice((None, FALLBACK)),
        )
        program = ClientProgram(
            client, self.model, choose, reuses_buffers=choose.randrange(4) > 0, has_versions=self._has_versions
        )
        process.context.run(WARNINGS.set, program.warnings)
        return process, program

    async def _run_program(self, host: str, node: str | None) -> None:
        process, program = self._start_program(host, node)
        # A client that always did everything would never be idle, or without a session.
        count = self._choose.randint(1, 2 * len(self._activities))
        activities = self._choose.sample(self._activities, min(count, len(self._activities)))
        await process.spawn(program.run(activities))
        await asyncio.sleep(_EXIT_SECONDS)
        self._check_nothing_is_left(process, program)
        self._cluster.machine(host).kill()

    def _check_nothing_is_left(self, process: Process, program: ClientProgram) -> None:
        tasks = [each for each in asyncio.all_tasks() if isinstance(each, SimTask)]
        left = [task.get_stack()[0].f_code.co_qualname for task in tasks if task.process is process]
        if left:
            self.model.report("task left", f"a closed client still runs {sorted(left)}")
        if self.model.worst_since(program.began) is Disruption.NONE:
            for node in self._cluster.nodes:
                if self._cluster.fabric.reset_connections(process.name, node):
                    self.model.report("connection left", f"a closed client is connected to {node}")

    async def _run_rivals(self) -> None:
        hosts = self._choose.sample(_RIVAL_HOSTS, self._choose.randint(2, 3))
        name = f"shared-{self._choose.getrandbits(64)}"
        started = map(self._start_program, hosts)
        rivals = {process: RivalInstance(program, name) for process, program in started}
        keys = list(self._operator.partition_keys.values())
        await together(process.spawn(rival.open()) for process, rival in rivals.items())
        await together(process.spawn(rival.write(keys)) for process, rival in rivals.items())
        check_rivals(self.model, list(rivals.values()))
        for host in hosts:
            self._cluster.machine(host).kill()

    async def read_back(self) -> None:
        """Complete `model.violations` from what the queues hold."""
        await self._process.spawn(self._operator.read_everything())
        self.model.check_end()

    async def _check_end(self) -> None:
        await self.read_back()
        if self.model.violations:
            raise ViolationError("; ".join(self.model.violations.values()))
