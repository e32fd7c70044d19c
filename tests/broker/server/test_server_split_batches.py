"""Disk follows the live messages of batches, and split batches serve every use of a message."""

import asyncio
import random
from collections import Counter
from dataclasses import replace

import pytest
from support.server_moves import groups_of, move
from support.server_world import CLIENT_PORT, SECOND, ServerCluster

from raftq.base.limits import MIB
from raftq.broker.queue.commands.holds import SetHold, encode_set_hold
from raftq.log.host.history import AuditHistory
from raftq.log.host.tuning import Tuning
from raftq.log.storage.kept import splitting
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.kept.writer import KeptWriter
from raftq.log.storage.sizes import Sizes
from raftq.past.cluster import Cluster
from raftq.past.lives import history

TUNING = Tuning(
    snapshot_entries=10,
    retention_us=SECOND,
    sizes=Sizes(segment_bytes_first=64 * 1024, segment_bytes_max=64 * 1024),
)
PASSES_ALL = replace(TUNING, live_batches=1)
"""With it, a truncation passes messages even if that frees no space."""
COUNT = 25
BATCHES = 12
BODY_BYTES = 1_000
FAILED = range(7, BATCHES * COUNT, COUNT)
KEYS = {"encryption_keys": {"jobs": bytes(32)}}


