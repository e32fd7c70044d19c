"""Consumers of the client library on whole nodes: entries per job, fairness, and moving credit."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.broker.queue.commands import layout
from raftq.broker.server.handlers.receive import ReceiveHandler
from raftq.client.client import AsyncClient
from raftq.log.raft.entry import COMMANDS, commands
from raftq.sim.environment.hardware import Hardware
from raftq.worker.dispatch import DispatchOptions, JobDispatcher, WorkerStats
from raftq.worker.shutdown import ShutdownDeadline


class Entries:
    """The kinds of command in each entry that the queue groups' leaders apply, as a group hook."""

    def __init__(self, world):
        self.kinds = []
        for node in world.nodes.values():
            for number, group in node.host.groups.items():
                group._hooks = self if number else None

    def restored(self, group):
        pass

    def ready(self, group, ready):
        pass

    def answering(self, group, entry, predicted):
        pass

    def applied(self, group, entry, replies):
        if group.leading and entry.kind == COMMANDS:
            self.kinds.append({header[0] for header, _ in commands(entry)})

    def deliveries_alone(self):
        """How many entries deliver without publishing or acknowledging."""
        return self.kinds.count({layout.DELIVER})


class Crew:
    """Workers on the queue "q" that note what they get."""

    def __init__(self, world, stack):
        self.world = world
        self.stack = stack
        self.got = []
        self.consumers = []

    async def client(self):
        url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in self.world.names)}"
        client = AsyncClient(url, outside=self.world.client_environment)
        return await self.stack.enter_async_context(client)

    async def hire(self, count, *, seconds=0.0, client=None, **options):
        for _ in range(count):
            consumer = (client or await self.client()).consumer("q", **options)
            self.consumers.append(await self.stack.enter_async_context(consumer))
            task = asyncio.create_task(self._work(len(self.consumers) - 1, consumer, seconds))
            self.stack.push_async_callback(stop, task)
        await asyncio.sleep(0.5)

    async def _work(self, number, consumer, seconds):
        async for message in consumer:
            self.got.append((number, message, self.world.loop.time()))
            if seconds:
                await asyncio.sleep(seconds)
            await message.ack()

    async def feed(self, client, jobs, *, pause=0.03, **options):
        """Send single jobs and wait for them; returns the longest time from send to handler."""
        begun, sent_at = len(self.got), {}
        for number in range(begun, begun + jobs):
            sent_at[b"%d" % number] = self.world.loop.time()
            await client.send("q", b"%d" % number, **options)
            await asyncio.sleep(pause)
        for _ in range(500):
            await asyncio.sleep(0.01 * (len(self.got) < begun + jobs))
        got = self.got[begun:]
        assert sorted(message.body for _, message, _ in got) == sorted(sent_at)
        assert {message.delivery_count for _, message, _ in got} == {1}
        return max(at - sent_at[message.body] for _, message, at in got)

    def shares(self):
        counts = Counter(number for number, _, _ in self.got)
        return [counts[number] for number in range(len(self.consumers))]


class SlowRunner:
    """A worker's only slot, whose handler notes each message and takes `seconds`."""

    is_isolated, free = False, 1

    def __init__(self, got, seconds):
        self.got, self.seconds = got, seconds

    def start(self, job):
        self.got.append(job.message)
        return asyncio.ensure_future(asyncio.sleep(self.seconds))

    async def open(self, *_):
        pass

    async def close(self, _seconds):
        pass


async def hire_workers(crew, count, *, seconds, prefetch=None):
    """Start workers on the queues "q" and "other". Returns the list of the messages they start."""
    got, policy = [], DispatchOptions(1, None, 1, None)
    for _ in range(count):
        client = await crew.client()
        consumers = [client.consumer(queue, prefetch=prefetch) for queue in ("q", "other")]
        worker = JobDispatcher(consumers, SlowRunner(got, seconds), policy, WorkerStats(), ShutdownDeadline(0))
        crew.stack.push_async_callback(stop, asyncio.create_task(worker.run()))
        await asyncio.sleep(0.3)
    return got


async def stop(task):
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


