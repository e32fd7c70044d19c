"""Cancelling ready messages in a cluster: the permission, the opt-in to its level, and moves."""

import pytest
from support.secured_world import SecuredWorld

from raftq import AccessDenied


def test_it_needs_both_permissions_and_follows_a_move():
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
        assert world.call(cancel, "both") == 1

        world.call(lambda client: client.cluster.move_partition("jobs", 0, 3 - group))
        assert world.call(lambda client: client.cancel("jobs", [(0, 1), (0, 2)], ready=True)) == 2
        received = world.call(lambda client: client.receive("jobs", max_messages=10))
        assert [message.body for message in received] == [b"0"]
        assert world.failures == []
