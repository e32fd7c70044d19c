"""With `--erase-within`, dead messages leave every file of every node, also if nothing else is written."""

import asyncio
import random
from dataclasses import replace
from unittest.mock import patch

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.server_moves import call, cancel, finished, groups_of, held_at_fence, move, start_move
from support.server_world import NAMES, SECOND, SHORT_LOGS, ServerCluster
from support.standby_world import Sites, sync

from raftq.base.ids import NEVER
from raftq.base.wire import operations as ops
from raftq.broker.metadata import partition_moves
from raftq.broker.metadata.queue_history import MOVES_KEPT
from raftq.broker.partition_copy import PartitionCopy
from raftq.broker.server.keys.key_removal import KeyRemoval
from raftq.broker.server.routing.server_call import ServerCall
from raftq.embedded.admin_port import metrics_page
from raftq.errors import RaftqError
from raftq.log.storage.disk_space import Sizes
from raftq.log.storage.segment import segment_name, spare_name

PERIOD = 4
ERASING = replace(SHORT_LOGS, erase_within_us=PERIOD * SECOND)
MARKER = b"MARKER"
SECRET = {"key": MARKER + b" key", "headers": {"name": "MARKER header"}}


def holders(world, text=MARKER):
    """The files that contain `text`, as (node, path)."""
    disks = {name: world.machines[name].disk for name in world.names}
    return [(name, path) for name, disk in disks.items() for path in disk.paths() if text in disk.contents(path)]


def nodes_with(world, text=MARKER):
    return {name for name, _ in holders(world, text)}


def check_stored(world):
    world.run(0.2)
    for part in b" body", b" key", b" header":
        assert nodes_with(world, MARKER + part) == set(world.names)


def check_erased(world):
    world.run(PERIOD)
    assert holders(world) == []
    assert not world.failures


def result_of(world, request):
    results = []

    async def scenario(client):
        results.append(await request(client))

    world.carry_out(scenario)
    return results[0]


def describe(world, name="q"):
    return result_of(world, lambda client: client.describe_queue(name))


def wall_seconds(world):
    return world.client_environment.clock.wall() / SECOND


def send_secret(world, **options):
    """Create the queue "q" with one batch: the marked message, and then a neighbour."""

    async def scenario(client):
        await client.create_queue("q", **{"audit_retention": 0, "visibility_timeout": 600} | options)
        await client.send_many(
            "q", [MARKER + b" body", b"neighbour"], keys=[SECRET["key"], b"other"], headers=[SECRET["headers"], {}]
        )

    world.carry_out(scenario)
    check_stored(world)


async def ack_secret(client):
    await client.ack(await client.receive("q", max_messages=1, wait=5))


async def check_neighbour(client):
    messages = await client.receive("q", max_messages=2, wait=5)
    assert [message.body for message in messages] == [b"neighbour"]


def is_only_in_kept_files(world):
    return all(path.endswith("kept") for _, path in holders(world))


def last_indexes(world):
    return [world.group(name, 1).log.last_index for name in world.nodes]


@pytest.fixture
def world():
    with ServerCluster(groups=1, tuning=ERASING) as world:
        yield world


@pytest.fixture
def single():
    with ServerCluster("n1", tuning=ERASING) as world:
        yield world


# --- Ways to die ----------------------------------------------------------------------------------


async def purge_dead_letter(client):
    await client.nack(await client.receive("q", max_messages=1, wait=5), reject=True)
    await asyncio.sleep(PERIOD)
    assert await client.purge_dead("q") == 1


