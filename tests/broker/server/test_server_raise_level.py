"""A new cluster starts at the newest level. An upgraded one goes there at once when told to, with all its logs."""

import asyncio

import pytest
from support.server_world import ServerCluster

from raftq.base.limits import BALLAST_BYTES, FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.errors import StorageFull, UnsupportedVersion
from raftq.log.storage import disk_space


def log_levels(world):
    return {group.machine.level for node in world.nodes.values() for group in node.host.groups.values()}


def node_levels(world):
    return {node.host.identity.level for node in world.nodes.values()}


def restart(world, *names, **config):
    world.config = config
    for name in names:
        world.kill(name)
        world.start(name)
        world.run(2)


async def fill(client):
    await client.create_queue("q", partitions=3)
    await client.send_many("q", [b"waits"] * 10)


async def waiting(client):
    return (await client.describe_queue("q")).ready


async def raise_level(client):
    return await client.cluster.raise_level(FEATURE_LEVEL)


@pytest.fixture
def upgraded():
    with ServerCluster(groups=3, max_feature_level=LOWEST_LIVE_LEVEL) as world:
        world.carry_out(fill)
        restart(world, *world.names)
        yield world


@pytest.mark.parametrize("names", [("n1",), ("n1", "n2", "n3")])
def test_a_new_cluster_starts_at_the_highest_level_in_every_log(names):
    with ServerCluster(*names, groups=3) as world:
        world.carry_out(fill)
        world.run(1)
        assert (node_levels(world), log_levels(world)) == ({FEATURE_LEVEL}, {FEATURE_LEVEL})


def test_an_upgraded_cluster_does_not_rise_at_once(upgraded):
    upgraded.run(60)
    assert (node_levels(upgraded), log_levels(upgraded)) == ({LOWEST_LIVE_LEVEL}, {LOWEST_LIVE_LEVEL})
    restart(upgraded, *upgraded.names, max_feature_level=LOWEST_LIVE_LEVEL)
    assert upgraded.carry_out(waiting) == 10


def test_a_request_raises_every_log_and_later_ones(upgraded):
    assert upgraded.carry_out(raise_level) == FEATURE_LEVEL
    upgraded.carry_out(lambda client: client.create_queue("later", dedicated=True))
    upgraded.until(lambda: log_levels(upgraded) == {FEATURE_LEVEL})
    assert upgraded.carry_out(waiting) == 10
    assert upgraded.carry_out(raise_level) == FEATURE_LEVEL
    assert upgraded.carry_out(lambda client: client.cluster.raise_level(2)) == FEATURE_LEVEL


def test_a_confirmed_request_outlasts_the_node_that_took_it(upgraded):
    upgraded.carry_out(raise_level)
    upgraded.kill(upgraded.leader(0))
    upgraded.until(lambda: log_levels(upgraded) == {FEATURE_LEVEL})


@pytest.mark.parametrize("state", ["down", "pinned"])
def test_a_request_is_refused_and_forgotten_while_a_node_cannot_follow(upgraded, state):
    if state == "down":
        upgraded.kill("n2")
        upgraded.run(2)
    else:
        restart(upgraded, "n2", max_feature_level=LOWEST_LIVE_LEVEL)
    with pytest.raises(UnsupportedVersion, match="feature level 10 waits for n2;"):
        upgraded.carry_out(raise_level)
    if state == "pinned":
        upgraded.kill("n2")
    upgraded.config = {}
    upgraded.start("n2")
    upgraded.run(30)
    assert node_levels(upgraded) == {LOWEST_LIVE_LEVEL}


def test_a_level_that_no_node_knows_is_refused(upgraded):
    with pytest.raises(UnsupportedVersion, match="waits for n1, n2, n3;"):
        upgraded.carry_out(lambda client: client.cluster.raise_level(FEATURE_LEVEL + 1))


def test_a_node_that_is_told_at_its_start_waits_for_the_last_one(upgraded):
    restart(upgraded, "n3", max_feature_level=LOWEST_LIVE_LEVEL)
    restart(upgraded, "n1", raise_level_to=FEATURE_LEVEL)
    upgraded.run(30)
    assert node_levels(upgraded) == {LOWEST_LIVE_LEVEL}
    restart(upgraded, "n3")
    upgraded.until(lambda: log_levels(upgraded) == {FEATURE_LEVEL})


def test_the_requests_that_follow_a_raise_get_its_rules(upgraded):
    async def levels_at_next_sends(client):
        await raise_level(client)
        await asyncio.gather(*(client.send("q", b"next", key=b"%d" % number) for number in range(30)))
        groups = (group for node in upgraded.nodes.values() for group in node.host.groups.values())
        return {group.machine.level for group in groups if group.leading}

    upgraded.run(60)  # The leaders spread over the nodes.
    assert upgraded.carry_out(levels_at_next_sends) == {FEATURE_LEVEL}


def exhaust_disk(world, name):
    disk = world.machines[name].disk
    disk.capacity_bytes = disk.used_bytes


def test_a_request_is_refused_and_forgotten_while_a_disk_is_full(upgraded):
    follower = next(name for name in upgraded.names if name != upgraded.leader(0))
    disk = upgraded.machines[follower].disk
    capacity = disk.capacity_bytes
    exhaust_disk(upgraded, follower)
    with pytest.raises(StorageFull, match=f"feature level 10 waits for disk space on {follower};"):
        upgraded.carry_out(raise_level)
    disk.capacity_bytes = capacity
    upgraded.run(30)
    assert node_levels(upgraded) == {LOWEST_LIVE_LEVEL}
    assert upgraded.carry_out(raise_level) == FEATURE_LEVEL


def test_a_node_gives_up_its_ballast_to_follow_a_rise(upgraded):
    restart(upgraded, "n2", ballast_bytes=BALLAST_BYTES)
    upgraded.until(lambda: disk_space.PATH in upgraded.machines["n2"].disk.paths())
    exhaust_disk(upgraded, "n2")
    restart(upgraded, "n1", raise_level_to=FEATURE_LEVEL)
    upgraded.until(lambda: log_levels(upgraded) == {FEATURE_LEVEL})
