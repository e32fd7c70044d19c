"""Runs nodes and scripts as processes of a chosen version: a tree that holds a `raftq` package."""

import asyncio
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import format_address, free_addresses

LEVELS = {
    "94e7496": 1,
    "8541a1b": 2,
    "4ecd4dd1": 3,
    "3ae7be90": 4,
    "6ac28c56": 5,
    "fb499aa4": 6,
    "35f4cdef": 7,
    "daa6897f": 8,
    "1adfc8adc": 9,
}
"""The commit of each release from 0.1.0 on, with its highest feature level."""
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH = RELEASES = tuple(LEVELS)
LAST = RELEASES[-1]
LAST_LEVEL = LEVELS[LAST]
HERE = Path(__file__).resolve().parent
CURRENT = HERE.parents[1]
WAIT_SECONDS = 90


def since(commit):
    """That release and all later ones."""
    return RELEASES[RELEASES.index(commit) :]


def spawn(tree, *arguments, **options):
    environment = {**os.environ, "PYTHONPATH": str(tree)}
    command = [sys.executable, *map(str, arguments)]
    return subprocess.Popen(command, cwd=tree, env=environment, text=True, **options)


def run_script(tree, name, *arguments, seconds=WAIT_SECONDS):
    """The standard output of a script of this directory, which must succeed."""
    with spawn(tree, HERE / name, *arguments, stdout=subprocess.PIPE) as process:
        try:
            output, _ = process.communicate(timeout=seconds)
        finally:
            process.kill()
    assert process.returncode == 0, output
    return output


def run_django(tree, action, url, *prefixes):
    """Runs `compat_django.py` with the wall clock of this process."""
    run_script(tree, "compat_django.py", action, url, time.time_ns(), *prefixes)


@contextmanager
def clock_set_to(wall_ns):
    """A context in which the nodes and clients of this process see another, running, wall clock."""
    real, shift = time.time_ns, wall_ns - time.time_ns()

    def shifted():
        return real() + shift

    # Nodes read past mocks of `time.time_ns`.
    with mock.patch("time.time_ns", shifted), mock.patch("raftq.base.env.clock._wall_nanos", shifted):
        yield


def wait_for(what, condition):
    """The scripts that the last release runs import this module, so it cannot use `waiting.until`."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)


class Nodes:
    """A cluster of node processes; a context manager that kills what still runs.

    With `certificates`, a directory of `raftq tls init`, it uses TLS, and its clients need RAFTQ_TLS_CA.
    """

    def __init__(self, root, count, program=("-m", "raftq"), certificates=None):
        self.program = program
        self.certificates = certificates
        self.scheme = "raftqs" if certificates else "raftq"
        self.root = root
        self.names = [f"n{number + 1}" for number in range(count)]
        free = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2 * count))
        addresses = [format_address(address) for address in free]
        self.listen = dict(zip(self.names, addresses[:count], strict=True))
        self.members = ",".join(map("=".join, zip(self.names, addresses[count:], strict=True)))
        self.url = f"{self.scheme}://" + ",".join(self.listen.values())
        self.login = ""
        """The `user:password@` with which `status` asks."""
        self.processes = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.kill()
            process.wait()

    def start(self, name, tree, *options):
        arguments = ["--name", name, "--data", self.root / name, "--listen", self.listen[name]]
        arguments += ["--cluster", self.members, "--groups", 2, *options]
        if self.certificates:
            for option, file in (("--tls-ca", "ca.pem"), ("--tls-cert", "node.pem"), ("--tls-key", "node.key")):
                arguments += [option, self.certificates / file]
        with (self.root / f"{name}.log").open("a") as log:
            process = spawn(tree, *self.program, "node", *arguments, stdout=log, stderr=log)
        self.processes[name] = process
        return process

    def stop(self, name):
        self.processes[name].terminate()
        assert self.processes[name].wait(WAIT_SECONDS) == 0, self.log(name)

    def log(self, name):
        return " ".join((self.root / f"{name}.log").read_text().split())

    def status(self, name):
        """The node's own view; empty while it does not answer."""
        assert self.processes[name].poll() is None, self.log(name)
        try:
            with raftq.Client(f"{self.scheme}://{self.login}{self.listen[name]}", timeout=2) as client:
                status = client.status()
        except raftq.RaftqError:
            return {}
        return status if status["node"] == name else {}

    def files(self, name):
        """The content of a data directory, without its lock file."""
        paths = (self.root / name).rglob("*")
        return {path: path.read_bytes() for path in paths if path.is_file() and path.name != "lock"}