LOG = {"retain": "log"}
INDEXED = LOG | {"index_keys": True}
ENDINGS = {
    "ack": ({}, ack_secret),
    "ack by key": ({"ordering": "key", "fair": True}, ack_secret),
    "purge": ({}, lambda client: client.purge_queue("q")),
    "purged dead letter": ({}, purge_dead_letter),
    "ttl": ({"message_ttl": 3, "on_expiry": "discard"}, lambda _: asyncio.sleep(3)),
    "retention": ({"retain_seconds": 3}, lambda _: asyncio.sleep(3)),
    "trim": (LOG, lambda client: client.trim("q", before=1)),
    "delete_key": (INDEXED, lambda client: client.delete_key("q", SECRET["key"])),
    "deleted queue": ({"audit_retention": 3_600}, lambda client: client.delete_queue("q", force=True)),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_dead_message_leaves_a_quiet_node(single, ending):
    options, end = ENDINGS[ending]
    send_secret(single, **options)
    single.carry_out(end)
    check_erased(single)


@pytest.mark.parametrize("end", [ack_secret, ENDINGS["delete_key"][1]], ids=["ack", "delete_key"])
def test_a_message_that_retention_has_spared_is_erased_once_it_ends(single, end):
    send_secret(single, **INDEXED, retain_seconds=10)
    single.carry_out(lambda client: client.lease("q", visibility_timeout=1))
    single.run(30 + PERIOD)
    check_stored(single)
    single.carry_out(end)
    check_erased(single)


def test_a_superseded_value_is_erased(single):
    send_secret(single, **INDEXED, keep_last=1)
    single.carry_out(lambda client: client.send("q", b"new value", key=SECRET["key"]))
    single.run(1 + PERIOD)
    assert holders(single, MARKER + b" body") == []
    assert holders(single, MARKER + b" header") == []
    assert holders(single, b"new value")


def test_a_message_that_dies_in_a_kept_file_leaves_it_and_the_group_goes_quiet(world):
    send_secret(world)
    world.run(PERIOD)
    assert is_only_in_kept_files(world)
    check_stored(world)
    world.carry_out(ack_secret)
    acked_at = wall_seconds(world)
    check_erased(world)

    queue = describe(world)
    assert acked_at < queue.erased_before < wall_seconds(world)
    assert queue.partitions[0].erase_within == PERIOD
    assert queue.partitions[0].erasure_blocker is None
    indexes = last_indexes(world)
    world.run(PERIOD)
    assert last_indexes(world) == indexes
    assert describe(world).erased_before > queue.erased_before
    world.carry_out(check_neighbour)


def test_the_audit_retention_is_kept_and_then_ends_on_idle_followers_too(world):
    send_secret(world, audit_retention=2 * PERIOD)
    world.carry_out(ack_secret)
    world.run(PERIOD)
    assert world.group("n1", 1).machine.released[0] == 0
    assert describe(world).erased_before is not None
    check_stored(world)
    world.run(PERIOD)
    check_erased(world)


def test_a_long_audit_retention_ends_in_kept_files_without_an_entry(world):
    async def cut_history(client):
        await client.create_queue("short", audit_retention=0)
        await client.send("short", b"x")

    send_secret(world, audit_retention=2 * PERIOD)
    world.carry_out(ack_secret)
    world.carry_out(cut_history)
    world.run(PERIOD)
    assert is_only_in_kept_files(world)
    check_stored(world)
    indexes = last_indexes(world)
    world.run(PERIOD)
    check_erased(world)
    assert last_indexes(world) == indexes


def test_erasure_keeps_up_with_steady_traffic(world):
    async def scenario(client):
        await client.create_queue("q", audit_retention=0)
        for number in range(4 * PERIOD):
            await client.send("q", b"body %03d" % number)
            await client.ack(await client.receive("q", wait=5))
            await asyncio.sleep(0.5)
            assert holders(world, b"body %03d" % (number - 2 * PERIOD)) == []

    world.carry_out(scenario)
    world.run(PERIOD)
    assert not any(world.group(name, 1).log._contents.batches.ever_held for name in NAMES)


def test_replicas_whose_files_end_at_different_entries_keep_the_newer_history(world):
    retention = 2 * PERIOD

    async def scenario(client):
        await client.create_queue("q", audit_retention=retention)
        for second in range(2 * retention):
            world.group(NAMES[second % len(NAMES)], 1).log.roll_soon()
            await client.send("q", b"body %03d" % second)
            await client.ack(await client.receive("q", wait=5))
            await asyncio.sleep(1)

    world.carry_out(scenario)
    assert holders(world, b"body %03d" % (retention - PERIOD - 1)) == []
    for name in NAMES:
        log = world.group(name, 1).log
        assert wall_seconds(world) - log.compaction.base.log_time / SECOND > retention - PERIOD


def test_a_backlog_is_copied_only_once(single):
    async def send_backlog(client):
        await client.create_queue("backlog", audit_retention=0)
        await client.create_queue("busy", audit_retention=0)
        await client.send_many("backlog", [MARKER + bytes(1_000)] * 200)

    async def traffic(client):
        for _ in range(2 * PERIOD):
            await client.send("busy", b"body")
            await asyncio.sleep(0.5)
            await client.ack(await client.receive("busy", wait=5))

    single.carry_out(send_backlog)
    single.run(PERIOD)
    assert is_only_in_kept_files(single)
    files = holders(single)
    single.carry_out(traffic)
    assert holders(single) == files


def test_a_slow_queue_keeps_most_of_its_history(single):
    retention = 4 * PERIOD

    async def scenario(client):
        await client.create_queue("q", audit_retention=retention)
        for second in range(retention + PERIOD):
            await client.send("q", b"body")
            await asyncio.sleep(1)
            (partition,) = (await client.describe_queue("q")).partitions
            assert wall_seconds(single) - partition.history_since > min(second, retention / 2)
        assert single.group("n1", 1).log.compaction.base.index > 0

    single.carry_out(scenario)


def test_a_queue_that_a_replica_has_not_applied_yet_is_not_taken_for_deleted(single):
    send_secret(single, audit_retention=3_600)
    queue = describe(single)
    single.carry_out(lambda client: client.delete_queue("q", force=True))
    retentions = single.nodes["n1"].erasure._replicas[1].eraser._audit_retentions()
    assert retentions.of_partition(queue.id, 0) == 0
    assert retentions.of_partition(queue.id + 1, 0) == NEVER


def test_erased_before_is_wall_clock_time_in_a_log_that_is_ahead():
    with ServerCluster("n1", tuning=ERASING) as world:
        send_secret(world)
        for machine in world.machines.values():
            machine.clock.jump_wall(-3_600 * SECOND)
        world.until(lambda: world.group("n1", 1).raft.lead_us() > 3_000 * SECOND, 60)
        world.run(PERIOD)
        assert 0 < wall_seconds(world) - describe(world).erased_before < PERIOD


def test_a_standby_site_erases_too():
    with Sites(groups=(1, 1), tuning=ERASING) as sites:
        send_secret(sites.east)
        sites.run(sync)
        check_stored(sites.west)
        sites.east.carry_out(ack_secret)
        mirror = sites.start_mirror()
        sites.east.run(PERIOD)
        check_erased(sites.west)
        assert not mirror.done()


# --- Moves ----------------------------------------------------------------------------------------


@pytest.fixture
def three_groups():
    with ServerCluster("n1", groups=3, tuning=ERASING) as world:
        yield world


def test_a_moved_partition_leaves_both_groups(three_groups):
    world = three_groups
    send_secret(world)
    world.carry_out(lambda client: move(client, "q"))
    world.carry_out(ack_secret)
    check_erased(world)
    assert describe(world).erased_before is not None
    world.carry_out(check_neighbour)


@pytest.mark.parametrize("is_in_kept_files", [False, True])
def test_a_shorter_audit_retention_reaches_the_group_that_a_partition_has_left(three_groups, is_in_kept_files):
    async def cut_history(client):
        await client.create_queue("short", audit_retention=0, colocate_with="q")
        await client.send("short", b"x")
        await client.delete_queue("short", force=True)

    world = three_groups
    send_secret(world, audit_retention=3_600)
    if is_in_kept_files:
        world.carry_out(cut_history)
        world.run(PERIOD)
        assert is_only_in_kept_files(world)
    world.carry_out(lambda client: move(client, "q"))
    world.carry_out(ack_secret)
    world.run(PERIOD)
    assert len({path.split("/")[0] for _, path in holders(world)}) == 2
    world.carry_out(lambda client: client.update_queue("q", audit_retention=0))
    check_erased(world)
    world.carry_out(check_neighbour)


def test_the_group_that_a_partition_has_left_holds_its_report_back(three_groups):
    world = three_groups
    send_secret(world)
    (source,) = result_of(world, lambda client: groups_of(client, "q"))
    world.connect().control(do="log_lease", lease=1, holder="t", ttl_us=3 * PERIOD * SECOND, after=[[source, 0]])
    world.carry_out(lambda client: move(client, "q"))
    world.carry_out(ack_secret)
    acked_at = wall_seconds(world)
    world.run(PERIOD)
    assert holders(world)
    (partition,) = describe(world).partitions
    assert (partition.erased_before or 0) < acked_at
    assert f"group {source}" in partition.erasure_blocker
    assert "log lease" in partition.erasure_blocker
    world.run(2 * PERIOD)
    check_erased(world)
    assert describe(world).erased_before > acked_at


async def move_back_and_forth(client, groups):
    for number in range(MOVES_KEPT + 1):
        await move(client, "q", group=groups[number % 2])


async def cancel_moves(client, groups):
    for group in *groups, groups[-1]:
        with held_at_fence() as hold:
            number = await start_move(client, "q", group=group)
            await hold.fenced()
            await cancel(client, number)


@pytest.mark.parametrize("moves", [move_back_and_forth, cancel_moves])
def test_a_group_holds_the_report_back_after_the_metadata_has_forgotten_its_move(three_groups, moves, monkeypatch):
    monkeypatch.setattr(partition_moves, "FINISHED_KEPT", 1)
    world = three_groups
    send_secret(world)
    (source,) = result_of(world, lambda client: groups_of(client, "q"))
    others = [group for group in (1, 2, 3) if group != source]
    forgotten = others[0] if moves is cancel_moves else source
    wire = world.connect()
    wire.control(do="log_lease", lease=1, holder="t", ttl_us=600 * SECOND, after=[[forgotten, 0]])
    world.carry_out(lambda client: moves(client, others))
    world.carry_out(ack_secret)
    acked_at = wall_seconds(world)
    world.run(PERIOD)
    assert {path.split("/")[0] for _, path in holders(world)} == {f"group-{forgotten}"}
    (partition,) = describe(world).partitions
    assert (partition.erased_before or 0) < acked_at
    assert f"group {forgotten}" in partition.erasure_blocker
    wire.control(do="log_lease", lease=1, holder="t", ttl_us=0)
    check_erased(world)
    assert describe(world).erased_before > acked_at


def test_a_group_that_never_had_the_partition_does_not_hold_its_report_back(three_groups):
    async def use_the_other_group(client):
        await client.create_queue("other", audit_retention=0)
        await call(client, ops.MOVE_PARTITION(name="other", partition=0, group=unrelated))
        await client.send("other", b"kept by the log lease")

    world = three_groups
    send_secret(world)
    (source,) = result_of(world, lambda client: groups_of(client, "q"))
    target, unrelated = (group for group in (1, 2, 3) if group != source)
    world.connect().control(do="log_lease", lease=1, holder="t", ttl_us=600 * SECOND, after=[[unrelated, 0]])
    world.carry_out(use_the_other_group)
    world.carry_out(lambda client: cancel_moves(client, [target]))
    world.carry_out(ack_secret)
    acked_at = wall_seconds(world)
    check_erased(world)
    assert describe(world).erased_before > acked_at


def test_the_target_of_an_unfinished_move_holds_the_report_back(three_groups):
    async def never_fence(_copy):
        await asyncio.sleep(3_600)

    world = three_groups
    send_secret(world)
    with patch.object(PartitionCopy, "fence", never_fence):
        number = result_of(world, lambda client: start_move(client, "q"))
        world.until(lambda: len({path.split("/")[0] for _, path in holders(world)}) == 2)
        world.carry_out(ack_secret)
        world.run(PERIOD)
        assert holders(world)
        (partition,) = describe(world).partitions
        assert partition.erased_before is None
        assert "is being moved" in partition.erasure_blocker
        world.carry_out(lambda client: cancel(client, number))
    check_erased(world)
    assert describe(world).erased_before is not None


def test_a_round_follows_the_end_of_a_move_at_once():
    async def slow_move(client):
        with held_at_fence() as hold:
            number = await start_move(client, "q")
            await hold.fenced()
            await asyncio.sleep(3)
        await finished(client, number)

    hourly = replace(ERASING, erase_within_us=3_600 * SECOND)
    with ServerCluster("n1", groups=3, tuning=hourly) as world:
        send_secret(world, audit_retention=3_600)
        world.carry_out(slow_move)
        world.run(5)
        (partition,) = describe(world).partitions
        assert partition.erasure_blocker is None
        assert partition.erased_before is not None


# --- Faults ---------------------------------------------------------------------------------------


def test_a_follower_that_was_cut_off_holds_the_report_back_and_then_erases(world):
    send_secret(world)
    world.until(lambda: world.group("n1", 1).machine.released[0] > 0)
    follower = next(name for name in NAMES if name != world.leader(1))
    world.isolate(follower)
    world.carry_out(ack_secret)
    world.run(PERIOD)
    assert nodes_with(world) == {follower}
    (partition,) = describe(world).partitions
    assert partition.erased_before is None
    assert partition.erasure_blocker == f"node {follower} has not reported"
    (cut_off,) = world.nodes[follower].erasure.replicas()
    assert cut_off.lag_us > cut_off.within_us

    world.fabric.heal()
    world.until(lambda: len(world.nodes[follower].host.links.up()) == 2, 60)
    check_erased(world)
    assert describe(world).erased_before is not None


def test_a_follower_that_has_not_applied_an_ack_holds_the_report_back(world):
    send_secret(world)
    follower = next(name for name in NAMES if name != world.leader(1))
    lagging = world.group(follower, 1).raft
    world.run(PERIOD)
    with patch("raftq.log.raft.follower.applies_later", lambda replica: replica is lagging):
        world.carry_out(ack_secret)
        acked_at = wall_seconds(world)
        world.run(PERIOD)
        assert nodes_with(world) == {follower}
        assert describe(world).erased_before < acked_at
    check_erased(world)
    assert describe(world).erased_before > acked_at


def test_a_leader_that_is_cut_off_begins_no_round(world):
    """Its successor may delete messages before the cutoff that it would name."""
    send_secret(world)
    world.run(PERIOD)
    leader = world.leader(1)
    rounds = world.nodes[leader].erasure._replicas[1].eraser.rounds
    previous = rounds.erased_before
    world.until(lambda: rounds.erased_before != previous)  # No request for a round is under way.
    erased_before = rounds.erased_before
    world.isolate(leader)
    rounds.abandon()  # The next round is due before the leader steps down.
    world.run(PERIOD)
    assert rounds.erased_before == erased_before


def test_a_torn_write_in_a_segment_without_messages_is_erased(single):
    single.carry_out(lambda client: client.create_queue("q", audit_retention=0))
    single.run(PERIOD)
    sequence, position = single.group("n1", 1).log.tail
    single.kill("n1")
    # Only a later sector of the write has reached the disk.
    single.machines["n1"].disk.overwrite(f"group-1/{segment_name(sequence)}", position + 8_192, MARKER)
    single.start()
    single.leader(1)
    assert holders(single)
    check_erased(single)


def test_a_follower_that_was_down_erases_its_old_files(world):
    send_secret(world)
    follower = next(name for name in NAMES if name != world.leader(1))
    world.nodes.pop(follower)
    world.machines[follower].power_loss()
    disk = world.machines[follower].disk
    # A crash leaves unfinished files, and a power loss can leave a spare that was written to.
    for name in "00000099.kept.tmp", spare_name(0):
        file = disk.open(f"group-1/{name}", create=True)
        file.write(0, [MARKER])
        file.close()
    world.carry_out(ack_secret)
    world.run(PERIOD)
    assert nodes_with(world) == {follower}
    world.start(follower)
    check_erased(world)
    world.carry_out(check_neighbour)


def test_the_snapshot_for_a_replaced_replica_does_not_hold_its_leader_back(world):
    def has_installed_snapshot():
        replica = world.nodes["n3"].host.groups.get(1)
        return replica is not None and replica.log.fetches > 1 and not replica.maintenance.repair.health

    send_secret(world)
    world.run(PERIOD)
    for name in NAMES:  # A leader that still has the old entries in memory would send those.
        world.kill(name)
    world.wipe("n3", below="group-1/")
    world.start()
    world.until(has_installed_snapshot, 60)
    world.carry_out(ack_secret)
    world.carry_out(lambda client: client.send("q", MARKER, ttl=0.1))
    world.run(0.2)
    world.carry_out(lambda client: client.purge_dead("q"))
    check_erased(world)
    assert nodes_with(world, b"neighbour") == set(NAMES)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_discarded_tail_is_erased(world, restarts):
    queue = world.connect().create("q", audit_retention=0)
    leader = world.leader(1)
    wire = world.connect(leader)
    world.run(PERIOD / 2)
    world.isolate(leader)
    wire.ask_publish(queue, [MARKER])
    world.leader(1, among=set(NAMES) - {leader})
    assert nodes_with(world) == {leader}
    if restarts:
        world.kill(leader)
        world.start(leader)
    wire.transport.abort()
    world.fabric.heal()
    world.until(lambda: world.digests_agree(1), 60)
    assert describe(world).depth == 0
    check_erased(world)


def test_a_repair_from_a_peer_that_has_not_erased_is_erased_again(world):
    send_secret(world, audit_retention=2 * PERIOD)  # So that the ack's segment is not due while the leader is paused.
    world.run(3 * PERIOD)
    assert is_only_in_kept_files(world)
    leader = world.leader(1)
    damaged = next(name for name in NAMES if name != leader)
    for name in set(NAMES) - {damaged}:
        world.group(name, 1).maintenance.retention.paused_by["test"] = None
    world.carry_out(ack_secret)
    world.run(PERIOD)
    assert nodes_with(world) == set(NAMES) - {damaged}
    assert "a backup or a standby" in describe(world).partitions[0].erasure_blocker

    [path] = [path for name, path in holders(world, b"neighbour") if name == damaged]
    disk = world.machines[damaged].disk
    disk.flip_bit(path, disk.contents(path).index(b"neighbour"))
    log = world.group(damaged, 1).log
    world.machines[damaged].process.call(list, log.scrub())
    world.until(lambda: world.nodes[damaged].erasure.replicas()[0].erased_before is None)
    world.until(lambda: log.kept.repairs)
    for name in NAMES:
        world.machines[name].process.call(world.group(name, 1).maintenance.retention.resume, "test")
    check_erased(world)
    assert nodes_with(world, b"neighbour") == set(NAMES)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(8))
