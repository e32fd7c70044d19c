"""Cancelling ready messages in a cluster: the permission, the opt-in to its level, and moves."""

import pytest
from support.secured_world import SecuredWorld

from raftq import AccessDenied, UnsupportedVersion
from raftq.base import levels
from raftq.base.limits import LOG_LEVEL


def log_levels(world):
    return [world.group(world.leader(group), group).machine.level for group in range(3)]


@pytest.mark.usefixtures("upgraded_clusters")
def test_only_a_permitted_request_raises_the_log_and_only_in_its_group():
    async def fill(client):
        await client.create_queue("jobs")
        await client.send_many("jobs", [b"0", b"1", b"2"])
        return (await client.describe_queue("jobs")).partitions[0].group

    def cancel(client):
        return client.cancel("jobs", [(0, 1)], ready=True)

    with SecuredWorld(groups=2) as world:
        world.add_user("producer", send="jobs")
        world.add_user("consumer", receive="jobs")
        world.add_user("both", send="jobs", receive="jobs")
        group = world.call(fill)
        for user, lacking in ("producer", "receive"), ("consumer", "send"):
            with pytest.raises(AccessDenied, match=lacking):
                world.call(cancel, user)
        assert world.call(lambda client: client.cancel("jobs", [(0, 1)]), "producer") == 0
        expected = [LOG_LEVEL] * 3
        assert log_levels(world) == expected
        assert world.call(cancel, "both") == 1
        expected[group] = levels.READY_CANCELS.level
        assert log_levels(world) == expected

        world.call(lambda client: client.cluster.move_partition("jobs", 0, 3 - group))
        assert world.call(lambda client: client.cancel("jobs", [(0, 1), (0, 2)], ready=True)) == 2
        received = world.call(lambda client: client.receive("jobs", max_messages=10))
        assert [message.body for message in received] == [b"0"]
        assert world.failures == []


def test_a_cluster_that_is_held_at_level_5_refuses_it():
    class Held(SecuredWorld):
        async def _run(self, name, environment, config):
            self.settings["max_feature_level"] = 5
            await super()._run(name, environment, config)

    async def scenario(client):
        await client.create_queue("jobs")
        receipt = await client.send("jobs", b"later", delay=60)
        with pytest.raises(UnsupportedVersion, match="ready messages needs feature level 6"):
            await client.cancel("jobs", receipt, ready=True)
        return await client.cancel("jobs", receipt)

    with Held(groups=1) as world:
        assert world.call(scenario) == 1
