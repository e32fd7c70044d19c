"""A node says which of its settings an existing cluster does not take, and how to change them."""

import asyncio
import inspect
from unittest.mock import Mock

import pytest
from support.server_world import ServerCluster

from raftq.base.addresses import Address
from raftq.broker.server import ignored_settings
from raftq.broker.server.context import GivenSettings
from raftq.cli.servers.node import OPTIONS
from raftq.cli.servers.node_settings import NodeSettings
from raftq.embedded import Node

NOT_SETTINGS = {"as_json", "with_parent", "is_supervised"}


@pytest.fixture
def log(monkeypatch):
    monkeypatch.setattr(ignored_settings, "_log", Mock())
    return ignored_settings._log


def logged(log):
    return [call.kwargs["reason"] for call in log.warning.call_args_list]


def restart(world, name="n1", **given):
    """Returns the node's warnings after a start with these settings."""
    world.kill(name)
    world.config = world.config | {"given": GivenSettings(**given)}
    world.start(name)
    return warnings(world, name)


def warnings(world, name="n1"):
    world.run(5)
    return world.connect(name).control(do="status")["warnings"]


def configure(world, **settings):
    async def change(client):
        await client.cluster.configure(**settings)
        await asyncio.sleep(5)

    world.carry_out(change)


def test_every_setting_is_classified():
    names = {*OPTIONS, *NodeSettings.__struct_fields__, *inspect.signature(Node).parameters}
    assert names - NOT_SETTINGS == set(ignored_settings.TREATMENTS)


@pytest.mark.parametrize(
    ("first", "setting", "value"),
    [
        ({"replication_factor": 3}, "replication_factor", 1),
        ({"replication_factor": 1}, "replication_factor", 3),
        ({"groups": 2}, "groups", 4),
    ],
)
def test_a_difference_is_reported_until_its_command_has_run(log, first, setting, value):
    with ServerCluster(**first) as world:
        world.leader(1)
        assert restart(world) == restart(world, **first) == []
        [warning] = restart(world, **{setting: value})
        option = setting.replace("_", "-")
        assert warning.endswith(f" run: raftq cluster configure --{option} {value}")
        configure(world, **{setting: value})
        assert warnings(world) == []
        # The log is replayed from the value that differed.
        assert restart(world, **{setting: value}) == []
    assert logged(log) == [warning]


def test_a_new_cluster_takes_its_settings_without_a_warning(log):
    given = GivenSettings(replication_factor=1, groups=5)
    with ServerCluster(groups=5, replication_factor=1, given=given) as world:
        assert warnings(world) == logged(log) == []
        configure(world, replication_factor=3)
        assert len(warnings(world)) == 1
        assert len(logged(log)) == 3


def test_a_node_that_was_down_during_the_change_does_not_warn(log):
    with ServerCluster() as world:
        world.leader(1)
        world.kill("n3")
        configure(world, replication_factor=1)
        world.config = {"given": GivenSettings(replication_factor=1)}
        world.start("n3")
        assert warnings(world, "n3") == logged(log) == []


def test_no_command_is_offered_that_would_be_refused():
    with ServerCluster("n1", groups=2, replication_factor=1) as world:
        world.leader(1)
        factor, groups = restart(world, replication_factor=3, groups=1)
    assert "or add 2 nodes, then run: raftq cluster configure" in factor
    assert groups.endswith("groups cannot be removed, so start it without --groups")


def test_a_new_peer_address_is_taken_and_more_groups_need_more_nodes():
    moved = Address("n1", 8)
    with ServerCluster("n1") as world:
        world.leader(1)
        world.config["new_peer_address"] = moved
        [groups] = restart(world, groups=2, peer_address=moved)
        assert "or add 2 nodes, then run" in groups
        assert restart(world, peer_address=moved) == []
        assert world.nodes["n1"].host.identity.member("n1").port == 8


def test_a_command_that_drops_replicas_says_so():
    with ServerCluster() as world:
        world.leader(1)
        [warning] = restart(world, replication_factor=1)
    assert "or accept that a lost disk loses messages, then run" in warning


def test_groups_that_wait_for_more_nodes_are_reported():
    with ServerCluster("n1") as world:
        world.leader(1)
        [warning] = restart(world, groups=2)
        assert "or add 2 nodes, then run: raftq cluster configure --groups 2" in warning
        configure(world, groups=2)
        assert len(world.nodes["n1"].host.groups) == 2
        assert warnings(world) == [warning]
        assert restart(world, groups=1) == []
