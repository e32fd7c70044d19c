"""Bulk publishing yields to other queues: on simulated nodes, and in the pacer alone."""

import asyncio
from itertools import pairwise

import pytest
from support.secured_world import SecuredWorld
from support.server_world import CLIENT_PORT, ServerCluster

from raftq import AsyncClient
from raftq.base.limits import IN_LOG_BYTES_MAX, KIB, MIB, SECOND
from raftq.broker.server.handlers.publish_pacing import (
    NeighbourTraffic,
    NeighbourWatch,
    PacedPublish,
    PartitionUse,
    PublishPacer,
)
from raftq.errors import Busy
from raftq.log.host.group import Group

BATCH = 256 * KIB
BODIES = [b"x" * 16_000] * 400


@pytest.fixture
def peaks(monkeypatch):
    """The number of large publishes in flight on a node, each time that one starts."""
    found, in_flight, propose = [], {}, Group.propose

    def counted(group, header, body, done, **options):
        if len(body) < BATCH // 2:
            return propose(group, header, body, done, **options)
        node = group.nodes[group.replica]
        in_flight[node] = in_flight.get(node, 0) + 1
        found.append(in_flight[node])

        def finished(*result):
            in_flight[node] -= 1
            done(*result)

        return propose(group, header, body, finished, **options)

    monkeypatch.setattr(Group, "propose", counted)
    return found


def assert_in_order(receipts):
    last = {}
    for receipt in receipts:
        assert receipt.offset > last.get(receipt.partition, -1)
        last[receipt.partition] = receipt.offset


@pytest.mark.parametrize("neighbour", ["idle", "its own consumer", "sends", "receives"])
def test_a_flood_of_six_partitions_is_paced_only_beside_another_queue(peaks, neighbour):
    async def use(client):
        while neighbour != "idle":
            if neighbour == "sends":
                await client.send("quiet", b"x")
            else:
                queue = "quiet" if neighbour == "receives" else "flood"
                await client.ack(await client.receive(queue, max_messages=1))
            await asyncio.sleep(0.005)

    async def scenario(client):
        await client.create_queue("quiet", partitions=1)
        await client.create_queue("flood", partitions=6)
        await client.send_many("quiet", [b"x"] * 500)
        await client.send_many("flood", BODIES)
        using = asyncio.create_task(use(client))
        await asyncio.sleep(0.3)
        peaks.clear()
        assert_in_order(await client.send_many("flood", BODIES))
        using.cancel()
        await asyncio.wait([using])

    with ServerCluster(groups=3) as world:
        world.carry_out(scenario)
    assert len(peaks) > 20
    assert (max(peaks) == 1) == (neighbour in {"sends", "receives"})


@pytest.mark.parametrize("fault", ["deposed", "killed"])
def test_paced_publishes_are_stored_once_and_in_order_across_a_leader_change(peaks, fault):
    async def scenario(client):
        for name in "flood", "quiet":
            await client.create_queue(name, partitions=1)
            await client.send(name, b"x")
        sending = asyncio.create_task(client.send_many("flood", BODIES))
        while len(peaks) < 3:  # noqa: ASYNC110 - Simulated time.
            await asyncio.sleep(0.0005)
        assert max(peaks) == 1
        if fault == "killed":
            world.kill(leader)
        else:
            raft.become_follower(raft.term, 0)
        assert [receipt.offset for receipt in await sending] == list(range(1, len(BODIES) + 1))

    with ServerCluster(groups=1) as world:
        leader = world.leader(1)
        raft = world.group(leader, 1).raft
        world.carry_out(scenario)


def test_several_clients_share_one_window_and_all_finish(peaks):
    async def flood(world):
        url = f"raftq://n1:{CLIENT_PORT}"
        async with AsyncClient(url, outside=world.client_environment) as client:
            assert_in_order(await client.send_many("flood", BODIES[:150]))

    async def scenario(client):
        await client.create_queue("quiet", partitions=1)
        await client.create_queue("flood", partitions=6)
        # Nodes tell a flood from a quiet neighbour by samples, so the first round may be unpaced.
        for clients in (1, 4):
            peaks.clear()
            floods = asyncio.gather(asyncio.sleep(0.3), *(flood(world) for _ in range(clients)))
            while not floods.done():
                await client.send("quiet", b"x")
                await asyncio.sleep(0.005)
            await floods
        assert (await client.describe_queue("flood")).ready == 750

    with ServerCluster(groups=3) as world:
        world.carry_out(scenario)
    assert max(peaks) == 1


def test_a_quota_spaces_batches_beside_a_quiet_queue_but_not_beside_the_usage_records(peaks):
    async def scenario(client):
        clock = asyncio.get_running_loop().time
        for name in "flood", "quiet":
            await client.create_queue(name, partitions=1)
        await client.set_quota(queue="flood", bytes_per_second=10_000_000)
        await client.send_many("flood", BODIES[:100])
        await asyncio.sleep(0.9)
        await client.send_many("flood", BODIES[:100])
        assert max(peaks) > 1
        await asyncio.sleep(0.2)
        await client.send("quiet", b"x")
        begin = clock()
        await client.send_many("flood", BODIES[:100])
        assert 0.1 < clock() - begin < 0.3, "1.6 MB at the quota's rate, in simulated time"

    with SecuredWorld(groups=1) as world:
        world.call(scenario)


