"""`Message.is_lost` and `Message.cancel_if_lost`."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from fake_server import K, run
from support.server_world import CLIENT_PORT, ServerCluster

from raftq import AsyncClient
from raftq.errors import QueueNotFound, SessionExpired, StaleReceipt, TransactionAborted

TIMEOUT = 6.0


def now():
    return asyncio.get_running_loop().time()


def block_loop(cluster, seconds):
    cluster.loop.now += int(seconds * 1_000_000)


def warnings(caplog):
    return [line for line in caplog.messages if line.startswith("lost ")]


@asynccontextmanager
async def filled(cluster, count=1):
    cluster.create_queue("q", visibility_timeout=TIMEOUT)
    async with cluster.client() as client:
        await client.send_many("q", [b"x"] * count)
        yield client


async def work(message, seconds=60):
    async with message.cancel_if_lost():
        await asyncio.sleep(seconds)


async def seconds_until_lost(message):
    begun = now()
    with pytest.raises(StaleReceipt) as raised:
        await work(message)
    assert raised.value.failed == (message.receipt,)
    assert message.is_lost
    assert not asyncio.current_task().cancelling()
    return pytest.approx(now() - begun, abs=0.1)


def test_a_received_message_lasts_until_its_longest_extension():
    async def scenario(cluster):
        async with filled(cluster, 3) as client:
            [short] = await client.receive("q", visibility_timeout=2)
            [plain] = await client.receive("q")
            [extended] = await client.receive("q")
            await extended.extend(20)
            await client.extend(extended, 1)
            assert await seconds_until_lost(short) == 2
            assert await seconds_until_lost(plain) == TIMEOUT - 2
            assert await seconds_until_lost(extended) == 20 - TIMEOUT
            with pytest.raises(StaleReceipt):
                async with plain.cancel_if_lost():
                    pytest.fail("the block of a lost message has begun")

    run(scenario)


def test_an_extension_counts_from_its_request():
    async def scenario(cluster):
        async with filled(cluster) as client:
            [message] = await client.receive("q")
            cluster.n1.delay[K.SETTLE] = 1
            await message.extend(10)
            assert await seconds_until_lost(message) == 9

    run(scenario)


@pytest.mark.parametrize("way", ["ack", "twice", "nack", "client", "transaction", "auto_ack"])
def test_a_settled_message_is_never_lost(way, caplog):
    async def scenario(cluster):
        async with filled(cluster) as client, client.consumer("q", auto_ack=way == "auto_ack") as consumer:
            message = await anext(consumer)
            async with message.cancel_if_lost():
                # The next extension is applied while the response is in flight.
                await asyncio.sleep(TIMEOUT / 3 - 0.2)
                cluster.n1.delay = {K.SETTLE: 0.5, K.COMMIT: 0.5}
                cluster.loop.call_later(0.1, cluster.n1.delay.clear)
                if way in {"ack", "twice"}:
                    await message.ack()
                if way == "twice":
                    await message.ack()
                if way == "nack":
                    await message.nack(delay=100)
                if way == "client":
                    await client.ack(message)
                if way == "transaction":
                    async with client.transaction() as transaction:
                        await transaction.ack(message)
                await asyncio.sleep(3 * TIMEOUT)
        assert not message.is_lost

    run(scenario)
    assert not warnings(caplog)


def test_a_readers_message_is_never_lost():
    async def scenario(cluster):
        async with filled(cluster) as client, client.reader("q", start=0) as reader:
            message = await anext(reader)
            await work(message)
        assert not message.is_lost

    run(scenario)


def test_another_clients_refused_ack_loses_nothing():
    async def scenario(cluster):
        async with filled(cluster) as client, cluster.client() as other:
            [message] = await client.receive("q")
            with pytest.raises(StaleReceipt):
                await other.ack(message)
            assert await seconds_until_lost(message) == TIMEOUT

    run(scenario)


@pytest.mark.parametrize("is_watched", [True, False])
def test_a_delivery_that_outlasts_its_deadline_is_requeued_only_if_it_was_given_up(is_watched, caplog):
    async def scenario(cluster):
        async with filled(cluster) as client, client.consumer("q", prefetch=1) as consumer:
            message = await anext(consumer)
            cluster.n1.delay[K.SETTLE] = 100  # Extensions are applied, but not confirmed.
            if is_watched:
                assert await seconds_until_lost(message) == TIMEOUT
            await asyncio.sleep(2 * TIMEOUT)
            cluster.n1.delay.clear()
            await asyncio.sleep(TIMEOUT)
            assert message.is_lost == is_watched
            if is_watched:
                again = await asyncio.wait_for(anext(consumer), 1)
                assert again.receipt.delivery > message.receipt.delivery
                assert not again.is_lost
            else:
                await client.ack(message)

    run(scenario)
    assert len(warnings(caplog)) == 1


def test_one_failed_round_of_extensions_loses_nothing():
    async def scenario(cluster):
        async with filled(cluster) as client, client.consumer("q") as consumer:
            message = await anext(consumer)
            cluster.loop.call_later(1.9, cluster.move_leader, 1, None)
            cluster.loop.call_later(5, cluster.move_leader, 1, "n1")
            await work(message)
            assert not message.is_lost

    run(scenario)


@pytest.mark.parametrize("is_acked", [False, True])
def test_a_blocked_loop_loses_the_message(is_acked, caplog):
    async def block_in(message, cluster):
        async with message.cancel_if_lost():
            block_loop(cluster, 2 * TIMEOUT)

    async def scenario(cluster):
        async with filled(cluster, 5) as client, client.consumer("q", prefetch=5) as consumer:
            message = await anext(consumer)
            if is_acked:
                block_loop(cluster, 2 * TIMEOUT)
                await message.ack()
            else:
                with pytest.raises(StaleReceipt):
                    await block_in(message, cluster)
            cluster.groups[1].tick()
            await asyncio.sleep(1)
            assert not (await anext(consumer)).is_lost
            assert message.is_lost

    run(scenario)
    [warning] = warnings(caplog)
    assert warning.startswith("lost 1 message of queue 'q'")


def test_an_overdue_message_is_lost(caplog):
    async def scenario(cluster):
        async with filled(cluster) as client, client.consumer("q", max_handling_time=0.4) as consumer:
            assert await seconds_until_lost(await anext(consumer)) == 0.45

    run(scenario)
    assert len(warnings(caplog)) == 1


def test_a_closed_consumers_message_lasts_until_the_client_closes():
    async def scenario(cluster):
        async with filled(cluster) as client:
            async with client.consumer("q") as consumer:
                message = await anext(consumer)
            working = asyncio.create_task(seconds_until_lost(message))
            await asyncio.sleep(1)
        assert await working == 1

    run(scenario)


def test_an_expired_session_loses_only_its_own_messages():
    async def scenario(cluster):
        async with filled(cluster, 2) as client:
            [old] = await client.receive("q")
            cluster.n1.refuse[K.RECEIVE] = [SessionExpired(), SessionExpired()]
            [new] = await client.receive("q")
            assert (old.is_lost, new.is_lost) == (True, False)

    run(scenario)


def test_a_transaction_loses_what_it_does_not_commit():
    async def scenario(cluster):
        async with filled(cluster, 2) as client:
            async with client.transaction() as transaction:
                acked, left = await transaction.receive("q", max_messages=2)
                await acked.ack()
            assert (acked.is_lost, left.is_lost) == (False, True)
            with pytest.raises(TransactionAborted):  # noqa: PT012
                async with client.transaction() as transaction:
                    [slow] = await transaction.receive("q")
                    await slow.ack()
                    assert await seconds_until_lost(slow) == TIMEOUT
                    cluster.groups[1].tick()

    run(scenario)


@pytest.mark.parametrize("timeouts", [(1, 2), (2, 1), (1,)])
def test_nested_blocks_raise_for_the_lost_message(timeouts):
    async def scenario(cluster):
        async with filled(cluster, 2) as client:
            messages = [(await client.receive("q", visibility_timeout=each))[0] for each in timeouts]
            with pytest.raises(StaleReceipt) as raised:
                async with asyncio.timeout(30), messages[0].cancel_if_lost():
                    await work(messages[-1])
            assert raised.value.failed == (messages[timeouts.index(1)].receipt,)
            assert not asyncio.current_task().cancelling()
            assert not messages[0].source.state.owner.watchers

    run(scenario)


@pytest.mark.parametrize("seconds", [1, TIMEOUT + 1])
def test_a_cancellation_from_outside_stays_one(seconds):
    async def clean_up_slowly(message):
        async with message.cancel_if_lost():
            try:
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(10)

    async def scenario(cluster):
        async with filled(cluster) as client:
            working = asyncio.create_task(clean_up_slowly(*await client.receive("q")))
            await asyncio.sleep(seconds)
            working.cancel()
            await asyncio.wait([working])
            assert working.cancelled()

    run(scenario)


@pytest.mark.parametrize("fault", ["kill", "isolate", "freeze"])
def test_an_election_loses_nothing(fault):
    async def scenario(client):
        await client.create_queue("q", visibility_timeout=3)
        await client.send("q", b"x")
        async with client.consumer("q") as consumer:
            message = await anext(consumer)
            group = message.receipt.group
            [leader] = [name for name in world.names if world.group(name, group).leading]
            await work(message, 0.99)  # The next extension is about to be sent.
            if fault == "freeze":
                world.machines[leader].pause()
            else:
                getattr(world, fault)(leader)
            await work(message, 7)
            assert not message.is_lost
            await client.ack(message)

    with ServerCluster("n1", "n2", "n3") as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("delay", [2, 4])
def test_a_response_that_was_held_up_does_not_hide_a_loss(delay):
    async def scenario(cluster):
        async with filled(cluster) as client, cluster.client() as other:
            cluster.n1.delay[K.RECEIVE] = delay
            [message] = await client.receive("q", visibility_timeout=3)
            cluster.n1.delay.clear()
            await asyncio.sleep(2)
            cluster.groups[1].tick()
            assert message.is_lost == bool(await other.receive("q")) == (delay > 3)

    run(scenario)


@pytest.mark.parametrize("timeout", [2, 20])
def test_a_waiting_receive_follows_a_changed_timeout(timeout):
    async def scenario(client):
        await client.create_queue("q", visibility_timeout=TIMEOUT)
        receiving = asyncio.create_task(client.receive("q", wait=10))
        await asyncio.sleep(3)
        async with AsyncClient(f"raftq://n1:{CLIENT_PORT}", outside=world.client_environment) as other:
            await other.update_queue("q", visibility_timeout=timeout)
            await asyncio.sleep(1)
            await other.send("q", b"x")
        assert await seconds_until_lost(*await receiving) == timeout

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("skew_us", [-100_000_000, 100_000_000])
def test_a_wrong_clock_loses_nothing(skew_us):
    async def scenario(cluster):
        async with filled(cluster, 2) as client:
            session = client._sessions.of(1)
            session.clock_skew_us = skew_us
            for delay in (2, 0):
                cluster.n1.delay[K.RECEIVE] = delay
                assert await seconds_until_lost(*await client.receive("q")) == TIMEOUT
            assert abs(session.clock_skew_us) < 100_000

    run(scenario)


def test_a_message_that_its_closing_consumer_nacks_is_lost():
    async def scenario(cluster):
        async with filled(cluster) as client:
            with pytest.raises(KeyError):  # noqa: PT012
                async with client.consumer("q") as consumer:
                    message = await anext(consumer)
                    raise KeyError
            assert message.is_lost

    run(scenario)


def test_a_burst_of_acks_does_not_hold_up_extensions():
    async def scenario(cluster):
        async with filled(cluster, 801) as client, client.consumer("q", prefetch=1) as consumer:
            message = await anext(consumer)
            others = await client.receive("q", max_messages=800, visibility_timeout=100)
            cluster.n1.delay[K.SETTLE] = 0.8
            async with message.cancel_if_lost():
                await asyncio.gather(*map(client.ack, others))
            assert now() > TIMEOUT

    run(scenario)


def test_a_waiting_consumer_reports_the_loss_of_its_deleted_queue_at_once():
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"x")
        async with client.consumer("q") as consumer:
            message = await anext(consumer)
            await client.delete_queue("q", force=True)
            with pytest.raises(QueueNotFound):
                await anext(consumer)
            assert await seconds_until_lost(message) == 0

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("steps", [1, 2, 4, 8])
def test_a_cancelled_close_still_requeues_what_was_prefetched(steps):
    async def scenario(cluster):
        async with filled(cluster, 5) as client:
            consumer = await client.consumer("q", prefetch=5).open()
            await (await anext(consumer)).ack()
            closing = asyncio.create_task(consumer.close())
            for _ in range(steps):
                await asyncio.sleep(0)
            closing.cancel()
            await asyncio.sleep(1)
            assert len(await client.receive("q", max_messages=5)) == 4

    run(scenario)
