"""A promoted log has one history, although its standby had copied batches beyond the last generation.

At feature level 9 the promotion skips those. `test_standby_jumps.py` has level 10.
"""

import asyncio
from contextlib import contextmanager, nullcontext, suppress
from itertools import count
from random import Random
from unittest.mock import AsyncMock, patch

import pytest
from support.backup_world import drain, new_repository
from support.kept_files import TUNING, find
from support.promotion_world import CUT, INDEXED, promote_beyond_cut, replace_subscriptions, send, sync_without_commit
from support.server_moves import call, move
from support.server_world import CLIENT_PORT, read_bodies
from support.standby_world import Sites, sync
from support.waiting import until_async

from raftq.base.limits import MAX_CURSORS
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.skipped_offsets import markers
from raftq.broker.server.standby_partitions import SkippedOffsets
from raftq.client.internal.stored_messages import read_stored
from raftq.client.reading.absent_offsets import OffsetSet
from raftq.client.reading.queue_reads import QueueReads
from raftq.client.transport.routing import Router
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.errors import Conflict, InvalidArgument, OffsetOutOfRange, QueueInStandby
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.gateway.ui.browse import FINISHED, MessageBrowser, SearchPosition
from raftq.sim.checks.copied_queue import CopyCheck, Record
from raftq.sim.checks.replicated_log import ViolationError

KEPT = INDEXED | {"audit_retention": 0}
BEFORE_CUT = [b"placed", b"placed", b"paid"]


@pytest.fixture
def sites():
    with Sites(groups=(1, 3), tuning=TUNING, max_feature_level=9) as sites:
        yield sites


@contextmanager
def without_markers():
    """As under the leaders of release 0.5.0."""
    with patch.object(SkippedOffsets, "record", lambda *_: None):
        yield


def restart(site):
    for name in site.names:
        site.kill(name)
    site.start()


def partition_of(site, name="w1"):
    node = site.nodes[name]
    queue = node.metadata.queue("orders")
    [partition] = node.host.groups[queue.groups[0]].machine.partitions_of(queue.queue)
    return partition


async def bodies(client, queue="orders", **options):
    return [each.body async for each in client.reader(queue, follow=False, **options)]


async def checked(client, committed, queue="orders", ends=None):
    """The history of the copy, after a check, a write and another check."""
    copy = CopyCheck(client, queue, committed, ends=ends)
    await copy.check()
    await copy.write(b"after " + queue.encode())
    await copy.check()
    return copy.history


@pytest.mark.parametrize(
    "options", [INDEXED, {"retain": "log"}, {"index_keys": True}, {}, INDEXED | {"compression": "zstd"}], ids="-".join
)
def test_readers_keys_versions_and_subscriptions_agree(sites, options):
    async def scenario(east, west):
        committed = await promote_beyond_cut(east, west, **options)
        history = await checked(west, committed, ends=[CUT])
        assert [each.offset for each in history] == [0, 1, 2, 7, 8, 9]
        assert await drain(west, "orders") == [each.body for each in history]

    sites.run(scenario)


def test_skipped_messages_evict_no_value_and_are_removed_with_their_keys(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, **INDEXED)
        await west.delete_key("orders", b"c")
        assert list(partition_of(sites.west).bounds.removed) == [(4, 5), (6, 7)]
        await west.update_queue("orders", keep_last=1)
        await until_async(lambda: partition_of(sites.west).examined_to == 7)
        assert list(partition_of(sites.west).bounds.removed) == [(0, 1), (3, 7)]
        assert await bodies(west) == [b"placed", b"paid"]

    sites.run(scenario)


def test_a_standby_refuses_a_deletion_and_gets_that_of_its_primary(sites):
    async def scenario(east, west):
        await east.create_queue("orders", **INDEXED)
        await send(east, "orders", (b"a", b"placed"), (b"b", b"placed"))
        await sync(east, west)
        with pytest.raises(QueueInStandby):
            await west.delete_key("orders", b"b")
        await east.delete_key("orders", b"a")
        await sync(east, west)
        await west.cluster.promote("orders")
        assert [each.key async for each in west.reader("orders", follow=False)] == [b"b"]
        assert (await west.read_key("orders", b"a")).messages == []

    sites.run(scenario)


def test_a_receipt_has_the_version_of_its_key(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, **INDEXED)
        version = (await west.read_key("orders", b"a")).version
        for _ in range(2):
            expected = {b"a": version}
            receipts = await west.append("orders", [b"1", b"2"], keys=b"a", expected_versions=expected)
            version = receipts[0].version
            assert version == (await west.read_key("orders", b"a")).version

    sites.run(scenario)


