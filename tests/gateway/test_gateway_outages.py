"""The dashboard's front page while the nodes of a cluster stop, one after another."""

import asyncio

import pytest
from dashboard_support import Visitor
from gateway_support import until

from raftq.embedded import Cluster
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings


@pytest.mark.cluster
def test_the_front_page_shows_dead_nodes_and_no_false_zero(tmp_path):
    async def scenario():
        async with (
            Cluster(3, data=tmp_path, groups=1) as cluster,
            serving(Settings(url=cluster.url, port=0)) as endpoint,
        ):
            visitor = Visitor(endpoint)

            async def shows(*texts):
                def has_all():
                    page = visitor.read("/ui")
                    return all(text in page for text in texts) and page

                return await asyncio.to_thread(until, has_all, seconds=60)

            await asyncio.to_thread(visitor.get, "/ui/create")
            await asyncio.to_thread(visitor.do, "/ui/create", queue="jobs")
            await asyncio.to_thread(visitor.do, "/ui/queues/jobs/send", body="x")
            assert "incomplete" not in await shows("3 of 3 nodes up", "Ready 1")
            await cluster.stop_node("n1")
            assert "No quorum" not in await shows("1 node is down n1", "Ready 1")
            await cluster.stop_node("n2")
            await shows("No quorum", "2 nodes are down", "Ready unknown", "Dead letters unknown")
            await shows("possibly incomplete", "jobs")

    asyncio.run(scenario())
