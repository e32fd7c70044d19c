"""A cluster takes the newest feature level three days after it has last met the last release."""

from contextlib import suppress
from dataclasses import replace

import pytest
from support.server_world import NAMES, SECOND, SHORT_LOGS, ServerCluster

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL, MIB
from raftq.base.wire import handshake
from raftq.base.wire.frames import FrameKind
from raftq.cli.cluster.feature_level import feature_level_line
from raftq.errors import UnsupportedVersion
from raftq.log.host import encounters
from raftq.log.host import identity as identities
from raftq.log.host.feature_level import LevelAgreement
from raftq.log.host.transport.peers import Peers
from raftq.sim.environment.loop import SimulationError

HOUR = 3_600 * SECOND
DAY = 24 * HOUR
TUNING = replace(SHORT_LOGS, clock_confirm_us=0)
OLD, NEW = {LOWEST_LIVE_LEVEL}, {FEATURE_LEVEL}


def upgraded(*names, tuning=TUNING):
    """A cluster at the last release's level, whose nodes have just begun to support the newest."""
    world = ServerCluster(*names, groups=1, tuning=tuning, max_feature_level=LOWEST_LIVE_LEVEL)
    world.leader(1)
    del world.config["max_feature_level"]
    restart(world, *world.names)
    return world


@pytest.fixture
def world():
    with upgraded() as world:
        yield world


def restart(world, *names):
    for name in names:
        world.kill(name)
        world.start(name)
    world.run(3)


def stop(world, name):
    task = world.machines[name].process.spawn(world.nodes[name].stop())
    world.until(task.done, 60)
    world.kill(name)


def later(world, micros, *names):
    for name in names or world.names:
        world.machines[name].clock.jump_wall(micros)
    world.run(4)


def levels(world):
    hosts = [node.host for node in world.nodes.values()]
    return {host.identity.level for host in hosts} | {g.machine.level for host in hosts for g in host.groups.values()}


def line(world, name="n1"):
    return feature_level_line(world.connect(name).control(do="status"))


def old_client(world, name, features=("levels",)):
    connection = world.connect(name, greet=False)
    hello = handshake.Hello(handshake.VERSIONS, features, "raftq-python", host="billing", pid=7)
    connection.answer(FrameKind.HELLO, handshake.encode_hello(hello))
    connection.wire.welcomed()
    return connection


@pytest.fixture
def last_release(monkeypatch):
    """The names of the nodes that greet as the last release does, and that do not know the file of encounters."""
    names = set()
    fields, start = Peers._handshake_fields, LevelAgreement.start

    def old_fields(peers, *arguments, **options):
        found = fields(peers, *arguments, **options)
        return found | {"features": ("level-9",)} if peers.identity.name in names else found

    def old_start(agreement, **options):
        if agreement._links.identity.name in names:
            agreement._links.supported_level = LOWEST_LIVE_LEVEL
            agreement._encounters._store = lambda _: None
        else:
            start(agreement, **options)

    monkeypatch.setattr(Peers, "_handshake_fields", old_fields)
    monkeypatch.setattr(LevelAgreement, "start", old_start)
    return names


def test_it_rises_at_the_date_that_its_status_shows(world):
    due = world.connect("n2").control(do="status")["next_level"]["due_at_us"]
    left = due - world.machines["n2"].clock.wall()
    assert 3 * DAY - 60 * SECOND < left <= 3 * DAY
    assert "level 10 comes at" in line(world)
    later(world, left - 60 * SECOND)
    assert levels(world) == OLD
    later(world, 120 * SECOND)
    assert levels(world) == NEW
    assert line(world) == "feature level 10"
    assert not any(encounters.PATH in world.machines[name].disk.paths() for name in NAMES)


@pytest.mark.parametrize("names", [("n1",), NAMES])
def test_restarts_do_not_prolong_the_wait(names):
    with upgraded(*names) as world:
        for _ in range(5):
            later(world, 14 * HOUR)
            restart(world, *names)
        assert levels(world) == OLD
        later(world, 3 * HOUR)
        assert levels(world) == NEW


def test_a_connected_old_client_holds_it_and_the_wait_begins_when_that_leaves(world):
    client = old_client(world, "n3")
    later(world, 10 * DAY)
    assert line(world) == (
        "feature level 9; level 10 waits, because a client or tool of 0.9.0 on node n3 "
        "from billing (pid 7) is connected"
    )
    client.transport.close()
    world.run(8)
    later(world, 3 * DAY - HOUR)
    assert levels(world) == OLD
    later(world, 2 * HOUR)
    assert levels(world) == NEW


def test_a_nightly_tool_holds_it_however_briefly_it_connects(world):
    for name in (*NAMES, *NAMES):
        old_client(world, name).transport.close()
        world.run(8)
        later(world, DAY)
    assert levels(world) == OLD


@pytest.mark.parametrize("is_connected", [True, False])
def test_downtime_counts_unless_an_old_client_was_connected(is_connected):
    with upgraded("n1") as world:
        client = old_client(world, "n1")
        if not is_connected:
            client.transport.close()
            world.run(0.1)
        stop(world, "n1")
        later(world, 4 * DAY)
        world.start()
        world.run(4)
        assert levels(world) == (OLD if is_connected else NEW)


