"""The load and the checks of the tests with real nodes, against simulated nodes that crash or lose their disks."""

import asyncio
from contextlib import contextmanager

import pytest
from cluster_load import Load, assert_replicas_equal
from support.growing_world import Growing
from support.server_world import CLIENT_PORT

from raftq.embedded.readiness import not_ready
from raftq.errors import InvalidArgument

pytestmark = pytest.mark.simulation


class LoadedCluster(Growing):
    def url_of(self, *names):
        return "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in names)

    def until_ready(self):
        self.until(lambda: not any(map(not_ready, self.nodes.values())), 100)

    def until_more_is_acked(self):
        sent = self.load.sent
        self.until(lambda: max(self.load.acked, default=0) > sent, 100)


@contextmanager
def under_load(seed):
    """Yield three nodes. Afterwards, nothing is lost or doubled, and the replicas are equal."""
    with LoadedCluster(seed=seed) as world:
        world.load = Load(world.url_of(*world.names), seed=seed)
        world.call(world.load.start())
        yield world
        world.call(world.load.finish())
        world.call(assert_replicas_equal(world, outside=world.client_environment))
        world.call(world.load.judge())
        assert world.failures == []


def test_all_nodes_killed_at_once_come_back_with_everything():
    with under_load(seed=3) as world:
        for _ in range(2):
            world.until_more_is_acked()
            for name in world.names:
                world.kill(name)
            world.run(0.2)
            world.start()
            world.until_ready()


async def replace_until_refused(client, reason):
    """Ask for the replacement of n3 until it is refused for this reason. Return the answers before that."""
    answers = []
    while True:
        try:
            answers.append(await client.replace_node("n3"))
        except InvalidArgument as error:
            if reason in str(error):
                return answers
        await asyncio.sleep(0.1)


def test_a_node_whose_disk_is_gone_is_replaced_under_load():
    with under_load(seed=5) as world:
        client = world.load.client
        world.run(0.3)
        assert world.call(replace_until_refused(client, "is up")) == []
        world.kill("n3")
        world.wipe("n3")
        world.call(replace_until_refused(client, "no replacement for node"))
        world.start("n3")
        # It is accepted as soon as the new directory has asked, and in work until all groups have changed.
        answers = world.call(replace_until_refused(client, "is up"))
        assert 0 in answers[0]
        assert len(answers[-1]) <= len(answers[0])
        world.until_ready()
        world.kill("n2")
        world.until_more_is_acked()  # There is a quorum only if the new directory counts.
        world.start("n2")
        world.until_ready()