@asynccontextmanager
async def crew_of(world, client, **config):
    await client.create_queue("q", **config)
    async with AsyncExitStack() as stack:
        yield Crew(world, stack)


@pytest.fixture
def world():
    with ServerCluster(groups=3) as world:
        yield world
        assert world.failures == []


def waiters(world):
    dispatchers = [node.receive_handler.dispatcher for node in world.nodes.values()]
    return [waiters for each in dispatchers for waiters in each.subscriptions()]


def credit(world):
    return sum(each.receive.max_messages for found in waiters(world) for each in found.credits)


@pytest.mark.soak_cases("5-6-10")
@pytest.mark.parametrize(
    ("workers", "partitions", "prefetch"), [(5, 1, 1), (5, 1, None), (1, 6, 10), (5, 6, 10), (15, 6, 1)]
)
def test_jobs_are_delivered_in_the_entry_that_publishes_them(world, workers, partitions, prefetch):
    async def scenario(client):
        async with crew_of(world, client, partitions=partitions) as crew:
            await crew.hire(workers, prefetch=prefetch)
            await crew.feed(client, 6)
            entries = Entries(world)
            await crew.feed(client, 45)
            assert entries.deliveries_alone() <= (0 if prefetch == 10 or partitions == 1 else 2)
            assert len(entries.kinds) <= 2 * 45 + 10, "at most the job's entry and its ack's"
            assert min(crew.shares()) >= 1
            if partitions == 1:
                assert max(crew.shares()) - min(crew.shares()) <= 1

    world.carry_out(scenario)