def test_erasure_ends_and_keeps_live_messages_after_packing_crashes_and_lost_replicas(seed):
    draw = random.Random(seed)
    sizes = Sizes(segment_bytes_first=32 * 1024, segment_bytes_max=64 * 1024)
    tuning = replace(ERASING, sizes=sizes, snapshot_entries=20, retention_us=SECOND)
    live = []

    async def traffic(client):
        for _ in range(draw.randrange(1, 15)):
            body = b"live %04d" % len(live)
            live.append(body)
            await client.send_many("q", draw.sample([MARKER + bytes(4_000), MARKER, body], k=3))
            for message in await client.receive("q", max_messages=3, wait=5):
                if message.body.startswith(MARKER):
                    await client.ack(message)
                else:
                    await client.nack(message, reject=True)
            await asyncio.sleep(draw.random() / 4)

    async def check_dead_letters(client):
        assert [each.body for each in await client.dead_letters("q", limit=1_000)] == live

    def is_healthy():
        replicas = [node.host.groups.get(1) for node in world.nodes.values()]
        if not all(replicas) or any(replica.maintenance.repair.health for replica in replicas):
            return False
        voters = tuple(sorted(replica.replica for replica in replicas))
        return all(replica.raft.membership.members() == voters for replica in replicas) and all(
            replica.raft.membership.voters == voters for replica in replicas
        )

    with ServerCluster(groups=1, seed=seed, tuning=tuning) as world:
        world.carry_out(lambda client: client.create_queue("q", audit_retention=seed % 3))
        for _ in range(6):
            victim = draw.choice(NAMES)
            fault = draw.choice(["kill", "power loss", "wipe"])
            world.carry_out(traffic)
            world.nodes.pop(victim)
            if fault == "power loss":
                world.machines[victim].power_loss()
            else:
                world.machines[victim].kill()
            if fault == "wipe":
                world.wipe(victim, below="group-1/")
            world.carry_out(traffic)
            world.run(draw.choice([0, PERIOD]))
            world.start(victim)
            world.until(is_healthy, 60)
            world.until(lambda: world.digests_agree(1), 60)
        world.run(3)
        assert describe(world).depth == 0
        check_erased(world)
        world.run(PERIOD)
        indexes = last_indexes(world)
        world.run(PERIOD)
        assert last_indexes(world) == indexes
        assert wall_seconds(world) - describe(world).erased_before < PERIOD
        world.carry_out(check_dead_letters)


