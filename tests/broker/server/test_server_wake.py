"""The `wake` operation in a simulated cluster: levels, repeats, permissions and copies."""

import pytest
from support.backup_world import back_up, drain, in_new_cluster, new_repository
from support.secured_world import SecuredWorld
from support.server_moves import move
from support.server_world import ServerCluster
from support.standby_world import Sites, sync

from raftq.base.limits import DELAY_US_MAX, SECOND
from raftq.client.internal.waking import MessageWaker
from raftq.errors import AccessDenied, InvalidArgument, RaftqError
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.calls.run_now import RunNow

HOUR = 3_600


@pytest.fixture
def world():
    with ServerCluster("n1", groups=2) as world:
        yield world
        assert world.failures == []


async def woken(client, messages, **options):
    return [each.is_woken for each in await MessageWaker(client, "q", **options).wake(messages)]


async def fill(client):
    """Two retries, and then two scheduled messages."""
    await client.create_queue("q", partitions=1)
    retries = await client.send_many("q", [b"0", b"1"])
    await client.nack(await client.receive("q", max_messages=2), delay=HOUR)
    return [*retries, *await client.send_many("q", [b"2", b"3"], delay=HOUR)]


def test_only_a_delayed_message_is_woken_also_after_a_move(world):

    async def scenario(client):
        receipts = await fill(client)
        ready = await client.send("q", b"ready")
        parked = await client.send("q", b"parked", delay=DELAY_US_MAX // SECOND)
        dry, first, second = (MessageWaker(client, "q", dry_run=each) for each in (True, False, False))
        left = await first.wake([ready, parked, (0, 2**64 - 1)])
        assert [each.state for each in left] == ["ready", "parked", "unknown"]
        assert all(each.is_woken for each in await dry.wake(receipts))
        await first.wake([receipts[2], parked])
        await second.wake([receipts[0]])
        assert await drain(client, "q") == [b"0", b"2", b"ready"]
        await move(client, "q")
        assert await woken(client, [*receipts, parked]) == [False, True, False, True, False]
        with pytest.raises(InvalidArgument, match="1 partition"):
            await first.wake([(1, 0)])

    world.carry_out(scenario)


def test_a_request_that_is_repeated_after_a_move_skips_one_backoff(world, monkeypatch):
    request = MessageWaker._request

    async def scenario(client):
        async def repeated(*arguments, delivery_count):
            if delivery_count is not None:
                await request(*arguments, delivery_count=delivery_count)
                await client.nack(await client.receive("q"), delay=HOUR)
                await move(client, "q")
            return await request(*arguments, delivery_count=delivery_count)

        retry, *_ = await fill(client)
        monkeypatch.setattr(MessageWaker, "_request", repeated)
        assert await woken(client, [retry]) == [True]
        [status] = await client.message_status("q", retry)
        assert (status.state, status.delivery_count) == ("delayed", 2)

    world.carry_out(scenario)


def test_a_receipt_does_not_reach_a_queue_that_was_created_again(world):
    async def scenario(client):
        receipts = await fill(client)
        await client.delete_queue("q", force=True)
        await fill(client)
        assert not any(await woken(client, receipts))

    world.carry_out(scenario)


def test_all_retries_of_a_task_are_woken_in_every_partition(world):
    async def scenario(client):
        await client.create_queue("q", partitions=2, ordering="key")
        bodies = [encode(Call(task="ab"[each % 2], id=f"{each:032x}")) for each in range(1_200)]
        await client.send_many("q", bodies, keys=bodies)
        await client.send("q", bodies[0], key=b"later", delay=HOUR)
        while messages := await client.receive("q", max_messages=500, wait=1):
            await client.nack(messages, delay=HOUR, reason="down")
        request = RunNow(client)
        await request.run_retrying("q", "a")
        assert (request.by_task, request.skipped, request.waiting_for_key) == ({"a": 600}, {}, [])
        assert sorted(await drain(client, "q")) == sorted(bodies[::2])

    world.carry_out(scenario)


def test_wake_needs_manage_on_the_whole_queue():
    with SecuredWorld("n1", groups=1) as world:
        receipts = world.call(fill)
        world.add_user("service", send="q", receive="q", manage="q~default")
        world.add_user("operator", manage="q")
        with pytest.raises(AccessDenied):
            world.call(lambda client: woken(client, receipts), "service")
        assert all(world.call(lambda client: woken(client, receipts), "operator"))


async def check_copy(client, receipts):
    assert await drain(client, "q") == [b"0", b"2"]
    assert await woken(client, receipts) == [False, True, False, True]
    assert await drain(client, "q") == [b"1", b"3"]


def test_a_standby_follows_a_wake_and_takes_its_own_only_when_promoted():
    async def scenario(east, west):
        receipts = await fill(east)
        await sync(east, west)
        with pytest.raises(RaftqError, match="standby"):
            await woken(west, [(0, 1)])
        await woken(east, receipts[::2])
        await sync(east, west)
        await west.cluster.promote("q")
        await check_copy(west, receipts)

    with Sites() as sites:
        sites.run(scenario)


def test_an_incremental_backup_has_a_wake(world):
    receipts, repository = [], new_repository()

    async def prepare(client):
        receipts.extend(await fill(client))

    world.carry_out(prepare)
    back_up(world, repository)
    world.carry_out(lambda client: woken(client, receipts[::2]))
    back_up(world, repository)
    in_new_cluster(repository, lambda client: check_copy(client, receipts))
