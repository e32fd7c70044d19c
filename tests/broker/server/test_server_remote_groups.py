"""Diagnostics through a node that has no replica of the group in question."""

from support.growing_world import Growing

from raftq import AsyncClient
from raftq.cli.cluster.cluster_status import unavailable
from raftq.embedded.readiness import not_ready
from raftq.past.cluster import Cluster
from raftq.past.lives import history
from raftq.past.states import queue_at


def test_diagnostics_cover_groups_on_other_nodes():
    with Growing() as world:
        world.fill().grow("n4", "n5")
        world.run(2)
        receipt = world.call(world.client.send("q", b"x"))
        partition, metadata = receipt.partition, world.nodes["n1"].metadata
        group = metadata.queue("q").groups[partition]
        hosts = metadata.nodes_of(group)
        name = min(set(world.nodes) - set(hosts))
        client = AsyncClient(f"{name}:70", outside=world.client_environment)
        source = Cluster(f"{name}:70", outside=world.client_environment)

        [event] = world.call(history(source, "q", receipt.offset, partition=partition))
        assert world.call(queue_at(source, "q", index=event.index, partition=partition))
        assert unavailable(world.call(client.status())) == []
        assert not any(map(not_ready, world.nodes.values()))
        assert "leader" not in str(world.call(client.why("q")))

        leader = world.leader(group)
        for follower in sorted(set(hosts) - {leader}):
            world.kill(follower)
        world.run(5)
        assert f"group {group} has no leader" in str(unavailable(world.call(client.status())))
        reasons = [each for each in world.call(client.why("q")) if each.code == "no_leader"]
        assert next(each.facts["since_us"] for each in reasons if each.facts["group"] == group) > 0
