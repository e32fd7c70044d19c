"""Releases pass old messages, which survive restarts, damage and the replacement of a replica."""

from dataclasses import replace

import pytest
from support.kept_files import EVENTS, LOSSES, TUNING, age, check_all_is_there, find
from support.server_world import CLIENT_PORT, NAMES, SECOND, ServerCluster, read_bodies

from raftq import AsyncClient
from raftq.errors import StorageFull
from raftq.log.storage.kept.kept_format import PlacementKey


def check_as_leader(world, name, check=check_all_is_there):
    def has_caught_up():
        group = world.nodes[name].host.groups.get(1)
        return group and group.raft.may_vote and group.lag.progress(group) is None

    world.until(has_caught_up, 60)
    world.run(2)
    world.group(world.leader(1), 1).transfer(name)
    world.leader(1, among=[name])
    world.carry_out(check)
    assert world.group(name, 1).leading
    assert not world.failures


@pytest.fixture
def world():
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.carry_out(age)
        world.run(5)
        yield world


def test_only_old_messages_stay_and_survive_a_power_loss(world):
    for name in world.names:
        log = world.group(name, 1).log
        assert log.compaction.base.index > log.last_index / 2
        assert 0 < log.kept.stored_bytes < 16_000
        world.nodes.pop(name)
        world.machines[name].power_loss()
    world.start()
    world.carry_out(check_all_is_there)
    assert not any(world.group(name, 1).log.damage for name in world.names)


@pytest.mark.parametrize("loss", LOSSES)
def test_a_replica_fetches_what_it_lost_while_stopped(world, loss):
    world.kill("n1")
    LOSSES[loss](world.machines["n1"].disk)
    world.start("n1")
    check_as_leader(world, "n1")


def test_a_replica_cannot_lead_from_the_moment_that_its_replay_reveals_a_loss():
    """Its snapshot is older than the first kept file, so only a later entry tells it that the file is missing."""
    with ServerCluster(groups=1, tuning=TUNING) as world:
        name = next(each for each in world.names if each != world.leader(1))
        client = AsyncClient(f"raftq://{world.leader(1)}:{CLIENT_PORT}", outside=world.client_environment)
        world.client_process.spawn(age(client))
        group = world.group(name, 1)
        world.until(lambda: group.machine.passing and group.log.compaction.base.index)
        world.kill(name)
        disk = world.machines[name].disk
        LOSSES["all"](disk)
        disk.lose_file(max(path for path in disk.paths() if path.startswith("group-1/") and "snap" in path))
        world.start(name)
        world.until(lambda: 1 in world.nodes[name].host.groups)
        group = world.group(name, 1)
        assert group.log.snapshot.index < world.group(world.leader(1), 1).machine.passing.since
        world.until(lambda: not group.log.kept.is_complete)
        assert group.raft.log.damaged


def test_a_repair_without_a_leader_resumes_as_soon_as_a_peer_returns(world):
    for name in world.names:
        world.kill(name)
    LOSSES["all"](world.machines["n1"].disk)
    world.start("n1")
    world.run(10)
    group, clock = world.group("n1", 1), world.machines["n1"].clock
    kept, fetcher = group.log.kept, group.maintenance.repair._kept_fetcher
    world.until(lambda: fetcher.deadline > clock.monotonic() + 4 * SECOND)
    assert not kept.is_complete
    world.start("n2")
    world.until(lambda: "n2" in world.nodes["n1"].host.links.up())
    world.until(lambda: kept.is_complete, 1)


def test_a_repair_does_not_wait_for_a_replica_that_its_node_has_replaced(world):
    name, peer = (each for each in world.names if each != world.leader(1))
    group, machine = world.group(name, 1), world.machines[name]
    group.nodes[min(group.nodes) - 1] = peer
    LOSSES["file"](machine.disk)
    for file in group.log.kept.files.files.values():
        for damage in filter(None, map(group.log.kept.files.verify, file.pieces)):
            machine.process.call(group.log.kept.lose, damage)
    assert not group.log.kept.is_complete
    world.until(lambda: group.log.kept.is_complete, 0.8)


def test_a_replaced_replica_fetches_them(world):
    world.kill("n1")
    world.wipe("n1", below="group-1/")
    world.start("n1")
    world.run(20)
    check_as_leader(world, "n1")


def test_a_read_finds_damage_and_the_file_is_rewritten(world):
    name = world.leader(1)
    disk, log = world.machines[name].disk, world.group(name, 1).log
    path, position = find(disk, EVENTS[3])
    disk.flip_bit(path, position)
    world.carry_out(check_all_is_there)
    world.until(lambda: path not in disk.paths())
    assert log.kept.is_complete
    assert find(disk, EVENTS[3])


def test_a_group_has_no_leader_until_the_only_copy_is_back(world):
    for name in world.names:
        world.kill(name)
    for name in "n1", "n2":
        LOSSES["all"](world.machines[name].disk)
        world.start(name)
    world.run(10)
    for name in "n1", "n2":
        assert not world.group(name, 1).leading
        assert "no reachable replica has offset 0" in world.group(name, 1).maintenance.repair.health
    world.start("n3")
    check_as_leader(world, "n1")


def test_a_restart_does_not_forget_damage(world):
    name = world.leader(1)
    disk = world.machines[name].disk
    path, position = find(disk, EVENTS[3])
    disk.flip_bit(path, position)
    world.isolate(name)
    world.machines[name].process.call(list, world.group(name, 1).log.scrub())
    world.run(2)
    world.kill(name)
    world.start(name)
    world.run(5)
    assert "no reachable replica has offset 3" in world.group(name, 1).maintenance.repair.health


