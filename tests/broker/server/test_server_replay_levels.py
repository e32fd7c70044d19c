"""No reader replays past a feature level that it does not know."""

import pytest
from support.server_world import ServerCluster

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import UnsupportedVersion
from raftq.log import machine
from raftq.log.log_replay import Replay


async def create_queue(client):
    await client.create_queue("ordered", ordering="key", priorities=2, partitions=1)
    await client.send("ordered", b"ordinary", key=b"a", priority=0)


@pytest.mark.parametrize("number", [0, 1])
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
    assert replay_all().level == FEATURE_LEVEL
    monkeypatch.setattr(machine, "FEATURE_LEVEL", LOWEST_LIVE_LEVEL)
    with pytest.raises(UnsupportedVersion, match=rf"cannot replay entry .* level {FEATURE_LEVEL} .* upgrade raftq"):
        replay_all()


@pytest.mark.parametrize("group", [0, 1])
def test_a_tool_of_the_last_level_reads_a_log_until_the_cluster_rises(group):
    with ServerCluster("n1", groups=1, max_feature_level=LOWEST_LIVE_LEVEL) as world:
        world.carry_out(create_queue)
        extent = {"do": "log_extent", "group": group, "level": LOWEST_LIVE_LEVEL}
        assert world.connect().control(**extent)["level"] == LOWEST_LIVE_LEVEL
        world.kill("n1")
        world.config = {"raise_level_to": FEATURE_LEVEL}
        world.start()
        world.until(lambda: world.group("n1", group).machine.level == FEATURE_LEVEL)
        with pytest.raises(UnsupportedVersion, match=f"level {FEATURE_LEVEL}; upgrade raftq"):
            world.connect().control(**extent)
