"""Goal: on a real cluster, both clients and the command line say why a queue is not moving."""

import asyncio

import raftq
from raftq.embedded import Cluster


def codes(reasons):
    return [reason.code for reason in reasons]


def test_the_blocking_and_the_async_client_both_have_why(tmp_path):
    def ask_blocking(url):
        with raftq.Client(url) as client:
            client.create_queue("orders")
            before = client.why("orders")
            client.send("orders", b"x")
            return before, client.why("orders"), client.describe_queue("orders")

    async def main():
        async with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
            before, after, described = await asyncio.to_thread(ask_blocking, cluster.url)
            assert (codes(before), codes(after)) == (["empty"], ["no_consumer"])
            assert codes(await client.why("orders", subscription="default")) == ["no_consumer"]
            assert after[0].facts["ready"] == 1
            assert 0 <= described.outlook.oldest_ready_age < 10
            assert described.outlook.next_deadline is None
            await client.receive("orders")
            assert (await client.describe_queue("orders")).outlook.next_deadline > 1_700_000_000

    asyncio.run(main())


def test_why_and_status_get_reports_from_all_nodes_of_a_real_cluster(tmp_path):
    async def main():
        async with Cluster(3, data=tmp_path) as cluster, cluster.client() as client:
            await client.create_queue("orders")
            await client.send("orders", b"x")
            async with asyncio.timeout(15):
                while codes(await client.why("orders")) == ["consumers_unknown"]:  # noqa: ASYNC110 - a state without an event.
                    await asyncio.sleep(0.1)
                assert codes(await client.why("orders")) == ["no_consumer"]
                loads = [node["load"] for node in (await client.status())["nodes"]]
                assert all(load["free_bytes"] > 0 for load in loads)

    asyncio.run(main())