def body(offset):
    return random.Random(offset).randbytes(BODY_BYTES // 2).hex().encode()


async def send(client, **options):
    await client.create_queue("jobs", partitions=1, **{"audit_retention": 0} | options)
    for base in range(0, BATCHES * COUNT, COUNT):
        offsets = range(base, base + COUNT)
        await client.send_many(
            "jobs",
            list(map(body, offsets)),
            keys=[b"key %d" % offset for offset in offsets],
            headers=[{"offset": offset} for offset in offsets],
        )


async def consume(client, failed=FAILED, **nack_options):
    left = BATCHES * COUNT
    while left:
        messages = await client.receive("jobs", max_messages=left, wait=5)
        bad = [each for each in messages if each.offset in failed]
        await client.nack(bad, **nack_options or {"reject": True})
        await client.ack([each for each in messages if each.offset not in failed])
        left -= len(messages)


async def fill_log(client):
    """Move the jobs out of the newest segments, and before the older snapshot."""
    await client.create_queue("other", audit_retention=0, compression="none", exist_ok=True)
    for _ in range(10):
        await client.send("other", bytes(24_000))
        await client.ack(await client.receive("other", wait=5))


def age(world, failed=FAILED, **options):
    keys = KEYS if options.get("encrypted") else {}
    world.carry_out(lambda client: send(client, **options), **keys)
    world.carry_out(lambda client: consume(client, failed), **keys)
    world.run(2)
    world.carry_out(fill_log)


def key_of_jobs(world, name):
    queues = [kept.queue for kept in world.group(name, 1).machine.kept()]
    return PlacementKey(min(queues), partition=0, arrival=0)


def stored(world, name="n1"):
    """The first offset and count of each kept batch of the jobs, with any that is stored twice."""
    files = world.group(name, 1).log.kept.files
    tables = map(files.table, files.pieces(key_of_jobs(world, name), 0, 1 << 32))
    return sorted(row for table in tables for row in zip(table.bases, table.counts, strict=True))


SINGLES = [(offset, 1) for offset in FAILED]
WHOLE = [(base, COUNT) for base in range(0, BATCHES * COUNT, COUNT)]


def check_messages(messages):
    assert [(each.offset, each.body, each.key, each.headers) for each in messages] == [
        (offset, body(offset), b"key %d" % offset, {"offset": offset}) for offset in FAILED
    ]


async def check_dead_letters(client):
    check_messages(await client.dead_letters("jobs"))
    await client.redrive("jobs")
    check_messages(await client.receive("jobs", max_messages=100, wait=5))


@pytest.mark.parametrize("options", [{}, {"compression": "zstd"}, {"encrypted": True}], ids=["plain", "zstd", "sealed"])
def test_dead_letters_do_not_keep_their_batches(options):
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        age(world, **options)
        world.until(lambda: stored(world) == SINGLES, 30)
        assert world.group("n1", 1).log.kept.stored_bytes < 3 * len(FAILED) * BODY_BYTES
        world.nodes.pop("n1")
        world.machines["n1"].power_loss()
        world.start()
        world.carry_out(check_dead_letters, **KEYS if options.get("encrypted") else {})
        assert not world.group("n1", 1).log.damage


def test_a_backlog_that_is_kept_whole_shrinks_once_it_is_consumed():
    with ServerCluster("n1", groups=1, tuning=PASSES_ALL) as world:
        world.carry_out(send)
        world.carry_out(fill_log)
        world.until(lambda: stored(world) == WHOLE, 30)
        world.carry_out(consume)
        world.until(lambda: stored(world) == SINGLES, 30)
        world.carry_out(check_dead_letters)


def test_a_batch_whose_first_message_is_live_is_split():
    firsts = range(0, BATCHES * COUNT, COUNT)
    with ServerCluster("n1", groups=1, tuning=PASSES_ALL) as world:
        age(world, failed=firsts)
        world.until(lambda: stored(world) == [(offset, 1) for offset in firsts], 30)
        letters = world.carry_out(lambda client: client.dead_letters("jobs"))
        assert [each.body for each in letters] == list(map(body, firsts))


def test_at_level_9_a_batch_whose_first_message_is_live_stays_whole():
    with ServerCluster("n1", groups=1, tuning=PASSES_ALL, max_feature_level=9) as world:
        age(world, failed=range(0, BATCHES * COUNT, COUNT))
        world.until(lambda: stored(world) == WHOLE, 30)
        world.run(3)
        files = list(world.group("n1", 1).log.kept.files.files)
        world.run(5)
        assert list(world.group("n1", 1).log.kept.files.files) == files
        assert stored(world) == WHOLE


def test_a_single_is_retried_forwarded_and_explained():
    async def postpone(client):
        await client.create_queue("failed", partitions=1)
        await client.update_queue("jobs", dead_letter_queue="failed")
        await consume(client, delay=100)
        await fill_log(client)

    async def reject(client):
        outside = world.client_environment
        async with Cluster(f"raftq://n1:{CLIENT_PORT}", outside=outside) as cluster:
            published, *_ = await history(cluster, "jobs", FAILED[1])
        assert published.what == "published"
        messages = await client.receive("jobs", max_messages=100, wait=5)
        check_messages(messages)
        await client.nack(messages, reject=True)
        forwarded = []
        while len(forwarded) < len(FAILED):
            forwarded += await client.receive("failed", max_messages=100, wait=5)
        assert sorted(each.body for each in forwarded) == sorted(map(body, FAILED))

    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(send)
        world.carry_out(postpone)
        world.until(lambda: stored(world) == SINGLES, 30)
        world.run(100)
        world.carry_out(reject)


def test_a_hold_inside_a_batch_keeps_the_rest_of_it():
    held_from = 3 * COUNT - 2
    with ServerCluster("n1", groups=1, tuning=PASSES_ALL) as world:
        world.carry_out(send)
        hold = SetHold(key_of_jobs(world, "n1").queue, 0, "mirror", held_from, "west")
        propose = world.group("n1", 1).propose
        world.machines["n1"].process.call(propose, encode_set_hold(hold), b"", lambda *_: None)
        world.carry_out(consume)
        world.carry_out(fill_log)
        expected = [*SINGLES[:3], (held_from, 1), (held_from + 1, 1), *WHOLE[3:]]
        world.until(lambda: stored(world) == expected, 30)


@pytest.mark.parametrize("is_split_peer_first", [True, False])
def test_a_repair_from_a_split_and_a_whole_peer_stores_each_message_once(is_split_peer_first, monkeypatch):
    with ServerCluster(groups=1, tuning=PASSES_ALL) as world:
        leader = world.leader(1)
        follower, victim = (name for name in world.names if name != leader)
        # A repair asks the leader last.
        whole_peer = leader if is_split_peer_first else follower
        whole_store, policy_of = world.group(whole_peer, 1).log.kept, splitting.policy_of
        monkeypatch.setattr(
            splitting, "policy_of", lambda store, key: policy_of(store, key)._replace(splits=store is not whole_store)
        )
        age(world, audit_retention=1)
        expected = {name: WHOLE if name == whole_peer else SINGLES for name in world.names}
        world.until(lambda: all(stored(world, name) == expected[name] for name in expected), 30)
        # Otherwise the victim would copy the last batches from its own log again.
        log = world.group(victim, 1).log
        key = key_of_jobs(world, victim)
        world.until(lambda: log.extent.index_of(key.queue, key.partition, 0) is None)
        world.kill(victim)
        disk = world.machines[victim].disk
        for path in disk.paths():
            if path.endswith(".kept"):
                disk.lose_file(path)
        world.start(victim)
        world.until(lambda: 1 in world.nodes[victim].host.groups)
        world.until(lambda: world.group(victim, 1).log.kept.is_complete, 30)
        assert stored(world, victim) == (SINGLES if is_split_peer_first else WHOLE)
        world.until(lambda: stored(world, victim) == SINGLES, 30)


def test_a_replica_erases_its_kept_files_on_request():
    def erase():
        group = world.group("n1", 1)
        process = world.machines["n1"].process
        erasure = process.call(group.maintenance.retention.erase_kept_files, group.raft.log_time())
        world.until(lambda: erasure.is_done, 30)

    async def settle_first(client):
        await client.ack(await client.receive("jobs", max_messages=1, wait=5))

    with ServerCluster("n1", groups=1, tuning=PASSES_ALL) as world:
        world.carry_out(lambda client: send(client, compression="none"))
        erase()  # There are no kept files yet.
        world.carry_out(fill_log)
        world.until(lambda: stored(world) == WHOLE, 30)
        world.carry_out(settle_first)
        disk = world.machines["n1"].disk
        world.run(3)
        assert any(body(0) in disk.contents(path) for path in disk.paths())
        erase()
        assert not any(body(0) in disk.contents(path) for path in disk.paths())
        assert stored(world) == [(offset, 1) for offset in range(1, COUNT)] + WHOLE[1:]


def test_a_copy_speeds_up_while_the_log_grows():
    def seconds_to_copy(*, is_busy):
        sizes = Sizes(segment_bytes_first=4 * MIB, segment_bytes_max=4 * MIB)
        with ServerCluster("n1", groups=1, tuning=replace(PASSES_ALL, sizes=sizes)) as world:
            wire = world.connect(world.leader(1))
            events = wire.create("events", retain="log")
            store = world.group("n1", 1).log.kept
            while not store._writers:
                wire.publish(events, [bytes(64 * 1024)])
                world.run(0.05)
            began = world.loop.time()
            while not store.files.files:
                if is_busy:
                    wire.publish(events, [bytes(64 * 1024)])
                world.run(0.002)
            return world.loop.time() - began

    assert seconds_to_copy(is_busy=True) < 0.7 * seconds_to_copy(is_busy=False)


def test_one_large_send_does_not_make_a_copy_take_many_steps_at_once(monkeypatch):
    def counting(self, key, batches):
        copied[world.loop.time()] += len(batches)
        return add(self, key, batches)

    copied = Counter()
    add = KeptWriter.add
    monkeypatch.setattr(KeptWriter, "add", counting)
    sizes = Sizes(segment_bytes_first=4 * MIB, segment_bytes_max=4 * MIB)
    with ServerCluster("n1", groups=1, tuning=replace(PASSES_ALL, sizes=sizes)) as world:
        wire = world.connect(world.leader(1))
        events = wire.create("events", retain="log")
        store = world.group("n1", 1).log.kept
        while len(copied) < 2:
            wire.publish(events, [bytes(64 * 1024)])  # Each of these is one step.
            world.run(0.01)
        assert not store.files.files
        wire.publish(events, [bytes(250 * 1024)] * 4)
        world.until(lambda: store.files.files)
    assert sum(copied.values()) > 5
    assert max(copied.values()) <= 5


def test_scans_narrow_among_scattered_dead_letters(monkeypatch):
    def counting(self, key, start, stop):
        ranges = live(self, key, start, stop)
        found.append(len(ranges))
        return ranges

    async def fail_every_fifth(client):
        await client.create_queue("jobs", partitions=1, audit_retention=0)
        for _ in range(50):
            await client.send_many("jobs", [b"x"] * 100)
        left = 5_000
        while left:
            messages = await client.receive("jobs", max_messages=left, wait=5)
            await client.nack([each for each in messages if each.offset % 5 == 1], reject=True)
            await client.ack([each for each in messages if each.offset % 5 != 1])
            left -= len(messages)

    found = []
    live = AuditHistory.live
    monkeypatch.setattr(AuditHistory, "live", counting)
    with ServerCluster("n1", groups=1, tuning=PASSES_ALL) as world:
        world.carry_out(fail_every_fifth)
        world.carry_out(fill_log)
        world.until(lambda: sum(count for _, count in stored(world)) == 5_000, 30)
    assert 0 < max(found) < 500


def test_a_large_entry_is_copied_in_several_steps(monkeypatch):
    def counting(self, key, batches):
        copied[world.loop.time()] += len(batches)
        return add(self, key, batches)

    async def import_as_one_entry(client):
        await client.create_queue("events", partitions=1, retain="log")
        for _ in range(400):
            await client.send("events", b"event")
        [source] = await groups_of(client, "events")
        await move(client, "events", group=3 - source)

    copied = Counter()
    add = KeptWriter.add
    monkeypatch.setattr(KeptWriter, "add", counting)
    with ServerCluster("n1", groups=2) as world:
        world.carry_out(import_as_one_entry)
        [(log, kept)] = [
            (group.log, kept)
            for group in (world.group("n1", 1), world.group("n1", 2))
            for kept in group.machine.kept()
            if kept.arrival
        ]
        key = PlacementKey(kept.queue, kept.partition, kept.arrival)
        copy = log.copier.copy(log.last_index, [key], lambda _, *offsets: [offsets])
        while world.machines["n1"].process.call(next, copy, None) is not None:
            world.run(0.01)
    assert sum(copied.values()) == 400
    assert max(copied.values()) <= 160


def test_split_messages_behave_like_those_of_whole_batches(monkeypatch):
    """Each batch has every column. Its live messages are redriven, delayed, expired and forwarded."""
    count = 40

    async def send_and_settle(client):
        await client.create_queue(
            "jobs", partitions=1, audit_retention=0, priorities=3, dedup_window=3_600, on_expiry="dead_letter"
        )
        await client.create_queue("failed", partitions=1)
        for base in range(0, 4 * count, count):
            offsets = range(base, base + count)
            options = {
                "key": [b"key %d" % offset if offset % 2 else None for offset in offsets],
                "headers": [{"offset": offset} if offset % 3 else None for offset in offsets],
                "priority": [offset % 3 for offset in offsets],
                "delay": [20 if offset % count in (4, 6) else None for offset in offsets],
                "ttl": [45 if offset % count in (6, 8) else None for offset in offsets],
                "dedup_id": [f"id {offset}" for offset in offsets],
                "timestamp": [1_700_000_000 + offset for offset in offsets],
            }
            if base < 2 * count:
                keys = options.pop("key")
                await client.send_many("jobs", list(map(body, offsets)), keys=keys, **options)
                continue
            del options["dedup_id"]  # A transaction takes none.
            async with client.transaction() as transaction:
                for position, offset in enumerate(offsets):
                    own = {name: values[position] for name, values in options.items()}
                    await transaction.send("jobs", body(offset), **own)
        while messages := await client.receive("jobs", max_messages=1_000, wait=1):
            rejected = [each for each in messages if each.offset % count in (9, 20)]
            postponed = [each for each in messages if each.offset % count == 8]
            await client.nack(rejected, reject=True)
            await client.nack(postponed, delay=1_000)
            await client.ack([each for each in messages if each not in rejected + postponed])

    async def observe(client):
        def note(messages):
            seen.append(
                [(each.offset, each.body, each.key, each.timestamp) for each in messages]
                + [each.headers.get("offset") for each in messages]
            )

        assert (await client.send("jobs", b"again", dedup_id="id 9")).duplicate
        note(await client.dead_letters("jobs"))
        await client.redrive("jobs")
        await asyncio.sleep(20)
        messages = await client.receive("jobs", max_messages=1_000, wait=1)
        note(messages)
        async with client.transaction() as transaction:
            await transaction.ack(messages[:4])
        await client.nack(messages[4:], reject=True)
        await asyncio.sleep(30)
        letters = await client.dead_letters("jobs")
        note(letters)
        assert {each.reason for each in letters} == {"rejected", "expired"}
        await client.update_queue("jobs", dead_letter_queue="failed")
        await asyncio.sleep(5)
        forwarded = await client.receive("failed", max_messages=1_000, wait=5)
        note(forwarded)
        assert len(forwarded) == len(letters)

    observations, is_sparse = [], splitting.is_sparse
    for splits in False, True:
        seen = []
        monkeypatch.setattr(splitting, "is_sparse", is_sparse if splits else lambda *_: False)
        with ServerCluster("n1", groups=1, tuning=PASSES_ALL) as world:
            world.carry_out(send_and_settle)
            world.carry_out(fill_log)
            world.until(lambda: stored(world), 30)
            world.run(3)
            assert max(size for _, size in stored(world)) == (1 if splits else count)
            world.carry_out(observe)
        observations.append(seen)
    whole, split = observations
    assert split == whole
