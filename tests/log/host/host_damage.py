"""Fills a simulated cluster of hosts, damages its files, and checks that it has healed."""

from raftq.errors import Corrupted
from raftq.log.storage.group_log import Condition

BODY = bytes(range(256)) * 40


def write(world, count, *, prefix=b"c"):
    leader = world.led()
    heard = []
    for number in range(count):
        heard.append(world.propose(leader, b"%s%d" % (prefix, number), BODY))
        if number % 4 == 3:
            world.run(0.004)
    world.until(lambda: all(heard), 30)
    assert all(place is not None for ((_, place),) in heard)


def stop(world, *names):
    for name in names:
        world.kill(name)


def files(world, name, part):
    disk = world.machines[name].disk
    return [path for path in disk.paths() if path.startswith("group-1/") and part in path]


def segments(world, name):
    return files(world, name, "segment-")


def drop_indexes(world, name):
    for path in files(world, name, ".index"):
        world.machines[name].disk.lose_file(path)


def logs(world, name):
    """The segments that hold entries; the first one holds the first membership."""
    return [path for path in segments(world, name) if path.endswith(".log")][1:]


def zero(world, name, number, start, stop_at):
    world.machines[name].disk.zero(logs(world, name)[number], start, stop_at)


def scrub(world, name):
    group = world.group(name)
    group.maintenance.repair.scrubber.begin(world.machines[name].clock.monotonic())
    group.wake_for_maintenance()


def is_healed(world):
    groups = [world.group(name) for name in world.nodes]
    return all(
        group.log.condition is Condition.OK
        and not group.maintenance.repair.health
        and group.raft.status().damaged_index == 0
        for group in groups
    )


def check(world, expected):
    """All replicas hold one log, readable from the first entry to the last, and one machine."""
    world.until(lambda: is_healed(world), 60)
    world.until(
        lambda: len({world.group(name).applied_index for name in world.nodes}) == 1 and len(world.leaders()) == 1, 30
    )
    chains = set()
    for name in world.nodes:
        group = world.group(name)
        assert group.quarantined is None
        assert len(group.machine.commands) == expected
        log = group.log
        index = log.first_index
        while index <= log.last_index:
            try:
                found = log.entries(index, log.last_index + 1, 1 << 20)
            except Corrupted:
                # Rot that nobody has read before.
                world.until(lambda: is_healed(world), 60)
            else:
                index = found[-1].index + 1
        chains.add((log.last_index, log.chain(log.last_index), group.machine.digest()))
    assert len(chains) == 1


def flip(world, name, path, position):
    world.machines[name].disk.flip_bit(path, position)


def take_snapshot(world, name):
    group = world.group(name)
    group.snapshotter.take_soon()
    before = group.log.snapshot.index
    world.propose(world.led(), b"snap %d %s" % (before, name.encode()), b"x")
    world.until(lambda: group.log.snapshot.index > before)