def test_a_single_node_outlasts_a_transient_read_error():
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(age)
        world.run(5)
        machine, log = world.machines["n1"], world.group("n1", 1).log
        machine.disk.unreadable.add(".kept")
        machine.process.call(list, log.scrub())
        world.run(3)
        assert not log.kept.is_complete
        machine.disk.unreadable.clear()
        world.carry_out(check_all_is_there)


def test_a_power_loss_at_any_step_of_a_copy_loses_nothing():
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        machine, steps, sent = world.machines["n1"], [], []
        machine.disk.on_operation = lambda _, kind, path: ("kept" in path or "horizon" in path) and steps.append(kind)
        events = world.connect(world.leader(1)).create("events", retain="log")
        for count in range(1, 30):
            wire = world.connect(world.leader(1))
            assert not world.group("n1", 1).log.damage
            stored = read_bodies(wire.read(events))
            assert stored in (sent, sent[:-1])
            sent = stored
            steps.clear()
            while len(steps) < count:
                sent.append(b"%d" % len(sent))
                reply, pause = wire.ask_publish(events, sent[-1:]), world.loop.time() + 0.02
                while len(steps) < count and (not reply or world.loop.time() < pause):
                    world.run(0.0002)
            world.nodes.pop("n1")
            machine.power_loss()
            world.start()
        assert world.group("n1", 1).log.compaction.base.index > 100


def test_a_copy_over_a_hole_takes_every_intact_batch():
    with ServerCluster("n1", groups=1) as world:
        wire = world.connect(world.leader(1))
        events = wire.create("events", retain="log")
        for event in EVENTS[:6]:
            wire.publish(events, [event])
        world.run(1)
        machine, log = world.machines["n1"], world.group("n1", 1).log
        [path] = [each for each in machine.disk.paths() if EVENTS[2] in machine.disk.contents(each)]
        machine.disk.flip_bit(path, machine.disk.contents(path).index(EVENTS[2]))
        machine.process.call(list, log.scrub())
        key = PlacementKey(events["id"], partition=0, arrival=0)
        copy = log.copier.copy(log.last_index, [key], lambda _, *offsets: [offsets])
        while machine.process.call(next, copy, None) is not None:
            world.run(0.01)
        assert log.kept.files.gaps(key, 0, 6) == ([(2, 3)], 6)
        assert log.kept.complete_through == 0


@pytest.mark.parametrize("names", [NAMES[:1], NAMES])
def test_a_disk_that_is_full_of_kept_messages_frees_them_once_they_are_settled(names):
    sizes = replace(TUNING.sizes, reserve_bytes=256 * 1024, pressed_bytes=512 * 1024)

    async def fill(client):
        await client.create_queue("jobs", compression="none")
        await client.send("jobs", b"old")
        await client.nack(await client.receive("jobs", wait=5), reject=True)
        for _ in range(150):
            await client.send("jobs", bytes(8_000))

    async def drain(client):
        with pytest.raises(StorageFull):
            await client.send("jobs", b"refused")
        await client.ack(await client.receive("jobs", max_messages=150))

    async def check(client):
        await client.send("jobs", b"accepted")
        assert [each.body for each in await client.dead_letters("jobs")] == [b"old"]

    with ServerCluster(*names, groups=1, tuning=replace(TUNING, sizes=sizes)) as world:
        world.carry_out(fill)
        world.run(5)
        stores = [world.group(name, 1).log.kept for name in names]
        assert all(store.stored_bytes > 600_000 for store in stores)
        for name in names:
            disk = world.machines[name].disk
            disk.capacity_bytes = disk.used_bytes + 100_000
        world.run(3)
        world.carry_out(drain)
        world.until(lambda: all(store.stored_bytes < 300_000 for store in stores), 30)
        world.run(2)
        world.carry_out(check)


def test_a_damaged_message_within_audit_retention_does_not_read_as_a_gap():
    bodies = [b"settled %d" % number for number in range(3)]

    async def settle(client):
        await client.create_queue("audited", partitions=1)
        for body in bodies:
            await client.send("audited", body)
            await client.ack(await client.receive("audited", wait=5))

    async def read(client):
        assert [each.body async for each in client.reader("audited", follow=False)] == bodies

    with ServerCluster(groups=1, tuning=replace(TUNING, log_entries=1)) as world:
        world.carry_out(settle)
        world.carry_out(age)
        world.run(5)
        disk = world.machines[world.leader(1)].disk
        disk.flip_bit(*find(disk, bodies[1]))
        world.carry_out(read)


def test_a_replica_that_is_alone_does_not_give_up_messages_within_audit_retention():
    async def settle(client):
        await age(client, retain="until_settled")
        await client.redrive("jobs")
        for name in "jobs", "events":
            await client.ack(await client.receive(name, max_messages=100, wait=5))

    async def read(client):
        assert [each.body async for each in client.reader("events", follow=False)] == EVENTS

    with ServerCluster(groups=1, tuning=replace(TUNING, log_entries=1)) as world:
        world.carry_out(settle)
        world.run(5)
        for name in world.names:
            world.kill(name)
        LOSSES["file"](world.machines["n1"].disk)
        world.start("n1")
        world.run(5)
        world.start("n2")
        check_as_leader(world, "n1", read)