# --- What delays it -------------------------------------------------------------------------------


def test_the_report_waits_until_the_disk_has_freed_the_deleted_files(single):
    send_secret(single)
    machine = single.machines["n1"]
    waiting = []
    with patch.object(machine.disk, "after_discards", waiting.append):
        single.carry_out(ack_secret)
        acked_at = wall_seconds(single)
        single.run(PERIOD)
        assert (describe(single).erased_before or 0) < acked_at
    for done in waiting:
        machine.process.call(done, None)
    check_erased(single)
    assert describe(single).erased_before > acked_at


def test_a_mirrors_hold_delays_it(single):
    hold = ops.SET_HOLD(name="q", hold="mirror", target="elsewhere", offsets=[[0, 0]])
    send_secret(single)
    single.carry_out(lambda client: call(client, hold))
    single.carry_out(ack_secret)
    single.run(PERIOD)
    check_stored(single)
    single.carry_out(lambda client: call(client, ops.REMOVE_HOLD(name="q", hold="mirror")))
    check_erased(single)


def test_a_log_lease_delays_it_and_is_named(single):
    def set_log_lease(seconds):
        wire.control(do="log_lease", lease=1, holder="t", ttl_us=seconds * SECOND, after=[[1, 0]])

    async def scrape(_client):
        page = await metrics_page(single.nodes["n1"])()
        families = text_string_to_metric_families(page.body.decode())
        return {each.name: each.samples[0].value for each in families if "eras" in each.name}

    wire = single.connect()
    single.leader(1)
    set_log_lease(600)
    send_secret(single)
    single.carry_out(ack_secret)
    acked_at = wall_seconds(single)
    single.run(2 * PERIOD)
    check_stored(single)
    (partition,) = describe(single).partitions
    assert (partition.erased_before or 0) < acked_at
    assert "log lease" in partition.erasure_blocker
    late = result_of(single, scrape)
    assert late["raftq_group_erasure_lag_seconds"] > late["raftq_group_erase_within_seconds"]
    indexes = last_indexes(single)
    single.run(PERIOD)
    assert last_indexes(single) == indexes

    set_log_lease(0)
    check_erased(single)
    in_time = result_of(single, scrape)
    assert in_time["raftq_group_erasure_lag_seconds"] < PERIOD
    assert in_time["raftq_group_erased_before_timestamp_seconds"] > acked_at


