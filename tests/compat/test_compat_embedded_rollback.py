"""An application with embedded nodes is deployed with this release, and rolled back, on a backlog."""

import asyncio
import json
import sys
from contextlib import ExitStack
from subprocess import PIPE

import pytest
from compat_embedder import QUEUES
from compat_processes import CURRENT, HERE, spawn

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.limits import SNAPSHOT_EVERY_ENTRIES
from raftq.embedded.address import free_addresses

pytestmark = pytest.mark.cluster
needs_hosts = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2 and 127.0.0.3")
CONSUMED = ("plain", "keyed")


class Application:
    """The replicas of `compat_embedder.py`, and a ledger of what they were told to store."""

    def __init__(self, root, count, stack):
        self.stack = stack
        self.replicas = {}
        self.stored = []
        self.consumed = {queue: [] for queue in QUEUES}
        self.arguments = {"n1": {"data": str(root / "n1")}}
        if count > 1:
            client, peer = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2))
            hosts = {f"n{number}": f"127.0.0.{number}" for number in range(1, count + 1)}
            seeds = [f"{name}={host}:{peer.port}" for name, host in hosts.items()]
            for name, host in hosts.items():
                own = {"name": name, "data": str(root / name), "listen": f"{host}:{client.port}"}
                self.arguments[name] = own | {"seeds": seeds}

    def start(self, tree, *names, **options):
        for name in names:
            arguments = json.dumps(self.arguments[name] | options)
            replica = spawn(tree, HERE / "compat_embedder.py", arguments, stdin=PIPE, stdout=PIPE)
            self.replicas[name] = self.stack.enter_context(replica)
            self.stack.callback(replica.kill)
        for name in names:
            assert self.replicas[name].stdout.readline(), f"{name} did not start"

    def deploy(self, tree, *, kill=False, **options):
        """Replaces one replica at a time, and works through each new one."""
        for name, replica in self.replicas.items():
            if kill:
                replica.kill()
            replica.stdin.close()
            assert replica.wait(90) == 0 or kill
            self.start(tree, name, **options)
            self.work(name, 300)

    def ask(self, name, *command):
        print(json.dumps(command), file=self.replicas[name].stdin, flush=True)
        return json.loads(self.replicas[name].stdout.readline())

    def work(self, name, count):
        bodies = [f"order {len(self.stored) + number}" for number in range(count)]
        self.ask(name, "store", bodies)
        self.stored += bodies
        for queue in CONSUMED:
            self.consumed[queue] += self.ask(name, "consume", queue, count // 10)

    def check_and_drain(self):
        for queue in QUEUES:
            left = len(self.stored) - len(self.consumed[queue])
            assert self.ask("n1", "waiting", queue) == left, queue
            if queue in CONSUMED:
                found = self.consumed[queue] + self.ask("n1", "consume", queue, left)
            else:
                found = self.ask("n1", "read", queue)
            assert sorted(found) == sorted(self.stored), queue


@pytest.fixture
def application(tmp_path):
    with ExitStack() as stack:
        yield lambda count: Application(tmp_path, count, stack)


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=needs_hosts)])
def test_the_last_release_finds_every_message_again(application, release, count):
    app = application(count)
    app.start(release, *app.arguments)
    app.work("n1", 5000)
    app.deploy(CURRENT)
    if count == 1:  # The old release must also read a snapshot of the new one.
        app.ask("n1", "churn", SNAPSHOT_EVERY_ENTRIES)
    app.deploy(release, kill=count == 1)
    app.check_and_drain()