class Paced:
    """A pacer with a manual clock, which is also its loop."""

    def __init__(self, neighbours):
        self.now, self.neighbours, self.started, self.timers = 1, neighbours, [], []
        self.pacer = PublishPacer(self, lambda: self.now, lambda *_: self.neighbours)

    def call_later(self, seconds, callback, *arguments):
        timer = Timer(self.now + round(seconds * SECOND), lambda: callback(*arguments))
        self.timers.append(timer)
        return timer

    def call_soon(self, callback, *arguments):
        return self.call_later(0, callback, *arguments)

    def run(self, micros):
        end = self.now + micros
        while due := [each for each in self.timers if each.at <= end]:
            timer = min(due, key=lambda each: each.at)
            self.timers.remove(timer)
            self.now = timer.at
            timer.callback()
        self.now = end

    def submit(self, count, *, queue=1, partitions=1, timeout=0, spacing=0):
        for number in range(count):
            paced = (queue, number % partitions, BATCH)
            start = lambda paced=paced: self.started.append(paced)  # noqa: E731
            self.pacer.submit(PacedPublish(*paced, self.now, timeout, spacing, start))

    def finish(self):
        self.pacer.finished(*self.started.pop(0))
        self.run(0)


class Timer:
    def __init__(self, at, callback):
        self.at, self.callback = at, callback

    def cancel(self):
        self.callback = lambda: None


@pytest.mark.parametrize(
    ("neighbours", "window"), [(NeighbourTraffic.NONE, 60), (NeighbourTraffic.BULK, 16), (NeighbourTraffic.QUIET, 1)]
)
def test_the_window_depends_on_the_neighbours_and_other_queues_overtake(neighbours, window):
    paced = Paced(neighbours)
    paced.submit(60, partitions=2)
    assert len(paced.started) == window
    paced.submit(1, queue=2)
    assert paced.started[-1] == (2, 0, BATCH)
    for _ in range(61):
        paced.finish()
    assert not paced.started
    assert not paced.pacer._queues


def test_the_window_ends_with_the_last_neighbour():
    paced = Paced(NeighbourTraffic.QUIET)
    paced.submit(30)
    paced.neighbours = NeighbourTraffic.NONE
    for _ in range(10):
        paced.finish()
    assert len(paced.started) == 11


@pytest.mark.parametrize("timeout", [SECOND // 2, 5 * SECOND])
def test_everything_starts_before_its_timeout_even_if_nothing_finishes(timeout):
    paced = Paced(NeighbourTraffic.QUIET)
    paced.submit(120, timeout=timeout, spacing=SECOND)
    paced.run(timeout // 6)
    assert len(paced.started) == 1
    paced.run(timeout * 2 // 3)
    assert len(paced.started) == 120


@pytest.mark.parametrize(("neighbours", "count"), [(NeighbourTraffic.QUIET, 4), (NeighbourTraffic.NONE, 10)])
def test_a_quota_is_spent_evenly_beside_a_quiet_queue(neighbours, count):
    paced, finished = Paced(neighbours), 0
    paced.submit(10, spacing=25_000)
    for _ in range(90):
        if paced.started:
            paced.finish()
            finished += 1
        paced.run(1_000)
    assert finished == count


def test_overdue_publishes_under_a_quota_start_twice_as_often_and_not_in_a_burst():
    paced, finished = Paced(NeighbourTraffic.QUIET), []
    paced.submit(60, spacing=25_000)
    for millisecond in range(1_500):
        while paced.started:
            paced.finish()
            finished.append(millisecond)
        paced.run(1_000)
    gaps = [later - earlier for earlier, later in pairwise(finished)]
    assert len(finished) == 60
    assert set(gaps[:39]) == {25}
    assert set(gaps[41:]) <= {12, 13}


def test_the_memory_of_waiting_publishes_is_bounded():
    paced = Paced(NeighbourTraffic.QUIET)
    paced.submit(1 + IN_LOG_BYTES_MAX // BATCH)
    with pytest.raises(Busy, match="slow down"):
        paced.submit(1)
    paced.pacer.stop()
    paced.run(10 * SECOND)
    assert len(paced.started) == 1


def test_neighbours_are_told_apart_by_their_recent_bytes():
    sizes, now = {1: 0, 2: 0, 3: 5}, 0
    watch = NeighbourWatch(lambda: [PartitionUse(queue, size, size) for queue, size in sizes.items()])

    def after(seconds, rates):
        nonlocal now
        for _ in range(seconds * 10):
            now += SECOND // 10
            for queue, rate in rates.items():
                sizes[queue] += rate
            found = watch.of(1, now)
        return found

    assert watch.of(1, now) is NeighbourTraffic.QUIET, "it is unknown when queue 3 was used"
    assert after(1, {1: MIB}) is NeighbourTraffic.NONE
    assert after(2, {1: MIB, 2: MIB // 2}) is NeighbourTraffic.BULK
    assert after(1, {1: MIB, 2: MIB // 2, 3: 100}) is NeighbourTraffic.QUIET
    assert after(2, {1: MIB, 2: MIB // 2}) is NeighbourTraffic.BULK
    assert after(2, {1: MIB}) is NeighbourTraffic.NONE
    now += 60 * SECOND
    assert watch.of(1, now) is NeighbourTraffic.NONE


def test_a_node_knows_its_share_of_a_queue():
    size = 0
    watch = NeighbourWatch(lambda: [PartitionUse(1, size, size, True), PartitionUse(1, 3 * size, size, False)])
    assert watch.led_share(1) == 1
    for step in range(1, 5):
        size += MIB
        watch.of(1, step * SECOND // 10)
    assert watch.led_share(1) == pytest.approx(0.25)
