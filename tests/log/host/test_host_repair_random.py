"""Random damage around a replica's commit index, while it has entries that no other replica has."""

import random

import pytest
from host_damage import BODY, check, drop_indexes, scrub, stop, take_snapshot, write
from host_world import HostCluster


def start(world, *names):
    world.start(*names)
    world.until(lambda: all(1 in world.nodes[name].host.groups for name in names))


def crash(world, name, rng):
    assert not world.nodes.pop(name).failures
    machine = world.machines[name]
    rng.choice([machine.kill, machine.power_loss])()


def places_of(world, name, first, last):
    entries = world.group(name).log._contents.entries
    return [entries.location(index) for index in range(first, last + 1)]


def damage(world, name, places, rng):
    disk = world.machines[name].disk
    is_zeroed, share = rng.random() < 0.5, rng.choice([1, 1, 0.5])
    for place in places:
        path = place and f"group-1/segment-{place.segment:08d}.log"
        if path not in disk.paths() or rng.random() > share:
            continue
        if is_zeroed:
            disk.zero(path, place.position, place.position + place.length)
        else:
            disk.flip_bit(path, place.position + rng.randrange(rng.choice([56, place.length])))


def commit_one(world, header):
    """Propose until a leader has applied the command, which it does only once."""
    for _ in range(20):
        heard = world.propose(world.led(90), header, BODY)
        world.until(lambda heard=heard: heard, 90)
        if not isinstance(heard[0][0], Exception):
            return
    raise AssertionError(heard)


@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))])
def test_damage_around_the_commit_index_of_a_deposed_leader_is_repaired(seed):
    rng = random.Random(seed)
    with HostCluster(seed=seed) as world:
        world.start()
        write(world, rng.choice([20, 40, 96, 130]))
        victim = world.led()
        for name in world.names:
            if rng.random() < 0.2:
                take_snapshot(world, name)
                write(world, rng.randrange(1, 9), prefix=name.encode())
        world.run(0.3)
        committed = world.group(victim).raft.commit_index
        world.isolate(victim)
        for number in range(rng.choice([0, 2, 6, 12])):
            world.propose(victim, b"uncommitted%d" % number, BODY)
            world.run(0.01)
        world.run(0.1)
        first = max(committed + rng.randrange(-8, 3), 3)
        last = min(max(first, committed + rng.randrange(-2, 6)), world.group(victim).log.last_index)
        places = places_of(world, victim, first, last)
        crash(world, victim, rng)

        write(world, rng.choice([1, 10, 40]), prefix=b"later")
        for name in list(world.nodes):
            if rng.random() < 0.2:
                take_snapshot(world, name)
        world.run(0.2)
        acknowledged = list(world.group(world.led()).machine.commands)
        bystander, peer = rng.sample(sorted(world.nodes), 2)
        if is_alone := rng.random() < 0.7:
            stop(world, bystander)
        if first > 4 and rng.random() < 0.25:
            damage(world, peer, places_of(world, peer, 2, 2), rng)
            world.machines[peer].process.call(scrub, world, peer)

        when = rng.choice(["before its start", "after its start", "unreadable"])
        if when == "before its start":
            damage(world, victim, places, rng)
            if rng.random() < 0.5:
                drop_indexes(world, victim)
        start(world, victim)
        if when == "after its start":
            damage(world, victim, places, rng)
        disk = world.machines[victim].disk
        world.fabric.heal()
        for _ in range(rng.randrange(4)):
            raft = world.group(victim).raft
            if rng.random() < 0.6 and not world.group(victim).log.is_amnesiac:
                world.until(lambda raft=raft: raft.leader or world.group(victim).raft is not raft, 90)
            if when == "unreadable":
                disk.unreadable.add("group-1/segment-")
            world.run(rng.random() * rng.choice([0.003, 0.03, 1]))
            disk.unreadable.clear()
            if rng.random() < 0.7:
                name = rng.choice([victim, victim, peer])
                crash(world, name, rng)
                start(world, name)

        if is_alone and world.group(victim).log.is_amnesiac:
            start(world, bystander)
        commit_one(world, b"last")
        world.until(lambda: b"last" in world.group(victim).machine.known, 90)
        if bystander not in world.nodes:
            start(world, bystander)
        for _ in range(2):
            assert not any(node.failures for node in world.nodes.values())
            commands = world.group(victim).machine.commands
            assert commands == [*acknowledged, [b"last", BODY]]
            if world.group(victim).log.is_amnesiac:
                return
            check(world, len(commands))
            world.run(0.2)
            (replacing,) = places_of(world, victim, committed + 1, committed + 1)
            crash(world, victim, rng)
            if replacing and rng.random() < 0.5:
                # This also takes the record that has discarded the tail.
                damage(world, victim, [replacing._replace(position=replacing.position - 30)], rng)
                drop_indexes(world, victim)
            start(world, victim)
            world.until(lambda: b"last" in world.group(victim).machine.known, 90)
