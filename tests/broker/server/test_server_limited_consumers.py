"""Fairness and delivery limits as handlers see them: consumers and workers on whole nodes."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, suppress

import pytest
from support.server_world import CLIENT_PORT, ServerCluster
from support.waiting import until_async

from raftq.base.placement.partitioner import partition_for
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument
from raftq.worker.dispatch import DispatchOptions, JobDispatcher, WorkerStats
from raftq.worker.shutdown import ShutdownDeadline

KINDS = ["consumer", "prefetch", "worker"]


class Fleet:
    """Handlers of the queue "q". It is also the runner of its workers."""

    is_isolated, free = False, 1_000

    def __init__(self, world, client, stack):
        self.world, self.client, self.stack = world, client, stack
        self.seconds = {}
        """How long each key's handler takes."""
        self.unblocked = asyncio.Event()
        self.unblocked.set()
        self.started = []
        self.running, self.peaks = Counter(), Counter()
        self.consumers = []

    async def handle(self, message):
        self.started.append((self.world.loop.time(), message))
        for name in (message.key, "all"):
            self.running[name] += 1
            self.peaks[name] = max(self.peaks[name], self.running[name])
        await asyncio.sleep(self.seconds.get(message.key, 0))
        await self.unblocked.wait()
        self.running.subtract([message.key, "all"])

    def start(self, job):
        return asyncio.ensure_future(self.handle(job.message))

    async def open(self, *_):
        pass

    async def close(self, _seconds):
        pass

    async def hire(self, kind, count=1, *, slots=1, queues=("q",), **options):
        url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in self.world.names)}"
        for _ in range(count):
            client = AsyncClient(url, outside=self.world.client_environment)
            await self.stack.enter_async_context(client)
            if kind == "worker":
                consumers = [client.consumer(queue, prefetch=500) for queue in queues]
                policy = DispatchOptions(slots, None, 1, None)
                work = JobDispatcher(consumers, self, policy, WorkerStats(), ShutdownDeadline(0)).run()
            else:
                prefetch = 500 if kind == "prefetch" else None
                consumer = client.consumer("q", prefetch=prefetch, **options)
                self.consumers.append(await self.stack.enter_async_context(consumer))
                work = self._iterate(consumer, acks=not options.get("auto_ack"))
            self.stack.push_async_callback(stop, asyncio.create_task(work))

    async def _iterate(self, consumer, *, acks):
        async for message in consumer:
            await self.handle(message)
            if acks:
                await message.ack()

    async def send(self, count, key=None):
        await self.client.send_many("q", [b"x"] * count, keys=[key] * count)

    async def during(self, seconds):
        """The keys of the messages that start in this time."""
        before = len(self.started)
        await asyncio.sleep(seconds)
        return [message.key for _, message in self.started[before:]]

    async def in_flight(self):
        return (await self.client.describe_queue("q")).in_flight

    async def keys_in_each_group(self):
        groups = (await self.client._router.queue("q", 5)).groups
        keys = [b"%d" % number for number in range(50)]
        found = {groups[partition_for(key, len(groups))]: key for key in keys}
        assert len(found) == 3
        return list(found.values())


async def stop(task):
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


def run(scenario, **config):
    async def whole(client):
        await client.create_queue("q", **config)
        async with AsyncExitStack() as stack:
            await scenario(Fleet(world, client, stack))

    with ServerCluster(groups=config.get("partitions", 1)) as world:
        world.carry_out(whole)
        assert world.failures == []


@pytest.mark.parametrize(("kind", "options"), [*((kind, {}) for kind in KINDS), ("prefetch", {"auto_ack": True})])
def test_stalled_handlers_get_no_more_than_the_burst_afterwards(kind, options):
    async def scenario(fleet):
        await fleet.send(200)
        await fleet.hire(kind, 3, **options)
        await asyncio.sleep(1)
        assert 19 <= len(await fleet.during(2)) <= 21
        fleet.unblocked.clear()
        await asyncio.sleep(4)
        fleet.unblocked.set()
        assert len(await fleet.during(0.45)) <= 2 + 4
        assert {message.delivery_count for _, message in fleet.started} == {1}

    run(scenario, delivery_rate=10, delivery_burst=2)


