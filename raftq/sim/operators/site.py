"""A simulated cluster as an operator sees it (a site): machines with a command line, a disk and a process.

Runs of operator mistakes use it, and so do restored, promoted and recovered copies of a cluster. Unlike
`SimCluster`, a site has no Raft checkers, because copies and recoveries break their rules on purpose. Its
runs check only what clients see.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeVar

from raftq.base.env import Environment
from raftq.base.ids import Micros
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.wire import operations as ops
from raftq.broker.server import Address, Node, NodeConfig
from raftq.broker.server.given_settings import GivenSettings
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.log.host import Member
from raftq.log.host.tuning import Tuning
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import CLIENT_PORT, PEER_PORT
from raftq.sim.deployment.setup import OPEN, ClusterSetup
from raftq.sim.deployment.users import ADMIN
from raftq.sim.environment.hardware import Hardware
from raftq.sim.environment.loop import SimLoop
from raftq.sim.environment.network import Fabric

Result = TypeVar("Result")

POLL_SECONDS: Final = 0.05
WAIT_SECONDS: Final = 60

Files = dict[str, bytes]
"""A copy of a data directory."""


@dataclass(frozen=True, slots=True)
class CommandLine:
    """How a machine starts its node. `join` is the URL of --join."""

    config: NodeConfig
    join: str | None = None


class SimSite:
    """Machines by host name. `nodes` are the hosts of the cluster under test."""

    def __init__(self, loop: SimLoop, seed: int, tuning: Tuning, setup: ClusterSetup = OPEN) -> None:
        self.setup = setup  # Whether it has users, and its first feature level.
        self.loop = loop
        self.fabric = Fabric(loop, seed=seed)
        self.nodes: Sequence[str] = ()
        self.servers: dict[str, Node] = {}
        """The nodes that have started, by host."""
        self.exits: dict[str, str] = {}
        """The error with which each host's last process exited."""
        self.commands: dict[str, CommandLine] = {}
        self._seed = seed
        self._tuning = tuning
        self._machines: dict[str, Hardware] = {}

    def machine(self, host: str) -> Hardware:
        if host not in self._machines:
            self._machines[host] = Hardware(self.loop, self.fabric, host, seed=self._seed)
        return self._machines[host]

    @property
    def url(self) -> str:
        return self.url_of(self.nodes)

    def url_of(self, hosts: Sequence[str], user: str = ADMIN) -> str:
        addresses = ",".join(f"{host}:{CLIENT_PORT}" for host in hosts or self.nodes)
        return f"raftq://{self.setup.login(user)}{addresses}"

    def bootstrap(self, hosts: Sequence[str], joiners: Sequence[str] = (), *, groups: int = 0) -> None:
        """Write the command lines of a cluster whose node names are its host names."""
        self.nodes = (*hosts, *joiners)
        for host in self.nodes:
            members = [host] if host in joiners else hosts
            config = NodeConfig(
                host,
                Address(host, CLIENT_PORT),
                tuple(Member(each, each, PEER_PORT) for each in members),
                groups=groups,
                is_joining=host in joiners,
                tuning=self._tuning,
                admin_verifier=None if host in joiners else self.setup.admin_verifier,
            )
            config = self.setup.with_levels(config, is_pinned=self.setup.needs_upgrade and host == hosts[0])
            self.commands[host] = CommandLine(config, self.url_of(hosts) if host in joiners else None)

    def list_seeds(self, hosts: Sequence[str], *, replication_factor: Literal[1, 3, 5] | None = None) -> None:
        """Give these hosts one list of --seeds, for their next start. A node is named as its host up to a dot."""
        self.nodes = hosts
        seeds = tuple(Member(host.partition(".")[0], host, PEER_PORT) for host in hosts)
        for seed in seeds:
            config = NodeConfig(
                seed.name,
                Address(seed.host, CLIENT_PORT),
                seeds,
                has_seeds=True,
                replication_factor=replication_factor or 3,
                given=GivenSettings(replication_factor=replication_factor),
                tuning=self._tuning,
            )
            self.commands[seed.host] = CommandLine(config)

    def copy_command_line(self, source: str, host: str, *, announces: bool) -> None:
        """Give `host` the command line of `source`, with its own addresses.

        With `announces`, the node registers its new peer address with the cluster; otherwise it
        only binds it.
        """
        line, peers = self.commands[source], Address(host, PEER_PORT)
        config = replace(
            line.config,
            listen=Address(host, CLIENT_PORT),
            peer_listen=peers,
            new_peer_address=peers if announces else None,
        )
        self.commands[host] = replace(line, config=config)

    def point_join(self, host: str, hosts: Sequence[str]) -> None:
        """If the host's command line has --join, make it name these hosts."""
        if self.commands[host].join is not None:
            self.commands[host] = replace(self.commands[host], join=self.url_of(hosts))

    # --- Processes -----------------------------------------------------------------------------

    def start(self, *hosts: str) -> None:
        for host in hosts:
            self.loop.record("start", host)
            self.exits.pop(host, None)
            process, environment = self.machine(host).start()
            process.spawn(self._run(host, environment))

    def restart(self, node: str) -> None:
        self.start(node)

    async def _run(self, host: str, environment: Environment) -> None:
        line = self.commands[host]

        async def send(request: ops.Join, seconds: float) -> ops.Joined:
            assert line.join is not None
            async with AsyncClient(line.join, timeout=seconds, outside=environment) as client:
                return await client.cluster.join(request)

        def connect(seed: str, seconds: float) -> AsyncClient:
            return AsyncClient(self.url_of([seed]), timeout=seconds, outside=environment)

        try:
            node = Node(environment, line.config, on_failure=lambda error: self._exit(host, error))
            if line.config.has_seeds:
                await node.join.run_with_seeds(node.start, connect)
            else:
                await (node.join.run(node.start, send) if line.join else node.start())
        except RaftqError as error:
            self._exit(host, error)
        else:
            if not node.stopped:
                self.servers[host] = node

    def _exit(self, host: str, error: BaseException) -> None:
        if not isinstance(error, RaftqError):
            raise error
        process = self.machine(host).process

        def end() -> None:
            if self.machine(host).process is process:
                self.loop.record(f"exits: {error}", host)
                server = self.servers.get(host)
                self.kill(host)
                self.exits[host] = str(error)
                # A rival is a separate cluster that a wiped node has founded by mistake. This one has no queues.
                if server is not None and server.host.guard.is_unused_rival:
                    self.start(host)  # As `raftq node` does by itself.

        self.loop.call_at_us(self.loop.now, end, context=contextvars.Context())

    def kill(self, *hosts: str) -> None:
        for host in hosts:
            self.servers.pop(host, None)
            if self.machine(host).is_up:
                self.loop.record("kill", host)
                self.machine(host).kill()

    def power_loss(self, host: str) -> None:
        self.loop.record("power loss", host)
        self.servers.pop(host, None)
        self.machine(host).power_loss()

    async def stop(self, host: str) -> None:
        """A graceful shutdown."""
        process, server = self.machine(host).process, self.servers.get(host)
        if process is not None and server is not None:
            stopping = process.spawn(server.stop())
            await self.until(f"{host} to stop", stopping.done)
        self.kill(host)

    async def upgrade(self) -> None:
        """Restart the node that pins the feature level, and wait until all have the newest one."""
        for host in self.nodes:
            line = self.commands[host]
            if line.config.max_feature_level < FEATURE_LEVEL:
                config = replace(line.config, max_feature_level=FEATURE_LEVEL)
                self.commands[host] = replace(line, config=config)
                await self.stop(host)
                self.start(host)

        def is_upgraded(host: str) -> bool:
            return host in self.servers and self.servers[host].host.identity.level >= FEATURE_LEVEL

        await self.until("the newest feature level", lambda: all(map(is_upgraded, self.nodes)))

    def jump_wall(self, node: str, by: Micros) -> None:
        self.machine(node).clock.jump_wall(by)

    # --- Disks ---------------------------------------------------------------------------------

    def copy(self, host: str) -> Files:
        """A file system snapshot; the node may be running."""
        self.loop.record("is copied", host)
        disk = self.machine(host).disk
        return {path: disk.contents(path) for path in disk.paths()}

    def restore(self, host: str, files: Files) -> None:
        """Replace the contents of a stopped node's disk. An empty `files` wipes it."""
        self.loop.record("gets a copy" if files else "is wiped", host)
        disk = self.machine(host).disk
        disk.lose_all()
        for path, data in files.items():
            directory = path.rpartition("/")[0]
            disk.make_directory(directory)
            file = disk.open(path, create=True)
            file.write(0, (data,))
            file.sync_now()
            file.close()
            disk.sync_directory(directory)

    # --- Waiting, and clients ------------------------------------------------------------------

    async def until(self, what: str, condition: Callable[[], object], *, seconds: int = WAIT_SECONDS) -> None:
        """Wait until `condition` holds. Raises: ViolationError after `seconds`."""
        for _ in range(round(seconds / POLL_SECONDS)):
            if condition():
                return
            await asyncio.sleep(POLL_SECONDS)
        raise ViolationError(f"timed out after {seconds} s waiting for {what}; exits: {self.exits}")

    async def call(
        self, what: str, action: Callable[[AsyncClient], Awaitable[Result]], hosts: Sequence[str] = ()
    ) -> Result:
        """Run `action` with new clients until it succeeds. Raises: ViolationError."""
        process, environment = self.machine("operator").start()
        errors: list[RaftqError] = []

        async def retry() -> Result:
            while True:
                try:
                    async with AsyncClient(self.url_of(hosts), outside=environment) as client:
                        return await action(client)
                except RaftqError as error:
                    errors[:] = [error]
                    await asyncio.sleep(0.2)

        task = process.spawn(retry())
        try:
            await self.until(what, task.done)
        except ViolationError as violation:
            raise ViolationError(f"{violation}; last error: {errors}") from None
        finally:
            self.machine("operator").kill()
        return task.result()

    def is_linked(self, host: str) -> bool:
        return host in self.servers and bool(self.servers[host].host.links.peer_levels)

    def is_settled(self, hosts: Sequence[str] = ()) -> bool:
        """Whether all nodes are linked, and every group has a leader and its final replicas."""
        hosts = hosts or self.nodes
        return all(host in self.servers and _is_settled(self.servers[host], hosts) for host in hosts)


def _is_settled(server: Node, hosts: Sequence[str]) -> bool:
    machine, host = server.metadata.machine, server.host
    if machine is None or len(host.links.up()) != len(hosts) - 1 or len(machine.groups()) < 2:
        return False
    own = [each for each in machine.groups() if each.replica_on(host.identity.name)]
    return not any(each.is_changing for each in machine.groups()) and all(
        each.group in host.groups and host.groups[each.group].leader_node for each in own
    )