# --- The flag -------------------------------------------------------------------------------------


def test_the_flag_of_one_node_holds_for_its_groups_until_that_node_drops_it():
    def periods():
        return {world.group(name, 1).machine.erase_within_us for name in world.nodes}

    with ServerCluster(groups=1, start=False) as world:
        world.start("n1", "n2")
        world.tuning = ERASING
        world.start("n3")
        send_secret(world)
        world.carry_out(ack_secret)
        check_erased(world)
        world.kill("n3")
        world.run(3)
        assert periods() == {PERIOD * SECOND}
        world.tuning = SHORT_LOGS
        world.start("n3")
        world.until(lambda: 1 in world.nodes["n3"].host.groups and periods() == {0})
        (partition,) = describe(world).partitions
        assert partition.erase_within is None
        assert partition.erased_before is None


# --- Deleted data that is still stored ------------------------------------------------------------


def reasons(world):
    return [stored.reason for stored in describe(world).deleted_data]


def check_reported_until_erased(world):
    deadline = wall_seconds(world) + PERIOD
    assert reasons(world) == ["erasure"]
    while reasons(world):
        assert wall_seconds(world) < deadline
        world.run(0.05)
    assert holders(world) == []
    assert describe(world).partitions[0].erasure_blocker is None


@pytest.mark.parametrize("ending", ["delete_key", "trim"])
def test_the_description_says_until_when_audits_keep_deleted_data(world, ending):
    options, end = ENDINGS[ending]
    send_secret(world, audit_retention=3_600, **options)
    sent_at = wall_seconds(world)
    assert reasons(world) == []
    world.carry_out(end)
    world.run(PERIOD)
    [partition] = describe(world).partitions
    [stored] = partition.deleted_data
    assert stored.reason == "audit_retention"
    assert stored.until == pytest.approx(sent_at + 3_600, abs=1)
    assert partition.erasure_blocker == stored.text
    world.carry_out(lambda client: client.update_queue("q", audit_retention=0))
    check_reported_until_erased(world)


