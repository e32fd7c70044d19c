"""A client and a node that are too far apart refuse each other, and the program hears of it at once."""

from contextlib import nullcontext

import pytest
from fake_server import K, run

from raftq.base.wire import handshake
from raftq.errors import UnsupportedVersion

FEATURES_OF_0_8_0 = ("detours", "prefetch", "failures", "credit", "progress", "skipped", "room", "sparse")


async def submit(client):
    async with client.producer("orders") as producer:
        await (await producer.submit(b"x"))


async def consume(client):
    async with client.consumer("orders") as consumer:
        await anext(aiter(consumer))


async def read(client):
    await anext(aiter(client.reader("orders")))


CALLS = {
    "send": lambda client: client.send("orders", b"x"),
    "receive": lambda client: client.receive("orders", wait=20),
    "status": lambda client: client.status(),
    "submit": submit,
    "consume": consume,
    "read": read,
}


async def refusal(cluster, call):
    cluster.create_queue("orders")
    began = cluster.loop.time()
    with pytest.raises(UnsupportedVersion) as raised:
        async with cluster.client() as client:
            await CALLS[call](client)
    assert cluster.loop.time() - began < 0.5
    assert raised.value.outcome == "not_applied"
    return str(raised.value)


@pytest.mark.parametrize("call", CALLS)
def test_an_older_node_is_refused_before_any_request(call):
    async def scenario(cluster):
        for node in cluster.nodes.values():
            node.features = FEATURES_OF_0_8_0
        cluster.nodes["n3"].kill()
        assert "is older than raftq 0.9.0; upgrade the cluster first" in await refusal(cluster, call)
        assert set(cluster.n1.heard) == {K.HELLO}

    run(scenario, nodes=3)


@pytest.mark.parametrize("call", CALLS)
def test_a_nodes_refusal_of_the_handshake_is_not_retried(call):
    async def scenario(cluster):
        cluster.n1.refuse[K.HELLO] = [UnsupportedVersion("upgrade the client")] * 100
        assert await refusal(cluster, call) == "upgrade the client"

    run(scenario)


@pytest.mark.parametrize(("features", "expected"), [((), False), ((handshake.RELEASE,), True)])
def test_a_connection_knows_whether_its_node_is_of_this_release(features, expected):
    async def scenario(cluster):
        cluster.n1.features = (handshake.ARRIVAL, *features)
        async with cluster.client() as client:
            assert (await client._router.to_any(1)).names_release is expected

    run(scenario)


@pytest.mark.parametrize(("level", "may_join"), [(8, False), (9, True)])
def test_a_node_joins_a_cluster_of_the_last_release_only_at_a_live_level(level, may_join):
    request = {"name": "n2", "incarnation": 1, "cluster": "", "host": "n2", "port": 1, "labels": {}}

    async def scenario(cluster):
        cluster.n1.features = (handshake.ARRIVAL,)
        cluster.level = level
        async with cluster.client() as client:
            with nullcontext() if may_join else pytest.raises(UnsupportedVersion, match="raise-level 9"):
                await client.cluster.join(request | {"feature_level": 10})
        assert ("join_node" in [each["do"] for each in cluster.controls]) is may_join

    run(scenario)
