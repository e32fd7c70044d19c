"""Simulated clusters for the tests of `raftq cluster check`."""

import json
import subprocess
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from types import SimpleNamespace

from support.growing_world import Growing
from support.secured_world import PASSWORD
from support.server_world import CLIENT_PORT, PEER_PORT
from typer.testing import CliRunner

from raftq import AsyncClient
from raftq.broker.server import Address
from raftq.cli.framework import connect
from raftq.cli.main import app
from raftq.errors import RaftqError
from raftq.log.host import Member
from raftq.sim.environment.hardware import Hardware

RECORDERS = """
exec 3>&1
raftq() { printf '%s\\0' "$@" >&3; echo >&3; }
sudo() { raftq "$@"; }
"""


def commands_in(remedy, **variables):
    """The arguments of each command, as a shell reads them."""
    output = subprocess.check_output(["/bin/sh", "-c", RECORDERS + remedy], env=variables, text=True)
    return [line.split("\0")[:-1] for line in output.splitlines()]


class Site(Growing):
    """A cluster that the command line reaches. `hosts` and `racks` have a letter for each node."""

    def __init__(self, hosts="abc", racks="", names=(), **config):
        names = names or [f"n{number + 1}" for number in range(len(hosts))]
        super().__init__(*names, start=False, **config)
        self.hosts = dict(zip(names, hosts, strict=True))
        self.racks = dict(zip(names, racks, strict=False))
        self.login = {"user": "admin", "password": PASSWORD} if "admin_verifier" in config else {}
        for name, host in self.hosts.items():
            self.machines[name] = Hardware(self.loop, self.fabric, name, seed=1, host=host)
        self.start()
        self.run(4)

    def address(self, name, port):
        return Address(self.hosts[name], port + 100 * self.names.index(name))

    async def _run(self, name, environment, config):
        config = replace(
            config,
            listen=self.address(name, CLIENT_PORT),
            members=tuple(Member(each, *self.address(each, PEER_PORT)) for each in self.names),
            labels={"rack": self.racks[name]} if name in self.racks else {},
        )
        await super()._run(name, environment, config)

    def boot(self, name, *arguments, **options):
        """The wall clock of a new simulated machine begins at the time at which the others began."""
        if name not in self.machines:
            machine = self.machines[name] = Hardware(self.loop, self.fabric, name, seed=1)
            machine.clock.jump_wall(self.loop.now)
        return super().boot(name, *arguments, **options)

    def follower(self, group):
        return next(name for name in self.names if name != self.leader(group))

    def new_client(self, **login):
        url = ",".join(str(self.address(name, CLIENT_PORT)) for name in self.names)
        return AsyncClient(url, outside=self.client_environment, timeout=10, **login or self.login)

    def do(self, work, **login):
        async def connected():
            async with self.new_client(**login) as client:
                return await work(client)

        return self.call(connected())

    def raftq(self, *words):
        return CliRunner().invoke(app, words, catch_exceptions=False)

    def check(self):
        result = self.raftq("cluster", "check", "--json", "--ignore", "no_backup")
        assert result.stdout, result.stderr
        report = json.loads(result.stdout)
        assert result.exit_code == bool(report["risks"] or report["unchecked"])
        return report

    def found(self, kind="risks"):
        return [each["name"] for each in self.check()[kind]]

    def remedy(self, name, **variables):
        risks = self.check()["risks"]
        assert name in [each["name"] for each in risks]
        return commands_in(next(r["remedy"] for r in risks if r["name"] == name), **variables)

    def apply(self, commands):
        for words in commands:
            accepted = ["--ignore", "no_backup"] if words[:2] == ["cluster", "check"] else []
            result = self.raftq(*words, *accepted)
            assert result.exit_code == 0, result.output
        return result.stdout

    def fix(self, name, **variables):
        return self.apply(self.remedy(name, **variables))

    def serves_without(self, names):
        """Kill the nodes, write to the metadata and to every partition of `q`, and start them again."""

        async def write(client):
            await client.update_queue("q", labels={"without": "-".join(names)})
            for key in range(60):
                await client.send("q", b"x", key=b"%d" % key)

        for name in names:
            self.kill(name)
        try:
            self.do(write)
        except RaftqError:
            return False
        finally:
            self.start(*names)
            self.run(4)
        return True


@contextmanager
def sites(monkeypatch, tmp_path):
    """Yields a function that starts a `Site`, to which the commands then connect."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTQ_URL", "raftq://simulated")

    def started(*arguments, **config):
        site = stack.enter_context(Site(*arguments, **config))
        monkeypatch.setattr(connect, "open_client", lambda _: site.new_client())
        monkeypatch.setattr(connect, "loop", SimpleNamespace(run=site.call))
        return site

    with ExitStack() as stack:
        yield started