def test_one_quick_consumer_reaches_a_high_rate():
    async def scenario(fleet):
        await fleet.send(2_000)
        await fleet.hire("consumer")
        await asyncio.sleep(0.6)
        assert 190 <= len(await fleet.during(0.2)) <= 210

    run(scenario, delivery_rate=1_000, delivery_burst=200)


@pytest.mark.parametrize("limit", [{"delivery_rate": 100_000}, {"max_in_flight": 2_000}])
def test_a_worker_with_quick_jobs_fetches_batches_under_a_generous_limit(limit):
    async def scenario(fleet):
        await fleet.send(2_000)
        await fleet.hire("worker")
        await asyncio.sleep(1.5)
        assert len(fleet.started) == 2_000
        assert len({message.source.delivery for _, message in fleet.started}) < 400

    run(scenario, **limit)


def numbered_keys(count):
    return [b"%d" % number for number in range(count)]


@pytest.mark.parametrize(
    ("kind", "config"),
    [
        ("consumer", {"fair": True, "max_in_flight_per_key": 2}),
        ("worker", {"fair": True, "max_in_flight_per_key": 2}),
        ("worker", {"ordering": "key", "max_in_flight_per_key": 2}),
        ("prefetch", {"max_in_flight_per_key": 1}),
    ],
)
def test_quick_jobs_of_many_keys_come_in_batches_under_a_limit_per_key(kind, config):
    async def scenario(fleet):
        await fleet.client.send_many("q", [b"x"] * 600, keys=numbered_keys(600))
        await fleet.hire(kind)
        await until_async(lambda: len(fleet.started) == 600)
        assert len({message.source.delivery for _, message in fleet.started}) < 150

    run(scenario, **config)


@pytest.mark.parametrize("kind", ["prefetch", "worker"])
def test_slow_jobs_hold_only_the_slots_of_their_own_keys(kind):
    async def scenario(fleet):
        fleet.seconds = dict.fromkeys(numbered_keys(50), 0.1)
        await fleet.client.send_many("q", [b"x"] * 50, keys=list(fleet.seconds))
        await fleet.hire(kind)
        await until_async(lambda: len(fleet.started) >= 10)
        fleet.unblocked.clear()
        await asyncio.sleep(0.2)
        assert await fleet.in_flight() == 1

    run(scenario, max_in_flight_per_key=2)


@pytest.mark.parametrize("kind", ["prefetch", "worker"])
def test_the_slots_of_keys_are_freed_when_quick_jobs_turn_slow(kind):
    async def scenario(fleet):
        fleet.seconds[b"slow"] = 60
        keys = [*numbered_keys(200), b"slow", *numbered_keys(100)]
        await fleet.client.send_many("q", [b"x"] * len(keys), keys=keys)
        await fleet.hire(kind)
        await until_async(lambda: fleet.running[b"slow"])
        assert await fleet.in_flight() > 1, "it has fetched ahead"
        await asyncio.sleep(1)
        assert await fleet.in_flight() == 1

    run(scenario, max_in_flight_per_key=1)


@pytest.mark.soak_cases("consumer")
@pytest.mark.parametrize("kind", ["consumer", "worker"])
def test_a_quick_consumer_leaves_scarce_slots_to_idle_ones(kind):
    async def scenario(fleet):
        fleet.seconds = {b"a": 0.005, b"b": 0.005}
        await fleet.client.send_many("q", [b"x"] * 200, keys=[b"a", b"b"] * 100)
        await fleet.hire(kind)
        await until_async(lambda: len(fleet.started) >= 40)
        await fleet.hire(kind, 3)
        await until_async(lambda: len(fleet.started) == 200)
        shares = Counter(message.source.settler for _, message in fleet.started[-100:])
        assert len(shares) == 4
        assert min(shares.values()) >= 15
        assert fleet.peaks == {b"a": 2, b"b": 2, "all": 4}

    run(scenario, fair=True, max_in_flight_per_key=2)


