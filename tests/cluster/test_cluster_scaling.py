"""Growing and shrinking on real sockets and disks, through the commands that an operator uses."""

import asyncio
import json
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from cluster_load import Load
from typer.testing import CliRunner

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.cli.main import app
from raftq.embedded import Node
from raftq.embedded.address import free_addresses
from raftq.errors import AccessDenied, AuthenticationFailed, ClusterMismatch

PASSWORD = "a-test-password"
RAFTQ = (sys.executable, "-m", "raftq")


def as_user(node, user):
    return node.url.replace("://", f"://{user}:{PASSWORD}@")


def test_embedded_nodes_join_a_secured_cluster_and_the_first_one_is_removed(tmp_path):
    tls, data = tmp_path / "tls", tmp_path / "data"
    files = {"tls_cert": tls / "node.pem", "tls_key": tls / "node.key", "tls_ca": tls / "ca.pem"}
    env = {"RAFTQ_TLS_CA": str(files["tls_ca"])}

    def run(*words, status=0):
        result = CliRunner().invoke(app, list(map(str, words)), env=env)
        assert result.exit_code == status, result.output
        return result.output

    run("tls", "init", tls, "--hosts", "127.0.0.1")
    with ExitStack() as stack:
        first = stack.enter_context(Node("n1", data=data / "n1", admin_password=PASSWORD, **files))
        client = stack.enter_context(first.client(timeout=30))
        client.create_queue("q")
        client.send("q", b"kept")
        client.create_user("app", password=PASSWORD)
        for url, error in ((first.url, AuthenticationFailed), (as_user(first, "app"), AccessDenied)):
            with pytest.raises(error, match="cannot join"):
                stack.enter_context(Node("n2", data=data / "n2", join=url, **files))
        for name in ("n2", "n3", "n4"):
            node = stack.enter_context(Node(name, data=data / name, join=as_user(first, "admin"), **files))
            node.ready()
        env["RAFTQ_URL"] = as_user(node, "admin")
        with pytest.raises(ClusterMismatch, match="already has a node named 'n2'"):
            stack.enter_context(Node("n2", data=tmp_path / "twin", join=as_user(first, "admin"), **files))
        assert "nothing was changed" in run("cluster", "drain", "n1", "--dry-run")
        assert "is balanced" in run("cluster", "rebalance", "--wait")
        assert "moving to" in run("cluster", "status")
        assert "n1 is removed" in run("cluster", "remove", "n1", "--wait")
        assert "was removed" in str(first.failed())
        client.cluster.wait()
        assert "n3 leads group 1" in run("cluster", "transfer", 1, "n3")
        assert "1800 s" in run("cluster", "configure", "--down-timeout", "30m")
        assert run("cluster", "what-if", "n2", "n3", status=1).endswith(" q\n")
        assert json.loads(run("cluster", "wait-to-stop", "n2", "--json")) == {"node": "n2"}
        assert "join another node first" in run("cluster", "remove", "n2", status=1)
        assert [message.body for message in client.receive("q", wait=10)] == [b"kept"]
    run("log", "verify", data)
    assert "no replica from n4" in run("log", "verify", data / "n2", data / "n3", status=1)


async def command(*words, status=0):
    done = await asyncio.to_thread(
        subprocess.run, [*RAFTQ, *map(str, words)], capture_output=True, text=True, timeout=300
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stderr if status else done.stdout


class Machines:
    """Node processes, started as the manual says."""

    def __init__(self, root, addresses):
        self.root, self.addresses = root, iter(addresses)
        self.processes, self.urls = {}, {}

    def words(self, name, join=None):
        """Every start is at new addresses."""
        listen, peer = str(next(self.addresses)), str(next(self.addresses))
        self.urls[name] = f"raftq://{listen}"
        words = ["node", "--name", name, "--data", str(self.root / name), "--listen", listen]
        return [*words, "--peer-listen", peer, *(("--join", self.urls[join]) if join else ())]

    async def start(self, name, join=None):
        with (self.root / f"{name}.log").open("a") as log:
            process = self.processes[name] = await asyncio.create_subprocess_exec(
                *RAFTQ, *self.words(name, join), "--json", stdout=subprocess.PIPE, stderr=log
            )
        assert json.loads(await process.stdout.readline())["node"] == name

    async def cluster(self, through, *words):
        return json.loads(await command("cluster", *words, "--url", self.urls[through], "--json"))

    async def stop(self, *names):
        for name in names:
            if self.processes[name].returncode is None:
                self.processes[name].terminate()
            await self.processes[name].communicate()


async def grow_and_shrink(root):
    machines = Machines(root, await free_addresses(RealNetwork(), RealEntropy(), 16))
    try:
        await machines.start("n1")
        load = Load(machines.urls["n1"], seed=1)
        await load.start()
        began = time.monotonic()
        for names, voters in ((("n2", "n3"), [3] * 4), (("n4", "n5", "n6"), [5] + [3] * 6)):
            for name in names:
                await machines.start(name, join="n1")
            await machines.cluster("n1", "rebalance", "--wait")
            status = await machines.cluster("n1", "status")
            assert [len(group["voters"]) for group in status["placement"]] == voters
        for name in ("n1", "n2", "n3"):
            await machines.cluster("n4", "drain", name, "--wait")
            await machines.cluster(name, "remove", name, "--wait")
            assert await machines.processes[name].wait() == 0
        print(f"longest gap: {load.longest_gap(began, time.monotonic()):.2f} s")
        assert "was removed" in await command(*machines.words("n1"), status=1)
        before = await machines.cluster("n4", "status")
        assert [group["voters"] for group in before["placement"]] == [["n4", "n5", "n6"]] * 7
        await machines.stop("n6")
        await machines.start("n6")
        async with asyncio.timeout(60):
            peer = before["nodes"][2]["peer"]
            while peer == before["nodes"][2]["peer"]:
                peer = (await load.client.status())["nodes"][2]["peer"]
                await asyncio.sleep(0.2)
        await load.finish()
        await load.judge()
    finally:
        await machines.stop(*machines.processes)
    assert json.loads(await command("audit", root, "--json"))["verdict"] == "passed"


@pytest.mark.soak
@pytest.mark.cluster
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_one_three_six_three_processes_under_load_pass_the_audit(tmp_path):
    asyncio.run(grow_and_shrink(tmp_path))
