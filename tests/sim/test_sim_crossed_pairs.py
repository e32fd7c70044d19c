"""Pairs of a queue option and an action whose outcome depends on more than a simulated run can arrange.

`test_standby_promoted_logs.py` has those of a promotion: skipped dedup ids, and the repair of a log with a gap.
"""

import asyncio

import pytest
from support.backup_world import HOUR, drain, new_repository
from support.folded_partitions import hosted, pass_all
from support.kept_copies import churn, groups
from support.kept_files import TUNING, kept_paths
from support.promotion_world import INDEXED, send
from support.recovery_world import Disaster
from support.standby_world import Sites, sync

from raftq.base.jumps import FIRST_FLOOR
from raftq.base.limits import SECOND
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import Conflict
from raftq.sim.checks.copied_queue import CopyCheck, CopyExpectations, Record


def test_an_abandoned_log_starts_afresh_and_no_old_version_matches():
    async def use_again(client):
        assert (await client.read_key("log", key)).version is None
        with pytest.raises(Conflict):
            await client.append("log", [b"stale"], keys=key, expected_versions={key: old.offset})
        [new] = await client.append("log", [b"new"], keys=key, expected_versions={key: None})
        assert new.offset > FIRST_FLOOR
        history = [Record(0, new.offset, key, b"new")]
        repository = new_repository()
        await restore(client, repository, await create(client, repository), names={"log": "copy"})
        for name in "log", "copy":
            check = CopyCheck(client, name, history)
            await check.check()
            await check.write(b"later")
            await check.check()
            assert len(check.verified) == 2

    with Disaster(3, replication_factor=1) as world:
        key, client = world.key(0), world.client
        world.call(client.create_queue("log", partitions=3, colocate_with="q", **INDEXED))
        [old] = world.call(client.append("log", [b"old"], keys=key, expected_versions={key: None}))
        [node] = world.hosts(world.groups_of_q[0])
        world.lose(node)
        world.replace(node)
        world.call(client.cluster.abandon(all_lost=True))
        world.call(use_again(client))


def restore_an_hour_later(sites):
    repository = new_repository()
    manifest = sites.run(lambda east: create(east, repository), sites.east)
    sites.west.kill("w1")
    sites.west.machines["w1"].power_loss()
    sites.west.machines["w1"].clock.jump_wall(HOUR * SECOND)
    sites.west.start("w1")
    sites.east.client_environment.clock.jump_wall(HOUR * SECOND)
    sites.run(lambda west: restore(west, repository, manifest, if_expired="shift"), sites.west)


@pytest.mark.usefixtures("unchecked_lifetimes")
def test_what_was_due_is_due_and_shifted_timers_have_the_time_left_that_they_had_at_the_cut():
    async def fill(east):
        await east.create_queue("q", dedup_window=20, backoff=10)
        await east.send("q", b"retried")
        await east.nack(await east.receive("q", wait=5), delay=10)
        await east.send("q", b"delayed", delay=10, dedup_id="id")
        await east.send("q", b"expiring", delay=2 * HOUR, ttl=10)

    async def use(west):
        assert (await west.send("q", b"again", dedup_id="id")).duplicate
        assert sorted(await drain(west, "q")) == [b"delayed", b"retried"]
        await asyncio.sleep(6)
        assert await west.dead_letters("q") == []
        await asyncio.sleep(5)
        assert [each.body for each in await west.dead_letters("q")] == [b"expiring"]
        await asyncio.sleep(10)
        assert not (await west.send("q", b"again", dedup_id="id")).duplicate

    with Sites() as sites:
        sites.run(fill, sites.east)
        restore_an_hour_later(sites)
        sites.run(use, sites.west)


def test_a_folded_queue_keeps_its_order_by_timestamp_when_a_restore_shifts_it():
    async def fill(east):
        await east.create_queue("q", ordering="timestamp", reorder_window=2)
        now = sites.east.client_environment.clock.wall() / SECOND
        for body, age in (b"second", 0.2), (b"gone", 0.4), (b"gone", 0.5), (b"first", 0.3):
            await east.send("q", body, timestamp=now - age)
        await asyncio.sleep(3)
        for message in await east.receive("q", max_messages=4, wait=5):
            await (message.ack() if message.body == b"gone" else message.nack(reject=True))

    async def use(west):
        await west.send("q", b"third")
        await asyncio.sleep(3)
        await west.redrive("q")
        assert await drain(west, "q") == [b"first", b"second", b"third"]

    with Sites() as sites:
        sites.run(fill, sites.east)
        assert list(pass_all(sites.east).bounds.folded) == [(1, 3)]
        restore_an_hour_later(sites)
        assert list(hosted(sites.west)[1].bounds.folded) == [(1, 3)]
        sites.run(use, sites.west)


@pytest.mark.parametrize("codec", ["lz4", "zstd"])
def test_compressed_batches_in_kept_files_are_read_restored_and_promoted(codec):
    """The batch of `mail` has a dead letter between settled messages."""

    async def age(east):
        await east.create_queue("events", compression=codec, **INDEXED)
        await east.create_queue("mail", compression=codec, audit_retention=0)
        await east.create_queue("jobs", audit_retention=0)
        events = await send(east, "events", *((b"%d" % (n % 2), b"event" * 200) for n in range(4)))
        bodies = [b"%d" % number * 1_000 for number in range(8)]
        await east.send_many("mail", bodies)
        for message in await east.receive("mail", max_messages=8, wait=5):
            await (message.nack(reject=True) if message.offset == 3 else message.ack())
        await churn(east)
        return {"events": events, "mail": [Record(0, at, None, b) for at, b in enumerate(bodies)]}

    async def copy_and_check(east, west):
        repository, names = new_repository(), {name: f"{name}-copy" for name in committed}
        await restore(west, repository, await create(east, repository), names=names)
        await sync(east, west, ",".join(committed))
        await west.cluster.promote(list(committed))
        for name, records in committed.items():
            expected = CopyExpectations(dead={records[3]} if name == "mail" else set())
            for client, own in (east, name), (west, name), (west, names[name]):
                await CopyCheck(client, own, records, expected=expected).check()

    with Sites(groups=(1, 1), tuning=TUNING) as sites:
        committed = sites.run(age, sites.east)
        [group], disk = groups(sites.east), sites.east.machines["e1"].disk
        partitions = list(group.machine._state.partitions.values())[:2]
        sites.east.until(lambda: all(each.bounds.passed == each.next_offset for each in partitions), 60)
        sites.east.until(lambda: group.log.compaction.base.index >= group.machine.released[0], 60)
        assert group.log.kept.stored_bytes
        assert not any(b"event" * 200 in disk.contents(path) for path in kept_paths(disk))
        sites.run(copy_and_check)
