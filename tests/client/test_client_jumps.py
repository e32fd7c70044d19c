"""Readers across a jump: silent from the surviving history, and one error from the lost time."""

import asyncio
from datetime import UTC, datetime

import pytest
from support.going_back import play
from support.recovery_world import Disaster

from raftq.base.jumps import FIRST_FLOOR
from raftq.base.wire import handshake
from raftq.client.transport import connection_pool
from raftq.errors import Conflict, OffsetOutOfRange

KINDS = {
    "log": {"retain": "log"},
    "keyed": {"retain": "log", "index_keys": True},
    "compacted": {"retain": "log", "index_keys": True, "keep_last": 1},
    "queue": {},
}
every_kind = pytest.mark.parametrize("kind", KINDS)


async def send(world, *bodies):
    return [await world.client.send("q", body, key=body, dedup_id=body.decode()) for body in bodies]


async def with_lost_time(world, kind="log"):
    """`a` and `b` will survive, and `x` and `y` will not."""
    await world.client.create_queue("q", partitions=1, dedup_window="1h", **KINDS[kind])
    await send(world, b"a", b"b")
    await world.copy()
    await send(world, b"x", b"y")


async def bodies(reader):
    return [bytes(message.body) async for message in reader]


async def raises_lost(step, back_to=2):
    with pytest.raises(OffsetOutOfRange, match=rf"lost history: a restore.* back to offset {back_to},") as caught:
        await step
    assert caught.value.reason == "lost_history"


@every_kind
@pytest.mark.parametrize("has_new", [False, True])
def test_a_reader_that_starts_later(kind, has_new):
    async def scenario(world):
        await with_lost_time(world, kind)
        await world.go_back()
        new = [b"c", b"d"] if has_new else []
        await send(world, *new)
        for start, expected in (None, [b"a", b"b"]), ("earliest", [b"a", b"b"]), (1, [b"b"]), (2, []):
            assert await bodies(world.client.reader("q", start=start, follow=False)) == expected + new
        for start in 3, 4, FIRST_FLOOR - 1:
            reader = world.client.reader("q", start=start, follow=False)
            await raises_lost(bodies(reader))
            assert await bodies(reader) == new
            assert await bodies(reader) == []

    play(scenario)


@every_kind
@pytest.mark.parametrize("partition", [0, "all"])
def test_a_waiting_reader_in_the_lost_time_raises_before_any_new_message(kind, partition):
    async def scenario(world):
        await with_lost_time(world, kind)
        reader = world.client.reader("q", partition=partition, reconnect=True)
        assert [(await anext(reader)).body for _ in range(4)] == [b"a", b"b", b"x", b"y"]
        waiting = asyncio.ensure_future(anext(reader))
        await world.go_back()
        await raises_lost(waiting)
        waiting = asyncio.ensure_future(anext(reader))
        await send(world, b"c")
        assert (await waiting).body == b"c"

    play(scenario)


@every_kind
def test_a_waiting_reader_at_the_start_of_a_jump_goes_on(kind):
    async def scenario(world):
        await world.client.create_queue("q", partitions=1, dedup_window="1h", **KINDS[kind])
        await send(world, b"a", b"b")
        reader = world.client.reader("q", start=2, reconnect=True)
        waiting = asyncio.ensure_future(anext(reader))
        await world.copy()
        await world.go_back()
        (receipt,) = await send(world, b"c")
        assert (await waiting).offset == receipt.offset >= FIRST_FLOOR

    play(scenario)


def test_a_later_pass_drops_what_was_fetched_and_then_lost():
    async def scenario(world):
        await with_lost_time(world)
        reader = world.client.reader("q", follow=False)
        assert (await anext(reader)).body == b"a"
        await world.go_back()
        await send(world, b"c")
        assert await bodies(reader) == [b"b", b"c"]

    play(scenario)


def test_a_pass_over_a_jump_stops_where_the_log_ended():
    async def scenario(world):
        await with_lost_time(world)
        await world.go_back()
        await send(world, b"c")
        reader = world.client.reader("q", follow=False)
        found = []
        async for message in reader:
            found.append(message.body)
            await send(world, message.body * 2)
        assert found == [b"a", b"b", b"c"]

    play(scenario)


def test_a_cursor_goes_back_unless_its_reader_commits_a_lost_position():
    async def scenario(world):
        await with_lost_time(world)
        early, late = (world.client.reader("q", cursor=name, follow=False) for name in ("early", "late"))
        assert await bodies(early) == await bodies(late) == [b"a", b"b", b"x", b"y"]
        await early.commit()
        await world.go_back()
        await late.commit()
        await send(world, b"c")
        assert await bodies(world.client.reader("q", cursor="early", follow=False)) == [b"a", b"b", b"c"]
        late = world.client.reader("q", cursor="late", follow=False)
        await raises_lost(bodies(late))
        await late.commit()
        assert await bodies(world.client.reader("q", cursor="late", follow=False)) == [b"c"]

    play(scenario)


def test_a_message_of_the_first_restore_is_lost_in_the_second():
    async def scenario(world):
        await with_lost_time(world)
        await world.go_back()
        (first,) = await send(world, b"c")
        await world.go_back()
        await send(world, b"d")
        reader = world.client.reader("q", start=first.offset + 1, follow=False)
        await raises_lost(bodies(reader))
        assert await bodies(reader) == [b"d"]

    play(scenario)