def test_the_check_notices_messages_beyond_the_cut(sites):
    async def scenario(east, west):
        committed = await promote_beyond_cut(east, west, **INDEXED)
        history = await checked(west, committed, ends=[CUT])
        answer = AsyncMock(return_value=OffsetSet([(CUT, 7)]))
        for source in "a reader", "read_key":
            with (
                patch("raftq.broker.server.standby_partitions.skipped", lambda _: ()),
                patch.object(QueueReads, "skipped", answer) if source == "read_key" else nullcontext(),
                pytest.raises(ViolationError, match=f"{source}.* offset=3.* not in the prefix"),
            ):
                await CopyCheck(west, "orders", history).check()
        with pytest.raises(ViolationError, match=r"a reader lacks.* offset=3"):
            await CopyCheck(west, "orders", {*committed, *history}).check()

    sites.run(scenario)


def test_a_reader_passes_skipped_offsets_at_the_end_of_the_log(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, retain="log")
        for start in range(8):
            reader = west.reader("orders", start=start, follow=False)
            assert [each.body async for each in reader] == BEFORE_CUT[start:]
            assert reader.next_offset == 7
        async with west.reader("orders", cursor="c") as follower:
            assert [(await anext(follower)).body for _ in BEFORE_CUT] == BEFORE_CUT
            following = asyncio.ensure_future(anext(follower))
            await asyncio.sleep(1)
            await follower.commit()
            assert await west.cursors("orders") == {"c": {0: 7}}
            await west.append("orders", [b"new"], expected_offset=follower.next_offset)
            assert (await following).body == b"new"

    sites.run(scenario)


def test_a_skipped_message_is_absent_when_it_is_read_by_its_position(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, retain="log")
        for offset in CUT - 1, CUT:
            stored = await read_stored(west, "orders", partition=0, offset=offset)
            assert stored.is_absent == (offset == CUT)

    sites.run(scenario)


def test_a_client_asks_once_and_only_about_a_partition_that_has_skipped_offsets(sites):
    asked, call = [], Router.call

    async def counted(router, request, *arguments, **options):
        if request["do"] == "skipped_offsets":
            asked.append(request["name"])
        return await call(router, request, *arguments, **options)

    async def scenario(east, west):
        await promote_beyond_cut(east, west, retain="log")
        await west.create_queue("plain", retain="log", partitions=4)
        keys = [b"%d" % number for number in range(20)]
        await west.send_many("plain", keys, keys=keys)
        for _ in range(3):
            assert await bodies(west) == BEFORE_CUT
            assert len(await bodies(west, "plain", partition="all")) == 20

    with patch.object(Router, "call", counted):
        sites.run(scenario)
    assert asked == ["orders"]


def test_pages_of_a_key_go_on_after_skipped_messages(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, **INDEXED)
        await send(west, "orders", (b"b", b"cancelled"))
        forward = await west.read_key("orders", b"b", after=1, limit=1)
        backward = await west.read_key("orders", b"b", after=7, limit=1, reverse=True)
        assert [each.offset for each in (*forward.messages, *backward.messages)] == [7, 1]

    sites.run(scenario)


def test_the_dashboard_shows_no_skipped_message(sites):
    async def anything(_):
        return True

    async def scenario(east, west):
        await promote_beyond_cut(east, west, retain="log")
        await drain(west, "orders")
        page = await MessageBrowser(west, "orders", "default").search(
            SearchPosition(0, 0), last_partition=0, states=[FINISHED], matches=anything, limit=10
        )
        assert [each.message.body for each in page.found] == BEFORE_CUT

    sites.run(scenario)


def test_retention_is_still_reported_as_a_gap(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, retain="log")
        await send(west, "orders", (b"a", b"trimmed"), (b"a", b"kept"))
        await west.trim("orders", before=5, force=True)
        assert await bodies(west, start=CUT) == [b"trimmed", b"kept"]
        await west.trim("orders", before=8, force=True)
        for start in 2, CUT:
            with pytest.raises(OffsetOutOfRange, match="resume from 8"):
                await bodies(west, start=start)

    sites.run(scenario)


