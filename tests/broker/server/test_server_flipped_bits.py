"""One flipped bit in any file costs at most the batch that it is in, with one node or with three."""

from functools import cache, partial
from itertools import product

import pytest
from stored_levels import logs_held_at
from support.kept_files import EVENTS, TUNING, age, check_all_is_there, find
from support.server_world import ServerCluster
from support.stopped_cluster import StoppedCluster, force, leaderless, stored_entries

from raftq.base.wire import cbor
from raftq.broker.server.replicas.small_files import correct_small_files
from raftq.log.storage import key_index, small_file
from raftq.log.storage.segment import UNIT_HEADER_BYTES

KEYS = [b"key %d" % (number % 7) for number in range(300)]
KEY_BODIES = [b"%d" % number for number in range(len(KEYS))]


async def fill(client):
    await client.create_queue("keyed", retain="log", index_keys=True)
    await client.send_many("keyed", KEY_BODIES, keys=KEYS)
    await age(client)
    await client.create_queue("waiting")
    for number in range(50):
        await client.send("waiting", b"waiting %02d" % number)


async def check(client):
    await check_all_is_there(client)
    waiting = await client.receive("waiting", max_messages=100, wait=5)
    assert [each.body for each in waiting] == [b"waiting %02d" % number for number in range(50)]
    found = await client.read_key("keyed", b"key 3")
    assert [each.body for each in found.messages] == KEY_BODIES[3::7]


@cache
def stopped(size, *, is_packed=False):
    """Below feature level 5, the log is packed into patches, and there are no kept files."""
    names = ("n1", "n2", "n3")[:size]
    if is_packed:
        with logs_held_at(3, groups={1}):
            return StoppedCluster(names, age, tuning=TUNING)
    # Timing decides whether a truncation passes OLD, and whether a spare is ready. The copies run with seed 2.
    for seed in range(1, 100, 2):
        if has_every_place(cluster := filled(names, seed)):
            return cluster
    pytest.fail("no seed leaves every place on every disk")


def filled(names, seed):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_index, "TAIL_ROWS", 270)
        cluster = StoppedCluster(names, fill, tuning=TUNING, seed=seed)
    for files in cluster.files.values():
        files["master-keys"] = small_file.encode(cbor.encode({"print": b"k" * 32}))
        files["log-leases"] = small_file.encode(cbor.encode({"leases": [[0, 1, "archiver", 1]]}))
    return cluster


def has_every_place(cluster):
    with cluster.copy() as world:
        try:
            for name, place in product(world.names, PLACES.values()):
                place(world.machines[name].disk)
        except LookupError, ValueError:
            return False
    return True


def named(part, position, disk, *, choose=max):
    """A position in the newest file whose path has this part. A negative one counts from the end."""
    path = choose(path for path in disk.paths() if part in path and disk.contents(path))
    return path, position % len(disk.contents(path))


def exactly(path, position):
    return lambda disk: (path, position % len(disk.contents(path)))


def in_entry(body, offset, disk, directory="group-1"):
    """A position relative to the entry that has these bytes; None is that of the bytes."""
    for path, position, entry in stored_entries(disk, directory):
        if (at := bytes(entry.vectors[0]).find(body)) >= 0:
            return path, position + (at if offset is None else offset)
    raise LookupError(f"no entry has {body}")


def in_kept_file(position, disk):
    path, _ = find(disk, EVENTS[3])
    return path, position % len(disk.contents(path))


def in_last_mark(disk):
    path = max(path for path in disk.paths() if path.startswith("group-1/segment-"))
    return path, disk.contents(path).rindex(b"rqwu") + 70


OLD, NEW = b"waiting 00", b"waiting 49"
"""Before the older snapshot, and after the newer one."""
BY_THE_NODE = {
    "node": exactly("node", 60),
    "replicas": exactly("replicas", -1),
    "clock": exactly("clock", 30),
    "generations": exactly("generations", 20),
    "log-leases": exactly("log-leases", 30),
    "master-keys": exactly("master-keys", -3),
    "members": exactly("group-1/members", 8),
    "horizon": exactly("group-1/horizon", 60),
    "kept manifest": exactly("group-1/kept", 17),
    "key run": partial(named, "/keys-", 5),
    "index": partial(named, ".index", 200),
    "snapshot header": partial(named, "group-1/snapshot-", 20),
    "snapshot body": partial(named, "group-1/snapshot-", -100),
    "spare": partial(named, "group-1/spare-", 10),
    "last mark": in_last_mark,
}
BY_RECOVER = {
    "kept table": partial(in_kept_file, 2),
    "kept rows": partial(in_kept_file, -50),
    "kept trailer": partial(in_kept_file, -10),
    "segment header": partial(named, "group-1/segment-", 42),
    "only segment's header": partial(named, "group-0/segment-", 10, choose=min),
    "unit header": partial(in_entry, OLD, 64 - UNIT_HEADER_BYTES),
    "entry length": partial(in_entry, OLD, 1),
    "entry flags": partial(in_entry, OLD, 7),
    "entry index": partial(in_entry, OLD, 9),
    "entry chain": partial(in_entry, OLD, 45),
    "entry table": partial(in_entry, OLD, 60),
    "entry stamp": partial(in_entry, OLD, 80),
    "body after the snapshot": partial(in_entry, NEW, None),
    "metadata entry": partial(in_entry, b"waiting", None, directory="group-0"),
}
PLACES = BY_THE_NODE | BY_RECOVER