def test_a_worker_fetches_nothing_ahead_under_a_low_rate():
    async def scenario(fleet):
        await fleet.send(200)
        await fleet.hire("worker", slots=2)
        while len(fleet.started) < 100:  # noqa: ASYNC110 - the time is simulated.
            await asyncio.sleep(0.001)
        fleet.unblocked.clear()
        await asyncio.sleep(0.2)
        assert await fleet.in_flight() == fleet.running["all"] == 2

    run(scenario, delivery_rate=200)


@pytest.mark.soak_cases("arrival-prefetch", "key-consumer")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ordering", ["arrival", "key"])
def test_every_slot_reaches_a_handler(kind, ordering):
    async def scenario(fleet):
        for key in (b"a", b"b", b"c", b"d"):
            fleet.seconds[key] = 0.3
        keys = [*fleet.seconds] * 10 if ordering == "arrival" else sorted([*fleet.seconds] * 10)
        await fleet.client.send_many("q", [b"x"] * 40, keys=keys)
        await fleet.hire(kind, 4, slots=3 if ordering == "key" else 1)
        await asyncio.sleep(1.4)
        assert len(fleet.started) == 3 * 5
        assert fleet.peaks["all"] == 3

    run(scenario, max_in_flight=3, ordering=ordering)


@pytest.mark.parametrize("kind", KINDS)
def test_a_limit_of_one_does_not_wait_for_buffered_acks(kind):
    async def scenario(fleet):
        await fleet.hire(kind, 2)
        await asyncio.sleep(0.5)
        await fleet.send(50)
        await asyncio.sleep(2)
        assert len(fleet.started) == 50
        assert fleet.started[-1][0] - fleet.started[0][0] < 0.5

    run(scenario, max_in_flight=1)


@pytest.mark.soak_cases("1-consumer", "3-prefetch", "1-worker")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("partitions", [1, 3])
def test_a_quiet_key_does_not_wait_behind_a_buffer(kind, partitions):
    async def scenario(fleet):
        fleet.seconds[b"hot"] = 0.02
        await fleet.send(2_000, b"hot")
        await fleet.hire(kind)
        for number in range(3):
            await asyncio.sleep(0.1)
            starting = asyncio.create_task(fleet.during(0.2))
            await fleet.send(1, b"%d" % number)
            assert b"%d" % number in (await starting)[:4]

    run(scenario, fair=True, partitions=partitions)


@pytest.mark.parametrize("kind", ["prefetch", "worker"])
def test_options_are_followed_while_a_consumer_runs(kind):
    async def scenario(fleet):
        fleet.seconds[None] = 0.2
        await fleet.send(700)
        await fleet.hire(kind)
        for option, on, off in [("paused", True, False), ("max_in_flight", 5, None)]:
            await asyncio.sleep(3.5)
            assert await fleet.in_flight() >= 250
            await fleet.client.update_queue("q", **{option: on})
            await asyncio.sleep(3.5)
            assert await fleet.in_flight() <= (option != "paused")
            assert bool(await fleet.during(1)) == (option != "paused")
            await fleet.client.update_queue("q", **{option: off})
        assert (await fleet.client.describe_queue("q")).dead == 0

    run(scenario)


def test_an_idle_consumer_notices_a_new_limit_with_its_first_messages():
    async def scenario(fleet):
        fleet.seconds[None] = 1
        await fleet.hire("prefetch", 4)
        await asyncio.sleep(3)
        await fleet.client.update_queue("q", max_in_flight=4)
        await fleet.send(100)
        await asyncio.sleep(0.5)
        assert fleet.running["all"] == 4

    run(scenario)


def test_a_consumer_that_fetches_on_demand_reports_a_missing_subscription():
    async def scenario(fleet):
        async with fleet.client.consumer("q", subscription="audit") as consumer:
            await asyncio.sleep(0.2)
            with pytest.raises(InvalidArgument, match="never existed"):
                await asyncio.wait_for(anext(consumer), 1)

    run(scenario, delivery_rate=5)