def test_a_skipped_message_can_be_sent_again_with_its_dedup_id(sites):
    async def scenario(east, west):
        await east.create_queue("orders", dedup_window="1h", **INDEXED)
        committed = await send(east, "orders", (b"a", b"early"), dedup_id="early")
        await sync(east, west)
        for name in "early", "late", "late":
            await send(east, "orders", (b"a", name.encode()), dedup_id=name)
        await sync_without_commit(east, west)
        await west.cluster.promote("orders")
        assert await bodies(west) == [b"early"]
        receipts = [
            await west.send("orders", name.encode(), key=b"a", dedup_id=name) for name in ("early", "late", "late")
        ]
        assert [each.duplicate for each in receipts] == [True, False, True]
        marked = [(m.offset, m.duplicate) async for m in west.reader("orders", follow=False, skip_duplicates=False)]
        assert marked == [(0, False), (4, True), (5, False), (6, True)]
        await checked(west, [*committed, Record(0, 5, b"a", b"late")])

    sites.run(scenario)


@pytest.mark.soak_cases("whole")
@pytest.mark.parametrize("has_gap", [False, True], ids=["whole", "gap"])
def test_a_promoted_log_is_backed_up_moved_and_followed_after_its_subscriptions_were_replaced(sites, has_gap):
    async def scenario(east, west):
        committed = await promote_beyond_cut(east, west, has_gap=has_gap, **KEPT)
        await replace_subscriptions(west)
        history, repository = await checked(west, committed, ends=[CUT]), new_repository()
        for name in "restored", "incremental":
            await restore(west, repository, await create(west, repository), names={"orders": name})
            await checked(west, history, name)
        await move(west, "orders")
        history = await checked(west, history)
        await east.delete_queue("orders", force=True)
        await sync(west, east, "orders")
        await east.cluster.promote("orders")
        await checked(east, history)

    sites.run(scenario)


def test_a_second_promotion_keeps_the_skipped_offsets_of_the_first(sites):
    async def scenario(east, west):
        committed = await promote_beyond_cut(east, west, **INDEXED)
        await east.delete_queue("orders", force=True)
        await sync(west, east)
        lost = await send(west, "orders", (b"a", b"lost too"))
        await sync_without_commit(west, east)
        await east.cluster.promote("orders")
        await replace_subscriptions(east, "latest")
        history = await checked(east, committed + lost, ends=[CUT])
        assert [each.offset for each in history] == [0, 1, 2, 8, 9, 10]

    sites.run(scenario)


@pytest.mark.soak_cases("None-whole", "earliest-gap", "latest-whole")
@pytest.mark.parametrize("has_gap", [False, True], ids=["whole", "gap"])
@pytest.mark.parametrize("start", [None, "earliest", "latest"])
def test_a_log_that_was_promoted_without_markers_gets_them(sites, start, has_gap):
    """With a `start`, no subscription has the record any more."""

    async def promote(east, west):
        committed = await promote_beyond_cut(east, west, has_gap=has_gap, **KEPT)
        if start:
            await replace_subscriptions(west, start)
        return committed

    async def use(west):
        history, repository = await checked(west, committed, ends=[CUT]), new_repository()
        await restore(west, repository, await create(west, repository), names={"orders": "copy"})
        await checked(west, history, "copy")

    with without_markers():
        committed = sites.run(promote)
    restart(sites.west)
    sites.run(use, sites.west)
    assert markers(partition_of(sites.west)) == [(CUT, 7)]


@pytest.mark.parametrize("start", ["earliest", "latest"])
@pytest.mark.parametrize("own_ttl", [None, 1], ids=["queue", "own"])
def test_skipped_messages_with_a_time_to_live_are_told_from_expired_ones(sites, own_ttl, start):
    async def promote(east, west):
        await east.create_queue("orders", message_ttl=0 if own_ttl else 1, **INDEXED)
        await send(east, "orders", (b"a", b"placed"), (b"b", b"placed"), ttl=own_ttl)
        await sync(east, west)
        await send(east, "orders", (b"a", b"shipped"), (b"b", b"shipped"), ttl=own_ttl)
        await sync_without_commit(east, west)
        await west.cluster.promote("orders")
        await west.send("orders", b"", ttl=own_ttl)
        await send(west, "orders", (b"a", b"cancelled"), ttl=own_ttl)
        await asyncio.sleep(3)
        await replace_subscriptions(west, start)

    async def check(west):
        assert await bodies(west) == [b"placed", b"placed", b"", b"cancelled"]
        history = await west.read_key("orders", b"a")
        assert [each.body for each in history.messages] == [b"placed", b"cancelled"]

    with without_markers():
        sites.run(promote)
    restart(sites.west)
    sites.run(check, sites.west)
    assert markers(partition_of(sites.west)) == [(2, 4)]


