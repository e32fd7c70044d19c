"""Clients beyond what the open-file limit allows are refused; the others are not affected."""

from dataclasses import replace

from support.server_world import ServerCluster

from raftq.broker.server.access.quotas import connection_limit
from raftq.errors import Busy


def test_excess_connections_are_refused_until_others_close():
    with ServerCluster("n1") as world:
        wire = world.connect()
        queue = wire.create("jobs")
        context = world.nodes["n1"].context
        context.config = replace(context.config, open_files=300)
        limit = connection_limit(300, groups=2, members=1)
        idle = [world.connect() for _ in range(limit - 1)]
        excess = world.raw()
        world.until(lambda: excess.lost)
        assert isinstance(excess.error(), Busy)
        assert "ulimit -n" in str(excess.error())
        wire.publish(queue, [b"still served"])
        idle[0].transport.close()
        world.run(0.1)
        assert world.connect().ping()