def test_the_description_names_a_dead_letter_of_a_deleted_key(world):
    async def reject_and_delete(client):
        await client.nack(await client.receive("q", max_messages=1, wait=5), reject=True)
        await client.delete_key("q", SECRET["key"], dead_letters=False)

    send_secret(world, **INDEXED)
    world.carry_out(reject_and_delete)
    world.run(PERIOD)
    assert reasons(world) == ["dead_letters"]
    world.carry_out(lambda client: client.delete_key("q", SECRET["key"], dead_letters=True))
    check_reported_until_erased(world)


def test_the_description_reports_a_deletion_that_follows_an_erased_one(world):
    send_secret(world, **INDEXED)
    world.carry_out(lambda client: client.delete_key("q", b"other"))
    world.run(PERIOD)
    assert reasons(world) == []
    world.carry_out(lambda client: client.delete_key("q", SECRET["key"]))
    check_reported_until_erased(world)


def test_the_description_reports_a_trim_that_follows_an_erased_one(world):
    send_secret(world, **LOG)
    world.carry_out(lambda client: client.trim("q", before=1))
    check_reported_until_erased(world)
    world.carry_out(lambda client: client.trim("q", before=2))
    check_reported_until_erased(world)


@pytest.mark.parametrize(("ending", "options"), [("delete_key", {"index_keys": True}), ("trim", LOG)])
def test_a_new_leader_reports_truncated_messages_that_a_follower_still_stores(world, ending, options):
    async def send_and_end(client):
        await client.create_queue("q", audit_retention=0, **options)
        await client.send("q", MARKER, key=SECRET["key"])
        await end(client)

    _, end = ENDINGS[ending]
    leader = world.leader(1)
    successor, leased = (name for name in NAMES if name != leader)
    wire = world.connect(leased)
    wire.control(do="log_lease", lease=1, holder="t", ttl_us=600 * SECOND, after=[[1, 0]])
    world.carry_out(send_and_end)
    world.run(PERIOD)
    world.carry_out(lambda client: client.cluster.transfer(1, successor))
    world.run(PERIOD)
    assert leased in nodes_with(world)
    assert reasons(world) == ["erasure"]
    wire.control(do="log_lease", lease=1, holder="t", ttl_us=0)
    check_erased(world)
    assert reasons(world) == []


