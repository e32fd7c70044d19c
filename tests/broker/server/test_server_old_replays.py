"""No reader replays past a feature level that it does not know, and an old archiver's entries are kept."""

import pytest
from support.leased_logs import TUNING, churn
from support.server_world import SECOND, ServerCluster

from raftq.base.wire.handshake import LEVELS
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.compat.old_replays import ARCHIVER_LEASE_MICROS
from raftq.errors import UnsupportedVersion
from raftq.log import machine
from raftq.log.log_replay import Replay

ARCHIVER = {"do": "log_lease", "lease": 7, "holder": "archive", "hold_others": True}


def connect(world, *features, name="n1"):
    connection = world.connect(name, greet=False)
    connection.greet(*features)
    return connection


async def create_queue(client):
    await client.create_queue("ordered", ordering="key", priorities=2, partitions=1)
    await client.send("ordered", b"ordinary", key=b"a", priority=0)


async def mix_priorities(client):
    await client.send("ordered", b"urgent", key=b"b", priority=1)


def check_only_old_readers_are_refused(world, name="n1"):
    with pytest.raises(UnsupportedVersion, match=r"level 8; .*upgrade raftq"):
        connect(world, name=name).control(do="log_files", group=1)
    assert connect(world, name=name).control(do="log_files", group=0)["names"]
    assert connect(world, LEVELS, name=name).control(do="log_files", group=1)["names"]


@pytest.mark.usefixtures("upgraded_clusters")
def test_an_old_reader_cannot_list_a_log_after_the_activation():
    with ServerCluster("n1", groups=1) as world:
        world.carry_out(create_queue)
        assert connect(world).control(do="log_files", group=1)["names"]
        world.carry_out(mix_priorities)
        world.until(lambda: world.group("n1", 1).machine.level == 8)
        check_only_old_readers_are_refused(world)
        with pytest.raises(UnsupportedVersion, match=r"by itself .* level 8; upgrade raftq"):
            connect(world).control(do="log_extent", group=1, level=7)


@pytest.mark.parametrize("level", [7, 8])
@pytest.mark.usefixtures("upgraded_clusters")
def test_an_activation_counts_before_it_is_applied_and_after_a_restart(level):
    with ServerCluster(groups=1) as world:
        world.carry_out(create_queue)
        name = world.leader(1)
        world.isolate(name)
        world.group(name, 1).propose(encode_activate_level(level), b"", lambda *_: None)
        for _ in range(2):
            world.run(1)
            group = world.group(name, 1)
            assert group.machine.level <= 3
            assert group.applied_index < group.log.last_index
            if level == 8:
                check_only_old_readers_are_refused(world, name)
            else:
                assert connect(world, name=name).control(do="log_files", group=1)["names"]
            world.kill(name)
            world.start(name)


@pytest.mark.usefixtures("upgraded_clusters")
def test_an_old_reader_cannot_list_a_replica_whose_level_is_unknown():
    with ServerCluster("n1", groups=1) as world:
        world.carry_out(create_queue)
        world.group("n1", 1).stop()
        check_only_old_readers_are_refused(world)


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.usefixtures("upgraded_clusters")
def test_a_replay_stops_at_an_unknown_level(monkeypatch, number):
    def replay_all():
        empty = QueueMachine() if number else MetadataMachine(identity.cluster, founders)
        replay = Replay(empty, 0, 0)
        for entry in entries:
            replay.apply(entry)
        return replay.machine

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(create_queue)
        identity = world.nodes["n1"].host.identity
        founders = identity.first_members()
        log = world.group("n1", number).log
        entries = log.held(1, log.last_index + 1, 1 << 20)
    assert replay_all().level == 3
    monkeypatch.setattr(machine, "FEATURE_LEVEL", 2)
    with pytest.raises(UnsupportedVersion, match=r"cannot replay entry .* level 3 .* upgrade raftq"):
        replay_all()


def lease_durations(world):
    return [lease.ttl_us for lease in world.nodes["n1"].context.log_leases.leases.values()]


@pytest.mark.parametrize("is_renewed", [True, False])
def test_the_entries_of_an_old_archiver_wait_for_its_successor(is_renewed):
    def restart():
        world.kill("n1")
        world.start()
        world.until(lambda: world.nodes["n1"].host.identity.level == 8)

    with ServerCluster("n1", groups=1, tuning=TUNING, max_feature_level=7) as world:
        world.carry_out(create_queue)
        connect(world).control(**ARCHIVER, ttl_us=600 * SECOND)
        assert lease_durations(world) == [600 * SECOND]
        world.config["max_feature_level"] = 8
        restart()
        if is_renewed:
            connect(world).control(**ARCHIVER, ttl_us=600 * SECOND)
        restart()
        world.carry_out(churn)
        assert lease_durations(world) == [ARCHIVER_LEASE_MICROS]
        assert world.group("n1", 1).log.extent.gone_through == 0
        connect(world, LEVELS).control(**ARCHIVER, ttl_us=600 * SECOND)
        assert lease_durations(world) == [600 * SECOND]
        connect(world, LEVELS).control(**ARCHIVER, ttl_us=2 * SECOND)
        world.until(lambda: world.group("n1", 1).log.extent.gone_through > 0)


def test_an_old_archiver_can_end_its_log_lease_and_other_readers_keep_their_duration():
    with ServerCluster("n1", groups=1) as world:
        connection = connect(world)
        connection.control(**ARCHIVER, ttl_us=600 * SECOND)
        connection.control(do="log_lease", lease=8, holder="audit", ttl_us=600 * SECOND)
        connection.control(**ARCHIVER, ttl_us=0)
        assert lease_durations(world) == [600 * SECOND]
