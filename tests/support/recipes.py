"""Follows the manual's recipes without root, with one shell for each machine.

Commands and units are used as written, except for their places: a machine is a directory and an
address 127.0.0.x, and the ports are free ones. `recipe_stand_ins.sh` lists what is not real.
"""

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import free_addresses
from support.contrib_processes import kill

ROOT = Path(__file__).resolve().parents[2]
STAND_INS = Path(__file__).with_name("recipe_stand_ins.sh").read_text()
INSTALL_COMMAND = 'python3 -m venv env; env/bin/pip install ./raftq; PATH="$PWD/env/bin:$PATH"'
NODES = ("n1", "n2", "n3")
_NAMES = ("server", *NODES, "n4", "queues", "monitor", "workstation")
_ADDRESSES = {name: f"127.0.0.{number}" for number, name in enumerate(_NAMES, 1)}
_PORTS = ("7400", "7500", "7600", "7700", "9324")

needs_programs = pytest.mark.skipif(
    not all(map(shutil.which, ("bash", "curl", "openssl"))), reason="needs bash, curl and openssl"
)


def text_of(link):
    """The text of an operator's page, or of one section with its subsections if the link has an anchor."""
    page, _, anchor = link.partition("#")
    text = (ROOT / "docs/operating" / page).read_text()
    sections = {
        title.lower().replace("'", "").replace(" ", "-"): body
        for level in ("##", "###")
        for title, body in re.findall(rf"(?ms)^{level} (.+?)\n(.*?)(?=^(?:##|{level}) |\Z)", text)
    }
    return sections[anchor] if anchor else text


def blocks_of(link):
    """Where each block of commands is to be run, and its script."""
    blocks = re.findall(r"(?s)```sh\n# On (.+?)\n(.*?)```", text_of(link))
    assert len(blocks) == text_of(link).count("```sh") > 0
    return blocks


def follow(machines, *links, nodes=NODES):
    """Run the commands of pages or sections, and return the last block's output."""
    for link in links:
        for where, script in blocks_of(link):
            for name in nodes if where.startswith("each node") else [where.split()[-1]]:
                own = script.replace("NAME=n1 ZONE=zone-1", f"NAME={name} ZONE=zone-{name[-1]}")
                output = machines[name].run(own)
    return output


class Shell:
    """A shell that ends at the first failing command."""

    def __init__(self, home, stack, wrapper=()):
        home.mkdir()
        self.home = home
        self.shell = subprocess.Popen(
            [*wrapper, "bash", "-e"],
            cwd=home,
            env={"PATH": os.environ["PATH"], "HOME": home, "PYTHON": sys.executable},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        stack.enter_context(self.shell)
        stack.callback(kill, self.shell)

    def run(self, script):
        self.shell.stdin.write(f"{{\n{script}\n}} </dev/null\necho; echo FINISHED\n")
        self.shell.stdin.flush()
        output = ""
        while (line := self.shell.stdout.readline()) != "FINISHED\n":
            assert line, f"{self.home.name} failed:\n{script}\n{output}\n{self.logs()}"
            output += line
        return output

    def logs(self):
        return "\n".join(path.read_text()[-2_000:] for path in self.home.glob("*.log"))


class LocalMachine(Shell):
    """A new machine with a checkout. Its home is also its root directory."""

    def __init__(self, home, stack, ports):
        super().__init__(home, stack)
        self._ports = ports
        for path in ("etc/systemd/system", "etc/prometheus", "raftq", "../roots"):
            (home / path).mkdir(parents=True, exist_ok=True)
        link = home.parent / "roots" / _ADDRESSES[home.name]
        link.unlink(missing_ok=True)
        link.symlink_to(home)
        for name in ("raftq", "examples"):
            (home / "raftq" / name).symlink_to(ROOT / name)
        shutil.copytree(ROOT / "deploy", home / "raftq/deploy")
        for path in (home / "raftq/deploy/systemd").rglob("*.*"):
            if path.is_file():
                path.write_text(self.localized(path.read_text()))
        super().run(f"ROOT={shlex.quote(str(home))}\n{STAND_INS}")
        if home.name == "workstation":
            self.run(INSTALL_COMMAND)

    def localized(self, text):
        name = self.home.name
        text = re.sub(r"raftqs://\S+", lambda url: url[0].replace(".com", ".com:7400"), text)
        text = text.replace("$NAME.example", f"{name}.example")
        text = text.replace("RAFTQ_CLOCK_WAIT=1m", "RAFTQ_CLOCK_WAIT=0")  # It may have no NTP.
        text = text.replace("0.0.0.0:9324", "queues.example.com:9324")
        text = text.replace("0.0.0.0", _ADDRESSES[name])
        text = re.sub(r"(\w+)\.example\.com", lambda host: _ADDRESSES[host[1]], text)
        text = re.sub(r"(?<=:)\d{4}\b", lambda port: self._ports[port[0]], text)
        return re.sub(r"(?<!\w)/(etc|opt|var|mnt)/", self._directory, text)

    def _directory(self, found):
        return f"{self.home.parent if found[1] == 'mnt' else self.home}{found[0]}"

    def run(self, script):
        return super().run(self.localized(script))


class Site(dict):
    """Machines by name. They share /mnt."""

    def __init__(self, directory, stack):
        self._directory = directory
        self._stack = stack
        free = free_addresses(RealNetwork(), RealEntropy(), len(_PORTS), reservations=stack)
        ports = [str(address.port) for address in asyncio.run(free)]
        self._ports = dict(zip(_PORTS, ports, strict=True))
        self.update((name, self._new(name)) for name in _NAMES if name != "queues")

    def _new(self, name):
        return LocalMachine(self._directory / name, self._stack, self._ports)

    def destroy(self, *names):
        """Kill the machines' processes, delete their disks, and put new machines in their place."""
        for name in names:
            self[name].run("kill -KILL ${pids[@]}; wait")
            machine = self.pop(name)
            kill(machine.shell)
            shutil.rmtree(machine.home)
            self[name] = self._new(name)


def in_shop(machine, code):
    """Run Python code beside the example shop's worker, with its login and its database."""
    program = shlex.quote(f"from fastapi_jobs import *\n{code}")
    return machine.run(f"""(
        set -a; . /etc/raftq/services.env; cd /var/lib/raftq-worker
        env -u RAFTQ_USER -u RAFTQ_PASSWORD RAFTQ_TOKEN_FILE=/etc/raftq/worker.token \
          PYTHONPATH=/opt/app "$PYTHON" -c {program}
    )""").strip()


def place_order(machine):
    """Order from the shop, wait until the worker has charged it, and return the job's id."""
    code = """
job = jobs.get(place_order().headers["location"].removeprefix("/jobs/"))
assert job.result(timeout=90) == PRICE
assert sql("SELECT DISTINCT state FROM orders") == [("paid",)]
print(job.id)
"""
    return in_shop(machine, code).split()[-1]