def test_a_trim_is_reported_although_the_log_is_truncated_before_the_next_round():
    hourly = replace(ERASING, erase_within_us=3_600 * SECOND)
    with ServerCluster("n1", tuning=hourly) as world:
        send_secret(world, **LOG)
        world.run(PERIOD)
        world.carry_out(lambda client: client.trim("q", before=2))
        queue = describe(world)
        group = world.group("n1", 1)
        world.machines["n1"].process.call(group.maintenance.retention.truncate_soon, group.applied_index)
        world.until(lambda: group.machine.partition_state(queue.id, 0).bounds.released == 2, 60)
        assert holders(world)
        assert reasons(world) == ["erasure"]


@pytest.mark.parametrize("ending", ["delete_key", "trim"])
def test_a_standby_reports_each_deletion_until_it_has_erased_it(ending):
    async def delete_first(client):
        await client.create_queue("q", audit_retention=0, **INDEXED)
        await client.send_many("q", [b"first", MARKER, b"last"], keys=[b"first", SECRET["key"], b"last"])
        await client.trim("q", before=1)

    async def delete_second(client):
        await (client.trim("q", before=2) if ending == "trim" else client.delete_key("q", SECRET["key"]))

    with Sites(groups=(1, 1), tuning=ERASING) as sites:
        sites.east.carry_out(delete_first)
        sites.run(sync)
        sites.start_mirror()
        sites.east.run(2 * PERIOD)
        assert reasons(sites.west) == []
        sites.east.carry_out(delete_second)
        deadline = wall_seconds(sites.west) + 3 * PERIOD
        while not reasons(sites.west):
            assert wall_seconds(sites.west) < deadline
            sites.east.run(0.25)
        while reasons(sites.west):
            assert wall_seconds(sites.west) < deadline
            sites.east.run(0.25)
        assert holders(sites.west) == []