def test_a_standby_of_the_last_release_holds_it(world):
    for _ in range(4):
        world.connect("n2").control(do="note_old_standby")
        later(world, DAY)
    assert "waits, because a standby site of 0.9.0" in line(world)
    assert levels(world) == OLD


def test_clocks_that_are_ahead_do_not_end_the_way_back(world):
    later(world, 30 * DAY, "n1", "n2")
    assert levels(world) == OLD


def test_a_jump_that_is_about_to_take_effect_does_not_use_up_the_wait():
    with upgraded(tuning=SHORT_LOGS) as world:
        later(world, 4 * DAY)
        old_client(world, "n1").transport.close()
        world.run(120)
        assert levels(world) == OLD


def test_a_date_in_the_future_does_not_hold_it_for_ever():
    with upgraded(tuning=replace(TUNING, level_wait_us=60 * SECOND)) as world:
        later(world, 1_000 * DAY, "n2")
        old_client(world, "n2").transport.close()
        world.run(8)
        later(world, -1_000 * DAY, "n2")
        world.run(45)
        assert levels(world) == OLD
        world.run(20)
        assert levels(world) == NEW


def test_it_waits_for_a_member_that_is_down_pinned_or_full(world):
    world.kill("n3")
    later(world, 4 * DAY)
    assert line(world).endswith("waits, because node n3 is down")
    world.config["max_feature_level"] = LOWEST_LIVE_LEVEL
    world.start("n3")
    world.run(4)
    assert line(world).endswith("waits, because node n3 is held by max_feature_level")
    disk = world.machines["n2"].disk
    capacity, disk.capacity_bytes = disk.capacity_bytes, disk.used_bytes + 100 * MIB
    world.run(2)
    del world.config["max_feature_level"]
    restart(world, "n3")
    assert line(world).endswith("waits, because node n2 is short of disk space")
    assert levels(world) == OLD
    disk.capacity_bytes = capacity
    world.run(4)
    assert levels(world) == NEW


def test_an_old_node_holds_it(world, last_release):
    last_release.add("n2")
    restart(world, "n2")
    later(world, 4 * DAY)
    assert line(world).endswith("waits, because node n2 runs 0.9.0")
    last_release.clear()
    restart(world, "n2")
    world.run(8)
    later(world, 2 * DAY)
    assert levels(world) == OLD
    later(world, DAY + HOUR)
    assert levels(world) == NEW


def test_the_wait_begins_again_after_a_return_to_the_last_release(last_release):
    with upgraded("n1") as world:
        last_release.add("n1")
        restart(world, "n1")
        later(world, 10 * DAY)
        last_release.clear()
        restart(world, "n1")
        assert levels(world) == OLD
        later(world, 3 * DAY + HOUR)
        assert levels(world) == NEW


def test_a_replaced_member_neither_forgets_an_encounter_nor_prolongs_the_wait(world):
    later(world, 2 * DAY)
    old_client(world, "n3").transport.close()
    world.run(8)
    later(world, 2 * DAY)
    world.kill("n3")
    world.wipe("n3")
    world.start("n3")
    world.run(3)
    world.carry_out(lambda client: client.replace_node("n3"))
    world.run(10)
    assert levels(world) == OLD
    later(world, DAY + HOUR)
    assert levels(world) == NEW


def test_raise_level_means_now_and_old_clients_are_still_served(world):
    client = old_client(world, "n1")
    assert world.carry_out(lambda admin: admin.cluster.raise_level(FEATURE_LEVEL)) == FEATURE_LEVEL
    world.run(1)
    assert levels(world) == NEW
    assert client.ping()
    assert old_client(world, "n2").ping()


def test_an_older_client_is_refused_and_does_not_hold_it(world):
    later(world, 2 * DAY)
    with pytest.raises((UnsupportedVersion, AssertionError), match=r"upgrade it to raftq 0\.9\.0 or later"):
        old_client(world, "n1", features=("placement",))
    later(world, DAY + HOUR)
    assert levels(world) == NEW


def make_older(world, name):
    world.kill(name)
    process, environment = world.machines[name].start()
    identity = identities.stored(environment.disk, boot=0)
    process.call(lambda: identities.save(environment.disk, replace(identity, level=8)))
    world.machines[name].kill()


@pytest.mark.parametrize("is_paused", [False, True])
def test_an_older_directory_is_refused_unchanged_beside_an_old_node(world, last_release, monkeypatch, is_paused):
    last_release.add("n2")
    restart(world, "n2")
    if is_paused:
        world.machines["n2"].pause()
    make_older(world, "n3")
    errors, run = [], world._run

    async def noting(*arguments):
        try:
            await run(*arguments)
        except UnsupportedVersion as error:
            errors.append(str(error))

    monkeypatch.setattr(world, "_run", noting)
    disk = world.machines["n3"].disk
    before = {path: disk.contents(path) for path in disk.paths()}
    with suppress(SimulationError):  # The start waits for a silent member.
        world.start("n3")
    world.until(lambda: errors, 30)
    (error,) = errors
    assert ("may run on n2 (up but silent), at level 8" if is_paused else "runs on n2, at level 8") in error
    assert "raftq cluster raise-level 9" in error
    assert {path: disk.contents(path) for path in disk.paths()} == before
    world.machines["n3"].kill()
    world.kill("n2")
    world.start("n3")
    assert world.nodes["n3"].host.identity.level == LOWEST_LIVE_LEVEL
