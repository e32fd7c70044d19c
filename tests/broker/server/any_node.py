"""Publishes by hand through whichever simulated node serves a queue."""

import contextlib

from raftq.base.wire.errors import NotLeader
from raftq.errors import RaftqError


def begun(world, partitions=3):
    client = world.connect("n1")
    queue = client.create("q", partitions=partitions)
    for partition in range(partitions):
        client.publish(queue, [b"%d" % partition] * 5, partition=partition)
    return queue


def publish_somewhere(world, queue, partition=0):
    """Publish at whatever node serves it now, as a client would."""
    for _ in range(100):
        for name in world.nodes:
            with contextlib.suppress(RaftqError, NotLeader):
                return world.connect(name).publish(queue, [b"more"], partition=partition)
        world.run(0.1)
    raise AssertionError("nobody serves the partition")