def test_a_standby_reports_a_deleted_key_that_the_primary_has_truncated_between_two_checkpoints():
    async def delete_first(client):
        await client.create_queue("q", audit_retention=0, index_keys=True)
        await client.send_many("q", [b"first", MARKER, b"last"], keys=[b"first", SECRET["key"], b"last"])
        await client.delete_key("q", b"first")

    with Sites(groups=(1, 1), tuning=ERASING) as sites:
        sites.east.carry_out(delete_first)
        sites.east.run(PERIOD)
        sites.run(sync)
        sites.east.run(PERIOD)
        assert reasons(sites.west) == []
        sites.east.carry_out(lambda client: client.delete_key("q", SECRET["key"]))
        sites.east.carry_out(lambda client: client.send("q", b"makes the next round truncate the log"))
        check_erased(sites.east)
        sites.run(sync)
        assert holders(sites.west)
        assert reasons(sites.west) == ["erasure"]
        sites.start_mirror()
        deadline = wall_seconds(sites.west) + 3 * PERIOD
        while reasons(sites.west):
            assert wall_seconds(sites.west) < deadline
            sites.east.run(0.25)
        assert holders(sites.west) == []


def test_a_round_does_not_count_for_data_that_became_due_while_its_leader_was_confirmed(single):
    read = ServerCall.read

    async def read_once_the_retention_has_ended(call):
        await asyncio.sleep(kept_until + 0.1 - wall_seconds(single))
        await read(call)

    send_secret(single, **INDEXED, audit_retention=PERIOD)
    single.carry_out(lambda client: client.delete_key("q", SECRET["key"]))
    [stored] = describe(single).deleted_data
    kept_until = stored.until
    single.run(kept_until - PERIOD / 2 - wall_seconds(single))
    with patch.object(ServerCall, "read", read_once_the_retention_has_ended):
        single.run(PERIOD / 2 + 0.1)
    check_reported_until_erased(single)


def await_end_of_round(world):
    def erased_before():
        return [each.erased_before for each in world.nodes["n1"].erasure.replicas() if each.group == group]

    group = describe(world).partitions[0].group
    earlier = erased_before()
    world.until(lambda: erased_before() != earlier)


def test_a_deletion_is_reported_although_its_request_failed_after_the_removal(single):
    delete = KeyRemoval.delete

    async def delete_key(client):
        async def delete_and_await_the_update(removal, offsets):
            removed = await delete(removal, offsets)
            if removed:
                is_removed.set()
                await asyncio.sleep(0.1)
            return removed

        with patch.object(KeyRemoval, "delete", delete_and_await_the_update):
            deletion = asyncio.create_task(client.delete_key("q", SECRET["key"]))
            await is_removed.wait()
            await client.update_queue("q", keep_last=5)
            await deletion

    is_removed = asyncio.Event()
    send_secret(single, **INDEXED)
    single.carry_out(lambda client: client.delete_key("q", b"other"))
    single.run(PERIOD)
    assert reasons(single) == []
    # A round that began during the deletion would erase the message, and rightly end the report.
    await_end_of_round(single)
    single.carry_out(delete_key)
    assert holders(single)
    check_reported_until_erased(single)


@pytest.mark.parametrize("ending", ["ack", "delete_queue"])
def test_the_error_of_a_nack_that_comes_after_the_end_of_its_message_is_erased(world, ending):
    send_secret(world, backoff=0)

    async def scenario(client):
        late = await client.receive("q", max_messages=1, wait=5, visibility_timeout=1)
        await asyncio.sleep(2)
        await (ack_secret(client) if ending == "ack" else client.delete_queue("q", force=True))
        await asyncio.sleep(2 * PERIOD)
        assert holders(world) == []
        with pytest.raises(RaftqError):
            await client.nack(late, reason="cannot parse MARKER")

    world.carry_out(scenario)
    check_erased(world)
    world.run(PERIOD)
    idle = last_indexes(world)
    world.run(2 * PERIOD)
    assert last_indexes(world) == idle


@pytest.mark.parametrize("ending", ["ack", "delete_key", "purge_dead", "delete_in_flight", "delete_queue"])
@pytest.mark.parametrize("pause", [0, 2 * PERIOD])
def test_the_error_of_a_nack_is_erased_with_its_message(world, ending, pause):
    send_secret(world, index_keys=True, backoff=0)

    async def scenario(client):
        messages = await client.receive("q", max_messages=1, wait=5)
        await asyncio.sleep(pause)
        if ending == "delete_in_flight":
            await client.delete_key("q", SECRET["key"])
            await asyncio.sleep(pause)
        await client.nack(messages, reason="cannot parse MARKER", reject=ending == "purge_dead")
        await asyncio.sleep(pause)
        if ending == "ack":
            await ack_secret(client)
        elif ending == "purge_dead":
            await client.purge_dead("q")
        elif ending == "delete_key":
            await client.delete_key("q", SECRET["key"])
        elif ending == "delete_queue":
            await client.delete_queue("q", force=True)

    world.carry_out(scenario)
    check_erased(world)