def test_skipped_messages_are_hidden_before_their_marker_commits(sites):
    async def promote(east, west):
        committed = await promote_beyond_cut(east, west, **INDEXED)
        await replace_subscriptions(west)
        return committed

    with without_markers():
        committed = sites.run(promote)
    with patch("raftq.broker.server.standby_partitions._commands", lambda *_: []):
        restart(sites.west)
        sites.run(lambda west: checked(west, committed, ends=[CUT]), sites.west)
    sites.west.until(lambda: markers(partition_of(sites.west)))


@pytest.mark.parametrize("options", [{}, {"message_ttl": 1}], ids=["own", "queue"])
def test_other_undeliverable_messages_of_a_moved_log_are_not_taken_for_skipped(sites, options):
    async def fill(west):
        await west.create_queue("orders", retain="log", dedup_window="1h", **options)
        await west.send("orders", b"expired", ttl=None if options else 1)
        await west.update_queue("orders", message_ttl=0)
        for body in b"first", b"duplicate":
            await west.send("orders", body, dedup_id="id")
        await west.cancel("orders", [await west.send("orders", b"cancelled", delay=100)])
        await asyncio.sleep(2)
        await replace_subscriptions(west, "latest")
        await move(west, "orders")
        await asyncio.sleep(1)
        assert await bodies(west, skip_duplicates=False) == [b"expired", b"first", b"duplicate", b"cancelled"]

    sites.run(fill, sites.west)
    assert list(partition_of(sites.west).bounds.annulled) == [(0, 1), (2, 4)]


def test_an_empty_expired_message_of_a_moved_log_is_not_taken_for_skipped(sites):
    """With `max_bytes`, each message has a size of its own, although its batch has bytes."""

    async def scenario(west):
        await west.create_queue("orders", retain="log", message_ttl=1, max_bytes=10_000_000)
        await west.send_many("orders", [b"placed", b""])
        await asyncio.sleep(2)
        await replace_subscriptions(west, "latest")
        await move(west, "orders")
        await asyncio.sleep(1)
        assert (await call(west, ops.SKIPPED_OFFSETS(name="orders", partition=0)))["ranges"] == []
        assert await bodies(west) == [b"placed", b""]

    sites.run(scenario, sites.west)


def test_clients_neither_see_nor_change_a_marker(sites):
    async def scenario(east, west):
        await promote_beyond_cut(east, west, retain="log")
        assert await west.cursors("orders") == {}
        with pytest.raises(InvalidArgument, match="reserved"):
            await west.drop_cursor("orders", "raftq-skipped-3-7")
        with pytest.raises(InvalidArgument, match="reserved"):
            await west.reader("orders", cursor="raftq-skipped-0-3").commit()

    sites.run(scenario)
    assert markers(partition_of(sites.west)) == [(CUT, 7)]


def test_a_marker_waits_for_room_among_the_cursors(sites):
    async def scenario(east, west):
        await east.create_queue("orders", retain="log")
        readers = [east.reader("orders", cursor=f"c{each}") for each in range(MAX_CURSORS)]
        await asyncio.gather(*(each.commit() for each in readers))
        await promote_beyond_cut(east, west, retain="log")
        assert await bodies(west) == BEFORE_CUT
        await west.drop_cursor("orders", "c0")

    sites.run(scenario)
    sites.west.until(lambda: markers(partition_of(sites.west)))


def test_a_read_still_returns_the_batches_that_released_readers_expect(sites):
    sites.run(lambda east, west: promote_beyond_cut(east, west, retain="log"))
    queue = {"id": partition_of(sites.west).queue}
    assert len(read_bodies(sites.west.connect("w1").read(queue))) == 7


@pytest.mark.parametrize("has_gap", [False, True], ids=["whole", "gap"])
def test_a_mirror_copies_the_one_history(sites, has_gap):
    async def mirror(source, target):
        job = Mirror(source, target, "orders", "mirrored")
        await job.run(once=True)
        assert (job.stats.skipped, (await job.measure()).lag) == (0, 0)

    async def scenario(east, west):
        await promote_beyond_cut(east, west, has_gap=has_gap, **KEPT)
        outside = sites.east.client_environment
        async with (
            ClusterClient(f"w1:{CLIENT_PORT}", outside=outside) as source,
            ClusterClient(f"e1:{CLIENT_PORT}", outside=outside) as target,
        ):
            await mirror(source, target)
            await send(west, "orders", (b"c", b"cancelled"))
            await mirror(source, target)
        assert await bodies(east, "mirrored") == [*BEFORE_CUT, b"cancelled"]
        assert [m.body for m in (await east.read_key("mirrored", b"c")).messages] == [b"cancelled"]

    sites.run(scenario)