def test_a_waiting_receive_shares_the_entry_too(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        waiting = asyncio.create_task(client.receive("q", wait=60))
        await asyncio.sleep(30)
        entries = Entries(world)
        await client.send("q", b"x")
        assert [each.body for each in await waiting] == [b"x"]
        assert entries.deliveries_alone() == 0

    world.carry_out(scenario)


def test_a_transaction_delivers_in_its_entry(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1) as crew:
            await crew.hire(1)
            entries = Entries(world)
            async with client.transaction() as transaction:
                await transaction.send("q", b"x")
            await asyncio.sleep(0.1)
            assert len(crew.got) == 1
            assert any({layout.COMMIT, layout.DELIVER} <= kinds for kinds in entries.kinds)

    world.carry_out(scenario)


def test_the_messages_of_one_key_cost_one_entry_each(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1, ordering="key") as crew:
            await crew.hire(2, prefetch=1)
            entries = Entries(world)
            await client.send_many("q", [b"x"] * 20, keys=[b"k"] * 20)
            await asyncio.sleep(1)
            assert [message.offset for _, message, _ in crew.got] == list(range(20))
            assert entries.deliveries_alone() <= 1

    world.carry_out(scenario)


@pytest.mark.soak_cases("0-2", "0.008-1", "0.008-4")
@pytest.mark.parametrize("workers", [1, 2, 4])
@pytest.mark.parametrize("seconds", [0, 0.008])
def test_credit_moves_to_the_group_that_has_a_job(world, workers, seconds, monkeypatch):
    """The leader's timer is put off, so a lost notification would strand its job."""
    monkeypatch.setattr("raftq.broker.server.handlers.receive_dispatch._RETRY_SECONDS", 60)

    async def scenario(client):
        async with crew_of(world, client, partitions=6) as crew:
            await crew.hire(workers, prefetch=1, seconds=seconds)
            assert credit(world) == workers
            assert await crew.feed(client, 20) < 0.1
            await crew.feed(client, 40, pause=0)
            await asyncio.sleep(0.1)
            assert credit(world) == workers

    world.carry_out(scenario)


@pytest.mark.soak_cases("1-1", "10-6", "None-1")
@pytest.mark.parametrize("partitions", [1, 6])
@pytest.mark.parametrize("prefetch", [None, 1, 10])
def test_a_busy_worker_gets_nothing_while_others_are_idle(world, partitions, prefetch):
    async def scenario(client):
        async with crew_of(world, client, partitions=partitions) as crew:
            await crew.hire(6, prefetch=prefetch, seconds=5)
            assert await crew.feed(client, 6) < 0.1
            assert crew.shares() == [1] * 6

    world.carry_out(scenario)


@pytest.mark.parametrize(("partitions", "prefetch"), [(1, None), (6, None), (1, 1), (6, 3)])
def test_a_busy_worker_leaves_its_other_queue_to_idle_workers(world, partitions, prefetch):
    """A busy worker may fill a fixed prefetch from a group where no idle one has credit."""

    async def scenario(client):
        await client.create_queue("other", partitions=partitions)
        async with crew_of(world, client, partitions=partitions) as crew:
            got = await hire_workers(crew, 4, seconds=5, prefetch=prefetch)
            for count, queue in enumerate(["q", "other"] * 2, 1):
                await client.send(queue, b"x")
                await asyncio.sleep(0.05)
                assert [message.delivery_count for message in got] == [1] * count

    world.carry_out(scenario)


def test_a_worker_that_two_queues_deliver_to_at_once_soon_returns_one_job(world):
    async def scenario(client):
        await client.create_queue("other", partitions=1)
        async with crew_of(world, client, partitions=1) as crew:
            got = await hire_workers(crew, 2, seconds=5)
            await asyncio.gather(client.send("q", b"x"), client.send("other", b"x"))
            await asyncio.sleep(0.3)
            assert len(got) == 2

    world.carry_out(scenario)


@pytest.mark.parametrize("seconds", [0.002, 0.05, 0.3])
def test_a_worker_shares_its_slot_between_two_backlogs(world, seconds):
    async def scenario(client):
        await client.create_queue("other", partitions=1)
        async with crew_of(world, client, partitions=1) as crew:
            for queue in ("q", "other"):
                await client.send_many(queue, [b"x"] * 20)
            got = await hire_workers(crew, 1, seconds=seconds)
            await asyncio.sleep(20 * seconds)
            assert 6 <= [message.queue for message in got[:20]].count("q") <= 14
            assert {message.delivery_count for message in got} == {1}

    world.carry_out(scenario)


@pytest.mark.parametrize("frozen", [1.9, 2.6])
def test_a_delivery_to_a_frozen_consumer_is_verified(world, frozen):
    """It has almost expired, or has gone to another consumer."""
    process, environment = world.client_process, world.client_environment
    machine = Hardware(world.loop, world.fabric, "second", seed=2)
    got = []

    async def consume():
        url = f"raftq://n1:{CLIENT_PORT}"
        async with AsyncClient(url, outside=environment) as client, client.consumer("q") as consumer:
            got.append(await anext(consumer))
            await asyncio.sleep(60)

    async def scenario(client):
        await client.create_queue("q", partitions=1, visibility_timeout=2)
        consuming = process.spawn(consume())
        await asyncio.sleep(0.5)
        process.pause()
        await asyncio.sleep(0.5)  # Its timer for extending becomes due before the delivery.
        await client.send("q", b"x")
        again = await client.receive("q", wait=frozen, visibility_timeout=60)
        await asyncio.sleep(0.1 * len(again))
        process.resume()
        again += await client.receive("q", wait=3, visibility_timeout=60)
        assert (len(got), len(again)) == ((1, 0) if frozen < 2 else (0, 1))
        await stop(consuming)

    world.client_process, world.client_environment = machine.start()
    world.carry_out(scenario)


def test_credit_at_a_frozen_node_does_not_hold_up_other_groups(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=3) as crew:
            await crew.hire(1, prefetch=1)
            await asyncio.sleep(3)
            (credited,) = [each.group for each in waiters(world) if each.credits]
            world.machines[credited.leader_node].pause()
            await asyncio.gather(*(client.send("q", b"x") for _ in range(3)))
            await asyncio.sleep(1.5)
            assert len(crew.got) == 3

    world.carry_out(scenario)


def test_a_receive_gives_up_on_a_frozen_leader_quickly(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        waiting = asyncio.create_task(client.receive("q", wait=3))
        await asyncio.sleep(2.5)
        world.machines[waiters(world)[0].group.leader_node].pause()
        async with asyncio.timeout(2):
            assert await waiting == []

    world.carry_out(scenario)


def test_an_idle_consumer_leaves_a_frozen_leader_quickly(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1) as crew:
            await crew.hire(1, prefetch=1)
            await asyncio.sleep(2.7)
            world.machines[waiters(world)[0].group.leader_node].pause()
            assert await crew.feed(client, 1) < 1.5

    world.carry_out(scenario)


def test_an_alert_does_not_disturb_a_consumer_whose_leader_responds(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1) as crew:
            await crew.hire(1, prefetch=1)
            (found,) = waiters(world)
            standing = list(found.credits)
            world.machines[min({*world.names} - {found.group.leader_node})].pause()
            await asyncio.sleep(2)
            assert list(found.credits) == standing

    world.carry_out(scenario)


@pytest.mark.parametrize("leaderless", [0, 2.2])
def test_a_delivery_outlasts_a_broken_connection(world, leaderless):
    """Its holder sends no command meanwhile, and cannot attach again while there is no leader."""

    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await client.send("q", b"x")
        (message,) = await client.receive("q")
        if leaderless:
            for name in world.names:
                world.isolate(name)
        for name, node in world.nodes.items():
            for connection in list(node.listener.connections.values()):
                world.loop.call_soon(world.machines[name].process.call, connection.abort)
        await asyncio.sleep(leaderless)
        world.fabric.heal()
        await asyncio.sleep(3)
        await message.ack()

    world.carry_out(scenario)


@pytest.mark.parametrize("with_consumer", [False, True])
def test_cancelling_again_and_again_counts_no_failure(world, with_consumer):
    async def scenario(client):
        await client.create_queue("q", partitions=1, delivery_limit=1, visibility_timeout=1)
        assert await client.receive("q") == []
        await client.send_many("q", [b"x"] * 20)
        got = []
        async with AsyncExitStack() as stack:
            if with_consumer:
                consumer = await stack.enter_async_context(client.consumer("q", prefetch=1))
            for step in range(40):
                some = []
                with suppress(TimeoutError):
                    async with asyncio.timeout(step % 10 * 0.0004):
                        some = [await anext(consumer)] if with_consumer else await client.receive("q")
                for message in some:
                    await message.ack()
                got += some
        await asyncio.sleep(2)
        rest = await client.receive("q", max_messages=20)
        assert len(got + rest) == 20
        assert (max(each.delivery_count for each in got) == 1) == with_consumer

    world.carry_out(scenario)


def test_a_backlog_in_one_group_does_not_starve_another(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=3) as crew:
            await crew.hire(1, prefetch=1, seconds=0.01)
            bulk = await client.send_many("q", [b"bulk"] * 50, keys=[b"a"] * 50)
            single = await client.send("q", b"single", key=b"b")
            assert single.partition != bulk[0].partition
            await asyncio.sleep(0.2)
            assert b"single" in [message.body for _, message, _ in crew.got[:6]]

    world.carry_out(scenario)


def test_batches_are_not_split_by_divided_credit(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=3) as crew:
            await crew.hire(2, prefetch=120)
            for _ in range(6):
                await client.send_many("q", [b"x"] * 100)
                await asyncio.sleep(0.05)
            deliveries = {(each.partition, each.source.delivery) for _, each, _ in crew.got[-300:]}
            assert len(deliveries) == 3
            await asyncio.sleep(0.3)
            await crew.feed(client, 2)
            assert credit(world) >= 120

    world.carry_out(scenario)


def test_more_consumers_than_a_session_has_numbers_share_the_work(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1) as crew:
            await crew.hire(70, client=client, prefetch=1)
            assert await crew.feed(client, 140, pause=0.01) < 0.1
            assert min(crew.shares()) >= 1

    world.carry_out(scenario)


def test_idle_credit_does_not_hold_up_the_commands_of_its_session(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1) as crew:
            await crew.hire(1, client=client, prefetch=1)
            await client.create_queue("busy", partitions=1, colocate_with="q")
            await client.send_many("busy", [b"x"] * 70)
            async with asyncio.timeout(5):
                for _ in range(70):
                    await (await client.receive("busy"))[0].ack()
            assert credit(world) == 1

    world.carry_out(scenario)


def test_pausing_and_closing_revoke_the_credit(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=6) as crew:
            await crew.hire(1, prefetch=9)
            (consumer,) = crew.consumers
            for prefetch in (9, 2, 0, 5):
                consumer.prefetch = prefetch
                await asyncio.sleep(0.1)
                assert credit(world) == prefetch or 0 < credit(world) < prefetch == 5
            await consumer.close()
            assert credit(world) == 0
            await client.send("q", b"x")
            assert [each.delivery_count for each in await client.receive("q")] == [1]

    world.carry_out(scenario)


@pytest.mark.parametrize("how", ["cancel", "timeout", "close"])
def test_giving_up_at_any_moment_leaves_nothing_in_flight(world, how):
    async def give_up(client, after):
        if how == "timeout":
            return await client.receive("q", wait=0.05 + after)
        async with AsyncExitStack() as stack:
            if how == "close":
                consumer = await stack.enter_async_context(client.consumer("q", prefetch=3))
            task = asyncio.create_task(anext(consumer) if how == "close" else client.receive("q", wait=60))
            await asyncio.sleep(0.05 + after)
            await stop(task)
        if task.cancelled():
            return []
        return [task.result()] if how == "close" else task.result()

    async def scenario(client):
        await client.create_queue("q", partitions=2, delivery_limit=1)
        for step in range(20):
            giving_up = asyncio.create_task(give_up(client, step * 0.0005))
            await asyncio.sleep(0.05)
            await client.send("q", b"%d" % step)
            (message,) = await giving_up or await client.receive("q", wait=0.5)
            assert message.body == b"%d" % step
            await message.ack()

    world.carry_out(scenario)


def test_a_receive_that_is_cancelled_while_its_leader_dies_leaves_nothing_in_flight(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1, visibility_timeout="1h") as crew:
            waiting = asyncio.create_task((await crew.client()).receive("q", wait=60))
            await asyncio.sleep(0.5)
            (found,) = waiters(world)
            leader = found.group.leader_node

            def lose_the_response(*_):
                waiting.cancel()
                world.client_process.call(world.loop.call_soon, world.kill, leader)

            world.nodes[leader].receive_handler.dispatcher._respond = lose_the_response
            await client.send("q", b"x")
            assert [each.body for each in await client.receive("q", wait=5)] == [b"x"]

    world.carry_out(scenario)


@pytest.mark.parametrize("partitions", [1, 6])
def test_credit_returns_after_a_failover(world, partitions):
    async def scenario(client):
        async with crew_of(world, client, partitions=partitions) as crew:
            await crew.hire(2, prefetch=6)
            await asyncio.sleep(15)  # Longer than the client's timeout for one attempt.
            group = waiters(world)[0].group
            world.kill(group.leader_node)
            await asyncio.sleep(3)
            assert credit(world) == 12
            await crew.feed(client, 12)

    world.carry_out(scenario)


def test_credit_reaches_partitions_that_are_added(world):
    async def scenario(client):
        async with crew_of(world, client, partitions=1) as crew:
            await crew.hire(1, prefetch=6)
            await client.update_queue("q", partitions=3)
            await asyncio.sleep(1)
            assert len([each for each in waiters(world) if each.credits]) == 3
            assert await crew.feed(client, 6) < 0.2

    world.carry_out(scenario)


def test_idle_consumers_write_nothing_and_ask_rarely(world, monkeypatch):
    async def scenario(client):
        async with crew_of(world, client, partitions=1) as crew:
            await crew.hire(2, prefetch=1)
            entries, asked, check = Entries(world), [], ReceiveHandler._misses_partitions
            monkeypatch.setattr(ReceiveHandler, "_misses_partitions", lambda *each: asked.append(1) or check(*each))
            await asyncio.sleep(21)
            assert not any(layout.DELIVER in kinds for kinds in entries.kinds)
            assert len(asked) <= 8, "a renewal each, or four requests if the leader has moved"

    world.carry_out(scenario)
