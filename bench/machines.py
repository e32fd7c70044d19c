"""Machines that each run `raftq node --processes N`, imitated by loopback addresses. Linux only."""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

from raftq.base.process_names import process_name
from raftq.embedded.address import Address
from raftq.embedded.launcher.local_data import in_use

CLIENT_PORT = 17400
PEER_PORT = 17500
ADMIN_PORT = 17600
STOP_SECONDS = 60


class Machines:
    """The nodes n1, n2, … with their data and logs in `directory`. Leaving the block kills them."""

    def __init__(self, directory: Path, count: int = 3) -> None:
        self.directory = directory
        # Each process has a subnet of its own, so that the ports can be the same in parallel runs.
        subnet = f"127.{1 + os.getpid() // 256 % 250}.{os.getpid() % 256}"
        self.hosts = {f"n{number}": f"{subnet}.{number}" for number in range(1, count + 1)}
        self.supervisors: dict[str, subprocess.Popen[bytes]] = {}
        self._ports: set[Address] = set()

    @property
    def addresses(self) -> str:
        """The first process of each machine, as a client's URL lists them."""
        return ",".join(f"{host}:{CLIENT_PORT}" for host in self.hosts.values())

    @property
    def cluster(self) -> str:
        """The value of --cluster."""
        return ",".join(f"{name}={host}:{PEER_PORT}" for name, host in self.hosts.items())

    def admin_addresses(self, name: str, processes: int) -> dict[str, Address]:
        """The admin port of each process of a machine, by its name."""
        return {
            process_name(name, number): Address(self.hosts[name], ADMIN_PORT + number - 1)
            for number in range(1, processes + 1)
        }

    def options(self, name: str, processes: int) -> list[str]:
        """The options of `raftq node`, except those that say how to find the cluster."""
        host = self.hosts[name]
        return [
            *("--name", name, "--data", str(self.directory / name)),
            *("--listen", f"{host}:{CLIENT_PORT}", "--admin-listen", f"{host}:{ADMIN_PORT}"),
            *(("--processes", str(processes)) if processes > 1 else ()),
        ]

    def start(self, name: str, processes: int, *options: str) -> None:
        """Start a machine, and return at once. It gets --cluster unless `options` have --seeds."""
        members = () if "--seeds" in options else ("--cluster", self.cluster)
        command = [sys.executable, "-m", "raftq", "node", "--exit-with-parent", *members]
        for first in (CLIENT_PORT, PEER_PORT, ADMIN_PORT):
            self._ports |= {Address(self.hosts[name], first + above) for above in range(processes)}
        with self.log_path(name).open("ab") as log:
            self.supervisors[name] = subprocess.Popen(
                [*command, *self.options(name, processes), *options],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def process_ids(self, name: str) -> dict[str, int]:
        """The children of a machine's supervisor, by their names."""
        found = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                words = process.cmdline()
                is_child = "--supervised" in words and "--data" in words
                data = Path(words[words.index("--data") + 1]) if is_child else None
                if data is not None and data.is_relative_to(self.directory / name):
                    found[words[words.index("--name") + 1]] = process.pid
        return found

    def stop(self, name: str, number: int = signal.SIGTERM) -> int:
        """Signal a machine's supervisor, and return its exit status."""
        with self.supervisors.pop(name) as supervisor:
            supervisor.send_signal(number)
            return supervisor.wait(STOP_SECONDS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.supervisors):
            self.stop(name, signal.SIGKILL)
        # The children die a moment later, and until then hold the ports that the next user needs.
        deadline = time.monotonic() + STOP_SECONDS
        while self._has_remains() and time.monotonic() < deadline:
            time.sleep(0.05)

    def _has_remains(self) -> bool:
        """A dying process loses its command line before it closes its sockets."""
        return any(map(self.process_ids, self.hosts)) or bool(in_use(list(self._ports)))
