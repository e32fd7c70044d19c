"""A simulated cluster that loses disks, with the commands of the recovery runbooks."""

from functools import partial
from itertools import count

from raftq import AsyncClient
from raftq.base.placement import partition_for
from raftq.broker.server import Address, NodeConfig
from raftq.embedded.readiness import not_ready
from raftq.errors import InvalidArgument, RaftqError
from raftq.log.host import Member
from raftq.sim.environment.hardware import Hardware
from raftq.sim.operators import recovery_runbooks
from support.server_world import CLIENT_PORT, PEER_PORT, SHORT_LOGS, ServerCluster


class Disaster(ServerCluster):
    """`size` initial members, and the queue "q" with a partition in every group."""

    def __init__(self, size, *, seed=1, tuning=SHORT_LOGS, **options):
        self.options = options
        names = [f"n{number}" for number in range(1, size + 1)]
        super().__init__(*names, seed=seed, start=False, tuning=tuning)
        self.operator = Hardware(self.loop, self.fabric, "operator", seed=seed)
        self.servers = self.nodes
        self.url = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in names)
        self.sent = {}
        """The partition of each acknowledged body."""
        self.start()
        self.new_client()
        self.until(lambda: self.is_ready() and len(self.metadata.groups()) > size)
        self.call(self.client.create_queue("q", partitions=size))
        self.groups_of_q = self.metadata.queue_by_name("q").groups

    def machine(self, name):
        return self.machines[name]

    def restart(self, name):
        process, environment = self.machines[name].start()
        members = tuple(Member(each, each, PEER_PORT) for each in self.names)
        listen = Address(name, CLIENT_PORT)
        config = NodeConfig(name, listen, members, tuning=self.tuning, **self.options)
        process.spawn(self._run(name, environment, config))

    def start(self, *names):
        for name in names or self.names:
            self.restart(name)
            self.until(lambda name=name: name in self.nodes)

    def kill(self, *names):
        for name in names:
            self.machines[name].kill()
            self.nodes.pop(name, None)

    def lose(self, *names):
        """The machines stop, and their disks are empty."""
        for name in names:
            if self.machines[name].is_up:
                self.kill(name)
            self.machines[name].disk.lose_all()

    @property
    def metadata(self):
        machines = [node.metadata.machine for node in self.nodes.values()]
        return max(filter(None, machines), key=lambda machine: machine.version)

    def hosts(self, group):
        return list(self.metadata.group(group).planned_nodes)

    def new_client(self):
        self.client = AsyncClient(self.url, outside=self.client_environment)

    def call(self, coroutine, seconds=120):
        async def caught():
            try:
                return await coroutine
            except RaftqError as error:
                return error

        task = self.client_process.spawn(caught())
        self.until(task.done, seconds)
        if isinstance(task.result(), RaftqError):
            raise task.result()
        return task.result()

    def key(self, partition):
        keys = (b"%d" % number for number in count())
        return next(key for key in keys if partition_for(key, len(self.groups_of_q)) == partition)

    def send(self, *partitions):
        """One message to each of these partitions, or to all."""
        for partition in partitions or range(len(self.groups_of_q)):
            body = b"%d" % len(self.sent)
            self.call(self.client.send("q", body, key=self.key(partition)))
            self.sent[body] = partition

    def drain(self, **options):
        found = []
        while messages := self.call(self.client.receive("q", wait=1, **options)):
            found += [message.body for message in messages]
            self.call(self.client.ack(messages))
        return sorted(found)

    def offline(self, name, work):
        return self.call(recovery_runbooks.offline(self.machines[name], work))

    def recover(self, name, groups, *, rejoins=False):
        """Stop the node, recover these groups in its directory, and start it."""
        if self.machines[name].is_up:
            self.kill(name)
        self.offline(name, partial(recovery_runbooks.recover_groups, groups=groups, rejoins=rejoins))
        self.start(name)

    def replace(self, *names):
        for name in names:
            if name not in self.nodes:
                self.start(name)
            for _ in range(50):
                try:
                    self.call(self.client.replace_node(name))
                    break
                except InvalidArgument:
                    self.run(0.2)
            self.until(lambda name=name: self.nodes[name].host.identity.state == "active")

    def follow_runbook(self, lost, **options):
        survivors = [name for name in self.names if name not in lost]
        outcome = self.call(
            recovery_runbooks.recover_cluster(self, self.operator, survivors=survivors, lost=lost, **options)
        )
        if outcome.is_whole:
            self.new_client()
        return outcome

    def is_ready(self):
        return not any(map(not_ready, self.nodes.values()))

    def check_works(self, *, without=()):
        """Every node is ready, all but the bodies `without` are delivered, and so are new ones."""
        for _ in range(120):
            self.run(0.25)
            if self.is_ready() and not any(group.is_changing for group in self.metadata.groups()):
                break
        assert {name: why for name, node in self.nodes.items() if (why := not_ready(node))} == {}
        assert [group for group in self.metadata.groups() if group.is_changing] == []
        self.send()
        assert self.drain() == sorted(set(self.sent) - set(without))
        self.call(self.client.create_queue("new", partitions=len(self.groups_of_q)))
        self.call(self.client.delete_queue("q"))
