"""A simulated cluster that gains and loses nodes."""

from raftq.broker.server import Address, Node, NodeConfig
from raftq.broker.server.routing.router import voter_nodes
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.log.host import Member
from raftq.sim.environment.hardware import Hardware
from support.server_world import CLIENT_PORT, PEER_PORT, ServerCluster

BODIES = [b"%d" % number for number in range(12)]


class Growing(ServerCluster):
    """A world that takes more machines, with one client that knows only n1."""

    def boot(self, host, *, join="n1", name=None, **options):
        """Start a node, and raise what it is refused with."""
        name = name or host
        if host not in self.machines:
            self.machines[host] = Hardware(self.loop, self.fabric, host, seed=1)
        process, environment = self.machines[host].start()
        options = {"members": (Member(name, host, PEER_PORT),), "tuning": self.tuning} | options
        config = NodeConfig(name, Address(host, CLIENT_PORT), is_joining=bool(join), **options)

        async def send(request, seconds):
            url = f"raftq://{join}:{CLIENT_PORT}"
            async with AsyncClient(url, timeout=seconds, outside=environment) as client:
                return await client.cluster.join(request)

        async def start():
            node = Node(environment, config, on_failure=self.failures.append)
            await (node.join.run(node.start, send) if join else node.start())
            self.nodes[host] = node

        try:
            self.call(start(), process)
        except RaftqError:
            self.machines[host].kill()
            raise

    def call(self, coroutine, process=None, seconds=120):
        async def caught():
            try:
                return await coroutine
            except RaftqError as error:
                return error

        task = (process or self.client_process).spawn(caught())
        self.until(task.done, seconds)
        if isinstance(task.result(), RaftqError):
            raise task.result()
        return task.result()

    def fill(self):
        self.client = AsyncClient(f"raftq://n1:{CLIENT_PORT}", outside=self.client_environment)
        self.admin = self.client.cluster
        self.call(self.client.create_queue("q", partitions=3))
        for body in BODIES:
            self.call(self.client.send("q", body, key=body))
        return self

    def grow(self, *names):
        for name in names:
            self.boot(name)
        self.run(0.5)
        self.call(self.admin.rebalance())
        self.call(self.admin.wait())

    def remove(self, *names):
        for name in names:
            self.call(self.admin.remove(name))
        for name in names:
            self.call(self.admin.wait(name))
            if name in self.nodes:
                self.until(lambda name=name: self.nodes[name].stopped)
                self.kill(name)

    def voters(self):
        groups = [each.group for each in self.nodes[self.leader(0)].metadata.machine.groups()]
        return [voter_nodes(self.group(self.leader(group), group)) for group in groups]

    def check_messages(self):
        found = []
        while messages := self.call(self.client.receive("q", wait=1)):
            found += [message.body for message in messages]
        assert sorted(found) == sorted(BODIES)

    def files(self, name):
        disk = self.machines[name].disk
        return sorted(disk.paths()), disk.used_bytes