def start_and_scrub(world):
    world.start()
    world.run(1)
    for name, node in world.nodes.items():
        for group in node.host.groups.values():
            world.machines[name].process.call(list, group.log.scrub())
    world.run(3)


def serve_alone(world):
    """Start the only node, and recover it if it does not serve. Returns whether that was needed."""
    start_and_scrub(world)
    if stopped_groups := leaderless(world):
        world.kill("n1")
        force(world, "n1", [0, 1] if 0 in stopped_groups else [1])
        start_and_scrub(world)
    assert not leaderless(world)
    return bool(stopped_groups)


@pytest.mark.parametrize("place", PLACES)
def test_a_single_server_loses_nothing(place):
    with stopped(1).copy() as world:
        disk = world.machines["n1"].disk
        disk.flip_bit(*PLACES[place](disk))
        was_recovered = serve_alone(world)
        assert not (was_recovered and place in BY_THE_NODE)
        world.carry_out(check)
        assert not world.failures
        for path in "node", "master-keys", "log-leases", "group-1/horizon", "group-1/kept":
            assert small_file.load(disk, path)


@pytest.mark.parametrize("first", range(10))
def test_three_nodes_need_no_recovery(first):
    """Each node has a flipped bit in another place. The cases together cover all places."""
    with stopped(3).copy() as world:
        for name, place in zip(world.names, list(PLACES.values())[first::10], strict=False):
            disk = world.machines[name].disk
            disk.flip_bit(*place(disk))
        start_and_scrub(world)
        world.carry_out(check)
        assert (len(world.nodes), world.failures) == (3, [])


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("position", [35, 128 + 45], ids=["header", "entry"])
def test_a_patch_keeps_its_other_entries(size, position):
    with stopped(size, is_packed=True).copy() as world:
        disk = world.machines["n1"].disk
        path = min(path for path in disk.paths() if "/patch-" in path and path.endswith(".log"))
        disk.flip_bit(path, position)
        if size == 1:
            serve_alone(world)
        else:
            start_and_scrub(world)
        world.carry_out(check_all_is_there)


@pytest.mark.parametrize("is_packed", [False, True])
def test_a_single_server_rebuilds_a_lost_horizon(is_packed):
    with stopped(1, is_packed=is_packed).copy() as world:
        world.machines["n1"].disk.lose_file("group-1/horizon")
        assert not serve_alone(world)
        world.carry_out(check_all_is_there)


@pytest.mark.parametrize("path", ["access-control", "node.former", "replicas.former", "recover", "refused", "rival"])
def test_the_files_of_rare_states_are_corrected_and_never_removed(path):
    with stopped(1).copy() as world:
        disk = world.machines["n1"].disk
        small_file.save(disk, path, b"payload")
        disk.flip_bit(path, 26)
        correct_small_files(disk)
        assert small_file.load(disk, path) == b"payload"
        disk.zero(path, 0, 20)
        damaged = disk.contents(path)
        correct_small_files(disk)
        assert disk.contents(path) == damaged


def test_damaged_markers_still_count():
    with stopped(3).copy() as world:
        disk = world.machines["n1"].disk
        for path in "access-control", "group-1/amnesiac":
            small_file.save(disk, path, b"")
            disk.zero(path, 0, 20)
        world.start("n1")
        world.until(lambda: 1 in world.nodes["n1"].host.groups)
        assert not world.group("n1", 1).raft.may_vote
        assert not world.nodes["n1"].access._policy.is_open


def test_a_batch_that_rots_under_a_running_leader_is_read_from_a_sound_copy():
    body = b"a body that rots"

    async def send(client):
        await client.create_queue("rots", retain="log")
        await client.send("rots", body)

    async def read(client):
        assert [each.body async for each in client.reader("rots", follow=False)] == [body]

    with ServerCluster(groups=1) as world:
        world.carry_out(send)
        world.run(1)
        disk = world.machines[world.leader(1)].disk
        [path] = [each for each in disk.paths() if body in disk.contents(each)]
        disk.flip_bit(path, disk.contents(path).index(body))
        world.carry_out(read)
