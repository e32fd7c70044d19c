"""Current federated clients keep their layouts fresh while the home cluster is upgraded from 0.3.0."""

import asyncio

import pytest
from compat_processes import CURRENT, THIRD, WAIT_SECONDS, Nodes, wait_for

from raftq import AsyncFederatedClient
from raftq.base.placement.federation import Layout

pytestmark = pytest.mark.cluster


@pytest.mark.campaign("count")
@pytest.mark.parametrize("count", [1, 2])
def test_layouts_stay_fresh_through_an_upgrade_of_the_home_cluster(tree_of, count, tmp_path):
    async def change(writer, readers, part, revision):
        layout = Layout({"a": part}, ("a",))
        revision = await writer._registry.write("q", revision, layout)
        async with asyncio.timeout(WAIT_SECONDS):
            for reader in readers:
                while (await reader._registry.lookup("q")).layout != layout:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        return revision

    async def scenario(nodes):
        urls = [f"raftq://{address}" for address in nodes.listen.values()]
        async with (
            AsyncFederatedClient(nodes.url, timeout=WAIT_SECONDS) as writer,
            AsyncFederatedClient(urls[0], timeout=WAIT_SECONDS) as one,
            AsyncFederatedClient(urls[-1], timeout=WAIT_SECONDS) as two,
        ):
            await writer.add_cluster("a", nodes.url)
            revision = 0
            for step, name in enumerate([None, *nodes.names]):
                if name:
                    await asyncio.to_thread(nodes.stop, name)
                    nodes.start(name, CURRENT)
                for part in range(3):
                    revision = await change(writer, [one, two], 3 * step + part, revision)
                if step in (0, count):  # In between, it depends on which nodes accept and lead.
                    assert [each._registry._follows("q") for each in (one, two)] == [bool(step)] * 2

    with Nodes(tmp_path, count) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(THIRD))
        for name in nodes.names:
            wait_for("level 3", lambda name=name: nodes.status(name).get("feature_level") == 3)
        asyncio.run(scenario(nodes))
