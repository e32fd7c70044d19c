"""The embedding guide's service, under uvicorn, from its first replica on the last release to a kill of all.

The test does only what a deploy system does: it starts and signals processes, and deletes a volume. It keeps
its own ledger of what the service has acknowledged over HTTP.
"""

import asyncio
import fcntl
import itertools
import json
import os
import re
import shutil
import signal
import socket
import sys
import threading
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException

import pytest
from compat_processes import CURRENT, WAIT_SECONDS, wait_for
from support.contrib_processes import kill, running

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import free_addresses

SERVICE = CURRENT / "examples" / "scaling_service.py"
QUEUES = ("orders", "invoices", "emails")
SEEDS = ("n1", "n2", "n3")
NO_QUEUES = {"queues": []}


def request(address, method, path, body=None):
    """The JSON of a successful response, or None."""
    with suppress(OSError, HTTPException), closing(HTTPConnection(*address, timeout=WAIT_SECONDS)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        if response.status == 200:
            return json.load(response)
    return None


class Deployment:
    """The replicas of the service. Each has its own loopback address and volume."""

    def __init__(self, root, stack):
        self.root = root
        self.serving = {}
        """The HTTP addresses of the replicas that get traffic, by name."""
        self._stack = stack
        self._processes = {}
        client, peer = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2, reservations=stack))
        self._port, self._peer_port = client.port, peer.port

    def start(self, tree, *names, seeds=SEEDS):
        """Start replicas with the raftq of `tree`, and give them traffic once they are ready."""
        addresses = {name: self._spawn(tree, name, seeds) for name in names}
        for name, address in addresses.items():
            wait_for(name, lambda name=name, address=address: self._is_ready(name, address))
            self.serving[name] = address

    def _spawn(self, tree, name, seeds):
        environment = {
            "PYTHONPATH": str(tree),
            "NODE": name,
            "DATA": str(self.root / name),
            "LISTEN": f"{host_of(name)}:{self._port}",
            "SEEDS": ",".join(f"{each}={host_of(each)}:{self._peer_port}" for each in seeds),
        }
        with socket.create_server(("127.0.0.1", 0)) as listener, (self.root / f"{name}.log").open("a") as log:
            service = running(
                *("uvicorn", "--app-dir", SERVICE.parent, f"{SERVICE.stem}:app"),
                *("--fd", listener.fileno(), "--no-access-log"),
                env=environment,
                cwd=self.root,
                pass_fds=[listener.fileno()],
                stdout=log,
                stderr=log,
            )
            self._processes[name] = self._stack.enter_context(service)
            self._stack.callback(self.kill_all)
            return listener.getsockname()

    def _is_ready(self, name, address):
        assert self._processes[name].poll() is None, (self.root / f"{name}.log").read_text()
        return request(address, "GET", "/ready") is not None

    def stop(self, name):
        del self.serving[name]
        self._processes[name].terminate()
        self._processes[name].wait(WAIT_SECONDS)
        del self._processes[name]

    def kill(self, name):
        """Kill a replica together with its node's process, as the loss of a machine does."""
        self.serving.pop(name, None)
        process = self._processes.pop(name)
        if process.poll() is None:
            process.send_signal(signal.SIGSTOP)  # It would restart its node.
            kill_node(self.root / name)
        kill(process)

    def kill_all(self):
        for name in list(self._processes):
            self.kill(name)

    def status(self, name):
        with raftq.Client(f"raftq://{host_of(name)}:{self._port}") as client:
            return client.status()

    def has_three_copies(self):
        groups = self.status("n1")["placement"]
        return all(each["voters"] == list(SEEDS) for each in groups)


def kill_node(volume):
    """Kill the process that holds the volume's lock, if any, and wait for its end."""
    with suppress(FileNotFoundError), (volume / "lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.kill(int(lock.read()), signal.SIGKILL)
            fcntl.flock(lock, fcntl.LOCK_EX)


def host_of(name):
    return f"127.0.0.{name.removeprefix('n')}"


class Customers:
    """Sends messages through all replicas without a pause, and keeps the ledger."""

    def __init__(self, deployment):
        self._deployment = deployment
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._keep_sending)
        self.sent, self.acknowledged, self.taken = set(), set(), []

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stopping.set()
        self._thread.join()

    def _keep_sending(self):
        for turn, queue in enumerate(itertools.cycle(QUEUES)):
            if self._stopping.wait(0.05):
                return
            if addresses := list(self._deployment.serving.values()):
                self._send(addresses[turn // len(QUEUES) % len(addresses)], queue)

    def _send(self, address, queue):
        message = (queue, str(next(self._numbers)))
        self.sent.add(message)
        if request(address, "POST", f"/queues/{queue}", message[1]) is not None:
            self.acknowledged.add(message)
        return message in self.acknowledged

    def check_available(self, *names):
        """Check that exactly these replicas serve, and that each accepts a message for every queue."""
        assert sorted(self._deployment.serving) == sorted(names)
        for name, queue in itertools.product(names, QUEUES):
            assert self._send(self._deployment.serving[name], queue), (name, queue)

    def take_all(self, name, queue):
        path = f"/queues/{queue}/take"
        while bodies := request(self._deployment.serving[name], "POST", path):
            self.taken += [(queue, body) for body in bodies]
        assert bodies == []


def grow_and_shrink(deployment, customers):
    deployment.stop("n1")
    deployment.start(CURRENT, *SEEDS)
    customers.check_available(*SEEDS)
    wait_for("three copies of every group", deployment.has_three_copies)

    deployment.start(CURRENT, "n4", "n5")
    customers.check_available(*SEEDS, "n4", "n5")
    customers.take_all("n5", "emails")

    deployment.stop("n5")
    deployment.kill("n4")
    customers.check_available(*SEEDS)


@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
def test_the_service_keeps_every_message_through_its_life(release, tmp_path):
    with ExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        with Customers(deployment) as customers:
            for tree in (release, CURRENT, release, CURRENT):
                if deployment.serving:
                    deployment.stop("n1")
                deployment.start(tree, "n1", seeds=["n1"])
                is_current = deployment.status("n1")["version"] == raftq.__version__
                assert is_current == (tree is CURRENT)
                customers.check_available("n1")

            grow_and_shrink(deployment, customers)

            deployment.kill("n1")
            shutil.rmtree(tmp_path / "n1")
            customers.check_available("n2", "n3")
            deployment.start(CURRENT, "n1")
            customers.check_available(*SEEDS)

            deployment.kill_all()
            deployment.start(CURRENT, "n1", "n2")  # The new volume is needed for a majority.
            customers.check_available("n1", "n2")
            deployment.start(CURRENT, "n3")
            customers.check_available(*SEEDS)

        for name, queue in zip(SEEDS, QUEUES, strict=True):
            address = deployment.serving[name]
            wait_for("leaders", lambda at=address: request(at, "GET", "/unavailable") == NO_QUEUES)
            customers.take_all(name, queue)
    assert customers.acknowledged - set(customers.taken) == set()
    assert set(customers.taken) <= customers.sent
    assert len(customers.taken) == len(set(customers.taken))


def test_the_guide_shows_the_code_of_the_service():
    page = (CURRENT / "docs/guide/embedding-replicas.md").read_text()
    shown = re.search(r"```python\n(.*?)```", page, re.DOTALL)[1]
    assert shown in SERVICE.read_text()
