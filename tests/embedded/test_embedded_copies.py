"""Relocation and wiped members, with real sockets and files and the real command."""

import asyncio
import json
import shutil
from contextlib import AsyncExitStack, suppress

import pytest
from typer.testing import CliRunner

from raftq import AsyncClient
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.cli.main import app
from raftq.embedded import Node
from raftq.embedded.address import free_addresses
from raftq.errors import ClusterMismatch, RaftqError

NAMES = ("n1", "n2", "n3")


async def addresses():
    found = await free_addresses(RealNetwork(), RealEntropy(), len(NAMES))
    return dict(zip(NAMES, map(str, found), strict=True))


def test_addresses_that_are_not_bound_yet_are_not_given_out_again():
    found = [each for _ in range(16) for each in asyncio.run(addresses()).values()]
    assert len(set(found)) == 48


class Grown(AsyncExitStack):
    """n1 founds the cluster and the others join it. None is told its peer port."""

    def __init__(self, root, listen):
        super().__init__()
        self.root, self.listen, self.nodes = root, listen, {}

    async def start(self, *names, **options):
        for name in names:
            given = options or ({} if name == "n1" else {"join": self.listen["n1"]})
            node = Node(name, data=self.root / name, listen=self.listen[name], groups=1, **given)
            self.nodes[name] = node
            self.push_async_callback(node.stop)
            await node.start()

    async def call(self, action, *names):
        """Retries while the cluster is not in a state to do it."""
        url = ",".join(self.listen[name] for name in names or NAMES)
        async with asyncio.timeout(40):
            while True:
                with suppress(RaftqError):
                    async with AsyncClient(url, timeout=3) as client:
                        return await action(client)
                await asyncio.sleep(0.1)

    async def grow(self):
        await self.start("n1")
        await self.call(lambda client: client.create_queue("q"), "n1")
        await self.call(lambda client: client.send("q", b"kept"), "n1")
        await self.start("n2", "n3")
        await self.call(lambda client: client.cluster.rebalance())
        await self.call(lambda client: client.cluster.wait())

    async def bodies(self, *names):
        messages = await self.call(lambda client: client.receive("q", wait=10), *names)
        return [bytes(each.body) for each in messages]


async def relocate(data, members, *flags):
    cluster = ",".join(f"{name}={address}" for name, address in members.items())
    words = ["cluster", "relocate", "--data", str(data), "--cluster", cluster, *flags]
    return await asyncio.to_thread(CliRunner().invoke, app, words)


def test_a_backup_is_refused_beside_the_original_until_it_is_relocated(tmp_path):
    async def main():
        async with Grown(tmp_path / "live", await addresses()) as live:
            await live.grow()
            for node in live.nodes.values():
                node.kill()
            shutil.copytree(live.root, tmp_path / "drill")
            await live.start(*NAMES)
            await live.call(lambda client: client.create_queue("later"))
            async with Grown(tmp_path / "drill", await addresses()) as drill:
                members = await addresses()
                with pytest.raises(ClusterMismatch, match="outdated copy"):
                    await drill.start("n2", peer_listen=members["n2"])
                assert "in use" in (await relocate(live.root / "n1", members, "--yes")).stderr
                assert "--yes" in (await relocate(drill.root / "n1", members)).stderr
                done = [await relocate(drill.root / n, members, "--yes", "--json") for n in NAMES]
                [cluster] = {json.loads(each.stdout)["cluster"] for each in done}
                await drill.start(*NAMES, members=members)
                assert await drill.bodies() == [b"kept"]
                status = await drill.call(lambda client: client.status())
                assert status["cluster"] == cluster
                assert {each["name"]: each["peer"] for each in status["nodes"]} == members
            assert await live.bodies() == [b"kept"]

    asyncio.run(main())


@pytest.mark.parametrize("name", ["n1", "n3"])
def test_a_wiped_node_comes_back_with_its_usual_arguments(tmp_path, name):
    async def main():
        async with Grown(tmp_path, await addresses()) as cluster:
            await cluster.grow()
            cluster.nodes[name].kill()
            shutil.rmtree(tmp_path / name)
            await cluster.start(name)
            await cluster.call(lambda client: client.replace_node(name), "n2")
            await cluster.call(lambda client: client.cluster.wait(), "n2")
            await cluster.nodes[name].ready()
            cluster.nodes["n2"].kill()
            assert await cluster.bodies(name) == [b"kept"]

    asyncio.run(main())


@pytest.mark.parametrize(("founder", "is_exposed"), [("n1", True), ("n3", True), ("n1", False)])
def test_a_wiped_founder_founds_no_second_cluster(tmp_path, founder, is_exposed):
    async def main():
        peer = (await addresses())[founder]
        exposed = {"peer_listen": peer.replace("127.0.0.1", "0.0.0.0"), "peer_advertise": peer, "allow_open": True}
        options = exposed if is_exposed else {}
        others = [name for name in NAMES if name != founder]
        async with Grown(tmp_path, await addresses()) as cluster:
            await cluster.start(founder, **options)
            await cluster.call(lambda client: client.create_queue("q"), founder)
            await cluster.call(lambda client: client.send("q", b"kept"), founder)
            await cluster.start(*others, join=cluster.listen[founder])
            await cluster.call(lambda client: client.cluster.rebalance())
            await cluster.call(lambda client: client.cluster.wait())
            cluster.nodes[founder].kill()
            shutil.rmtree(tmp_path / founder)
            await cluster.start(founder, **options)
            async with AsyncClient(cluster.listen[founder], timeout=1) as client:
                with pytest.raises(RaftqError):
                    await client.create_queue("lost")
            assert not list((tmp_path / founder).glob("**/group-*"))
            await cluster.call(lambda client: client.replace_node(founder), *others)
            await cluster.nodes[founder].ready()
            assert await cluster.bodies(founder) == [b"kept"]

    asyncio.run(main())


def test_a_local_founder_starts_at_once_when_its_former_peers_have_stopped(tmp_path, caplog):
    async def main():
        listen = await addresses()
        for root in (tmp_path / "first", tmp_path / "second"):
            async with Grown(root, listen) as cluster:
                await cluster.start("n1", "n2")
                await cluster.nodes["n2"].ready()

    with caplog.at_level("INFO", "raftq.server"):
        asyncio.run(main())
    assert caplog.messages
    assert "former peers" not in caplog.text