@pytest.mark.parametrize("has_markers", [True, False], ids=["marked", "unmarked"])
def test_a_replica_of_a_log_with_a_gap_is_repaired(has_markers):
    async def promote(east, west):
        committed = await promote_beyond_cut(east, west, has_gap=True, **KEPT)
        await replace_subscriptions(west)
        committed = committed[:CUT] + await send(west, "orders", (b"a", b"a kept message"))
        await west.create_queue("filler", audit_retention=0)
        while partition_of(sites.west).bounds.passed < 8:
            await west.send("filler", bytes(16_000))
            await west.ack(await west.receive("filler", wait=5))
            await asyncio.sleep(0.2)
        return committed

    def is_repaired():
        group = west.nodes["w1"].host.groups.get(1)
        return group and group.log.damage and group.log.kept.is_complete

    with Sites(nodes=3, groups=(1, 1), tuning=TUNING) as sites:
        west, disk = sites.west, sites.west.machines["w1"].disk
        with nullcontext() if has_markers else without_markers():
            committed = sites.run(promote)
            west.until(lambda: west.group("w1", 1).log.kept.stored_bytes, 60)
            west.run(5)
            west.kill("w1")
            disk.lose_file(find(disk, b"a kept message")[0])
            west.start("w1")
            west.until(is_repaired, 60)
        restart(west)
        west.run(2)
        west.group(west.leader(1), 1).transfer("w1")
        west.leader(1, among=["w1"])
        sites.run(lambda client: checked(client, committed), west)


def is_beyond_cut(site):
    """Whether a standby partition has batches that no saved state includes."""
    groups = [group for number, group in site.nodes["w1"].host.groups.items() if number]
    transits = [each for group in groups for each in group.machine.transits.values()]
    saved = [each for each in transits if each.standby and each.standby.saved]
    return any(each.copied > each.standby.saved[-1].partition.next_offset for each in saved)


@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 60))])
def test_a_promotion_under_steady_conditional_writers(seed):
    random, committed, numbers = Random(seed), [], count()
    keys = (b"order-%d" % random.randrange(2 + len(committed) // 8) for _ in count())

    async def write(client, is_over):
        while not is_over.is_set():
            key, events = next(keys), [b"%d" % next(numbers) for _ in range(random.randint(1, 3))]
            expected = {key: (await client.read_key("orders", key, limit=0)).version}
            with suppress(Conflict):
                receipts = await client.append("orders", events, keys=key, expected_versions=expected)
                for receipt, event in zip(receipts, events, strict=True):
                    committed.append(Record(receipt.partition, receipt.offset, key, event))
            await asyncio.sleep(random.uniform(0, 0.1))

    async def fail_over(east, west):
        await east.create_queue("orders", partitions=random.randint(1, 3), **INDEXED)
        await sync(east, west)
        is_over = asyncio.Event()
        writers = asyncio.gather(*(write(east, is_over) for _ in range(3)))
        await asyncio.sleep(0.2)
        following = asyncio.ensure_future(StandbyMirror(east, west, "*").run())
        await asyncio.sleep(random.uniform(0, 2))
        while not is_beyond_cut(sites.west):  # noqa: ASYNC110 - it watches another process.
            await asyncio.sleep(0.0005)
        following.cancel()
        is_over.set()
        await asyncio.gather(writers, following, return_exceptions=True)
        writers.result()
        [row] = await west.cluster.promote("orders")
        return row["ends"]

    async def go_on(east, west):
        partitions = (await west.describe_queue("orders")).partitions
        assert [each.next_offset for each in partitions] != ends, "nothing was skipped"
        if random.randrange(2):
            await replace_subscriptions(west)
        history, repository = await checked(west, committed, ends=ends), new_repository()
        await restore(east, repository, await create(west, repository), names={"orders": "copy"})
        await checked(east, history, "copy")

    with Sites(seed=seed) as sites:
        ends = sites.run(fail_over)
        if random.randrange(2):
            restart(sites.west)
        sites.run(go_on)