def test_a_position_between_adjacent_jumps_has_survived():
    async def scenario(world):
        await with_lost_time(world)
        await world.go_back()
        reader = await world.client.reader("q", start="latest", follow=False).open()
        await world.copy()
        await world.go_back()
        await send(world, b"c")
        assert await bodies(reader) == [b"c"]

    play(scenario)


def test_a_reader_by_time_or_by_key_passes_the_jump():
    async def scenario(world):
        def now():
            return datetime.fromtimestamp(world.client.wall_us() / 1e6, UTC)

        await asyncio.sleep(5)
        before = now()
        await asyncio.sleep(5)
        await with_lost_time(world, "keyed")
        await asyncio.sleep(5)
        lost = now()
        await asyncio.sleep(5)
        old = await world.client.send("q", b"lost", key=b"a")
        await world.go_back()
        new = await world.client.send("q", b"new", key=b"a")
        assert await bodies(world.client.reader("q", start=before, follow=False)) == [b"a", b"b", b"new"]
        assert await bodies(world.client.reader("q", start=lost, follow=False)) == [b"new"]
        history = await world.client.read_key("q", b"a")
        assert ([each.body for each in history.messages], history.version) == ([b"a", b"new"], new.offset)
        history = await world.client.read_key("q", b"a", after=0)
        assert [each.body for each in history.messages] == [b"new"]
        with pytest.raises(OffsetOutOfRange, match="lost history"):
            await world.client.read_key("q", b"a", after=old.offset)

    play(scenario)


@pytest.mark.parametrize("trimmed", ["to the jump", "into the jump", "past the jump"])
def test_retention_makes_no_gap_of_a_jump(trimmed):
    async def scenario(world):
        await with_lost_time(world)
        await world.go_back()
        (new,) = await send(world, b"c")
        before = {"to the jump": 2, "into the jump": 1_000, "past the jump": new.offset}[trimmed]
        await world.client.trim("q", before=before)
        for start in 2, "earliest":
            assert await bodies(world.client.reader("q", start=start, follow=False)) == [b"c"]
        reader = world.client.reader("q", start=3, follow=False)
        await raises_lost(bodies(reader))
        assert await bodies(reader) == [b"c"]
        reader = world.client.reader("q", start=0, follow=False)
        with pytest.raises(OffsetOutOfRange, match=r"offsets 0 to 1 .* no longer retained"):
            await bodies(reader)
        assert await bodies(reader) == [b"c"]

    play(scenario)


@every_kind
def test_a_queue_that_is_created_again_after_the_restore_begins_with_a_jump(kind):
    async def scenario(world):
        await world.copy()
        await world.go_back()
        await world.client.create_queue("q", partitions=1, dedup_window="1h", **KINDS[kind])
        assert await bodies(world.client.reader("q", follow=False)) == []
        await send(world, b"c")
        for start in None, 0, "earliest":
            assert await bodies(world.client.reader("q", start=start, follow=False)) == [b"c"]
        with pytest.raises(OffsetOutOfRange, match="back to offset 0,"):
            await anext(world.client.reader("q", start=1))

    play(scenario)


def test_a_position_beyond_the_end_does_not_wait():
    async def scenario(world):
        await with_lost_time(world)
        await world.go_back()
        (new,) = await send(world, b"c")
        with pytest.raises(OffsetOutOfRange, match="does not exist yet"):
            await anext(world.client.reader("q", start=new.offset + 2))

    play(scenario)


def test_a_client_that_does_not_know_of_jumps_reports_a_gap(monkeypatch):
    monkeypatch.setattr(connection_pool, "RELEASE", handshake.LEVELS)

    async def scenario(world):
        await with_lost_time(world)
        await world.go_back()
        await send(world, b"c")
        assert await bodies(world.client.reader("q", start=2, follow=False)) == [b"c"]
        reader = world.client.reader("q", start=4, follow=False)
        with pytest.raises(OffsetOutOfRange, match="no longer retained"):
            await bodies(reader)
        assert await bodies(reader) == [b"c"]

    play(scenario)


def test_a_lost_version_or_offset_matches_nothing():
    async def scenario(world):
        await with_lost_time(world, "keyed")
        lost = await world.client.read_key("q", b"y")
        await world.go_back()
        await send(world, b"y")
        for condition in {"expected_versions": {b"y": lost.version}}, {"expected_offset": 4}:
            with pytest.raises(Conflict):
                await world.client.append("q", [b"stale"], keys=[b"y"], **condition)

    play(scenario)


def test_waiting_readers_across_a_forced_recovery():
    with Disaster(3) as world:
        client = world.client
        world.call(client.create_queue("log", retain="log"))
        [group] = world.metadata.queue_by_name("log").groups
        world.call(client.send("log", b"a"))
        world.run(1)
        world.kill("n1")
        world.call(client.send_many("log", [b"x", b"y"]))
        behind, ahead = client.reader("log", reconnect=True), client.reader("log", start=3, reconnect=True)
        waiting = world.client_process.spawn(raises_lost(anext(ahead), back_to=1))
        world.run(1)
        for name in "n2", "n3":
            world.kill(name)
            world.wipe(name, below=f"group-{group}/")
        world.start("n2", "n3")
        world.recover("n1", [group])
        world.until(waiting.done, 60)
        waiting.result()
        world.new_client()
        world.call(world.client.send("log", b"c"))
        assert world.call(anext(ahead)).body == b"c"
        assert [world.call(anext(behind)).body for _ in range(2)] == [b"a", b"c"]