@pytest.mark.parametrize(
    ("config", "peak"),
    [
        ({"fair": True}, 6),
        ({"max_in_flight_per_key": 2}, 2),
        ({"delivery_rate": 50}, 1),
        ({"fair": True, "ordering": "key"}, 1),
    ],
)
def test_a_worker_runs_one_key_in_parallel_only_if_keys_are_tenants(config, peak):
    async def scenario(fleet):
        fleet.seconds[b"a"] = 0.1
        await fleet.send(20, b"a")
        await fleet.hire("worker", slots=6)
        assert len(await fleet.during(3)) == 20
        assert fleet.peaks[b"a"] == peak

    run(scenario, **config)


def test_a_worker_that_is_busy_with_another_queue_frees_the_slot():
    async def scenario(fleet):
        fleet.seconds[b"long"] = 60
        await fleet.client.create_queue("other")
        await fleet.client.send_many("other", [b"x"] * 3, keys=[b"long"] * 3)
        await fleet.hire("worker", queues=("q", "other"))
        await asyncio.sleep(0.2)
        await fleet.send(5)
        await fleet.hire("consumer")
        assert await fleet.during(3) == [None] * 5

    run(scenario, max_in_flight=1)


@pytest.mark.parametrize("method", ["receive", "lease"])
def test_a_receive_takes_from_every_group_and_still_fills_up(method):
    async def scenario(fleet):
        hot, *quiet = await fleet.keys_in_each_group()
        await fleet.send(200, hot)
        offsets = []
        for _ in range(6):
            for key in quiet:
                await fleet.send(1, key)
            found = await getattr(fleet.client, method)("q", max_messages=10)
            messages = [getattr(each, "message", each) for each in found]
            assert Counter(each.key for each in messages) == {hot: 8, quiet[0]: 1, quiet[1]: 1}
            offsets += [each.offset for each in messages if each.key == hot]
        assert sorted(offsets) == list(range(48))

    run(scenario, fair=True, partitions=3)


@pytest.mark.parametrize("option", ["paused", "delivery_rate", "delivery_rate_per_key"])
def test_a_long_poll_for_a_lease_wakes_when_the_limit_allows(option):
    async def scenario(fleet):
        await fleet.send(3, b"a")
        await fleet.client.lease("q")
        polling = asyncio.create_task(fleet.client.lease("q", wait=20))
        await asyncio.sleep(1.8)
        assert not polling.done()
        await fleet.client.update_queue("q", paused=False)
        assert len(await asyncio.wait_for(polling, 0.3)) == 1

    run(scenario, semantics="sqs", **{option: option == "paused" or "30/m"})


def test_a_receive_of_one_message_asks_the_busy_group_last():
    async def scenario(fleet):
        hot, *quiet = await fleet.keys_in_each_group()
        await fleet.send(200, hot)
        for key in quiet * 3:
            assert [each.key for each in await fleet.client.receive("q")] == [hot]
            await fleet.send(1, key)
            assert [each.key for each in await fleet.client.receive("q")] == [key]

    run(scenario, fair=True, partitions=3)


@pytest.mark.parametrize(("kind", "count", "slots"), [("consumer", 4, 1), ("worker", 4, 1), ("worker", 1, 4)])
def test_a_slow_key_in_another_group_does_not_occupy_every_worker(kind, count, slots):
    async def scenario(fleet):
        slow, quick, _ = await fleet.keys_in_each_group()
        fleet.seconds = {slow: 1, quick: 0.1}
        await fleet.send(100, slow)
        await fleet.send(500, quick)
        await fleet.hire(kind, count, slots=slots)
        started = Counter(await fleet.during(4))
        assert started[quick] >= 55, "about half of 4 handlers for 4 s"
        assert started[slow] >= 6

    run(scenario, fair=True, partitions=3)
