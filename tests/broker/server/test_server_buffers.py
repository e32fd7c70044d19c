"""A node's requests and responses stay within its budget, and everybody is served."""

import asyncio

import pytest
from relay_world import Caller
from support.server_world import ServerCluster, bodies_of, read_bodies

from raftq.base import batch
from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.wire import cbor, reading, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.connection import GOODBYE
from raftq.base.wire.frames import FrameKind
from raftq.broker.server import read_buffer_memory
from raftq.broker.server.buffers.responses import ResponseRecipient
from raftq.broker.server.dead_letters import read as letter_reading
from raftq.broker.server.replicas.batches import batch_at
from raftq.client.internal.requests import ControlRequests
from raftq.errors import Busy, InvalidArgument
from raftq.sim.environment.slow_link import SimSlowLink

BUDGET = 4 * MIB
HALF = BUDGET // 2
MESSAGE = 200 * KIB
OVERDRAFT = HALF // 4
"""A response may exceed its reservation by a quarter."""


class Scene:
    """A queue with a backlog of large messages, in a cluster with a small budget."""

    def __init__(self, world, messages=8, **config):
        self.world = world
        admin = world.connect()
        self.queue = admin.create("images", **config)
        self.group = self.queue["partitions"][0]["group"]
        self.leader = world.leader(self.group)
        self.follower = next((name for name in world.names if name != self.leader), None)
        self.admin = world.connect(self.leader)
        self.bodies = [bytes([number]) * MESSAGE for number in range(messages)]
        self.peaks = dict.fromkeys(world.names, 0)

    def fill(self, subscriptions=0):
        for number in range(subscriptions):
            self.admin.control(do="subscribe", name="images", subscription=f"s{number}", start="latest")
        for body in self.bodies:
            self.admin.publish(self.queue, [body])

    def buffers(self, name=None):
        return self.world.nodes[name or self.leader].context.buffers

    def consumer(self, name=None):
        client = self.world.connect(name or self.leader)
        return client, client.open_session(self.group)

    def ask_read(self, client, offset=0, wait_us=0, max_bytes=8 * MIB):
        read = reading.ReadRequest(self.queue["id"], 0, offset, max_bytes, wait_us)
        return client.ask(FrameKind.READ, *reading.encode_read(read))

    def stall(self, count, name=None, reads=4):
        """Clients that ask for the backlog and read nothing."""
        clients = [self.world.connect(name or self.leader) for _ in range(count)]
        for client in clients:
            client.transport.pause_reading()
            for _ in range(reads):
                self.ask_read(client)
        return clients

    def until(self, condition, seconds=10):
        """Wait, and note the most that each node's write buffers really hold."""

        def observed():
            for name, node in self.world.nodes.items():
                unsent = sum(each._writer._unsent_bytes() for each in node.listener.connections.values())
                self.peaks[name] = max(self.peaks[name], unsent)
            return condition()

        self.world.until(observed, seconds)

    def assert_bounded_and_freed(self):
        assert max(self.peaks.values()) <= HALF + OVERDRAFT, self.peaks
        pools = [self.buffers(name) for name in self.world.nodes]
        self.world.until(lambda: not any(each.requests.used or each.responses.used for each in pools))
        assert not any(each.responses.waiting for each in pools)
        assert not self.world.failures


@pytest.fixture
def one():
    with ServerCluster("n1", buffer_bytes=BUDGET) as world:
        yield Scene(world)


@pytest.fixture
def three():
    with ServerCluster(groups=1, buffer_bytes=BUDGET) as world:
        yield Scene(world)


@pytest.mark.parametrize("wait_us", [0, 5 * SECOND])
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_a_fleet_that_returns_to_a_backlog_is_served_within_the_budget(three, through, wait_us):
    three.fill(subscriptions=20)
    term = three.world.group(three.leader, three.group).raft.term
    fleet = [three.consumer(getattr(three, through)) for _ in range(20)]
    asked = [
        client.ask_receive(session, three.queue, subscription=f"s{number}", wait_us=wait_us)
        for number, (client, session) in enumerate(fleet)
    ]
    three.until(lambda: all(asked))
    for (client, _), heard in zip(fleet, asked, strict=True):
        got = bodies_of(client.delivered(heard))
        assert got
        assert got == three.bodies[: len(got)]
    assert three.world.group(three.leader, three.group).raft.term == term
    three.assert_bounded_and_freed()


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_one_message_for_many_waiting_consumers_and_readers_stays_within_the_budget(three, through):
    three.bodies = []
    three.fill(subscriptions=12)
    fleet = [three.consumer(getattr(three, through)) for _ in range(12)]
    receives, reads = [], []
    for number, (client, session) in enumerate(fleet):
        changes = {"subscription": f"s{number}", "wait_us": 60 * SECOND}
        receives.append(client.ask_receive(session, three.queue, **changes))
        reads.append(three.ask_read(client, wait_us=60 * SECOND))
    three.world.run(0.5)
    body = b"x" * (600 * KIB)
    three.admin.ask_publish(three.queue, [body])
    three.until(lambda: all(receives) and all(reads))
    for (client, _), receive, read in zip(fleet, receives, reads, strict=True):
        assert bodies_of(client.delivered(receive)) == [body]
        assert read_bodies(reading.decode_batches(client.reply(read)[1])) == [body]
    three.assert_bounded_and_freed()


def test_without_a_shortage_a_receive_gets_all_that_it_asks_for():
    with ServerCluster("n1") as world:
        scene = Scene(world)
        scene.fill()
        client, session = scene.consumer()
        assert bodies_of(client.receive(session, scene.queue)) == scene.bodies


def test_a_receive_that_waits_for_memory_holds_no_delivery_and_blocks_nothing_else(one):
    one.fill()
    worker, worker_session = one.consumer()
    held = worker.receive(worker_session, one.queue, max_messages=1)
    client, session = one.consumer()
    stalled = one.stall(20)
    one.until(lambda: one.buffers().responses.waiting)
    one.world.run(0.2)

    heard = client.ask_receive(session, one.queue, max_messages=1, visibility_us=SECOND)
    began = one.world.loop.now
    assert worker.settle(worker_session, one.queue, held) == ()
    worker.publish(one.queue, [b"small"])
    assert worker.ping()
    assert one.world.loop.now - began < SECOND // 5
    one.world.run(1.5)
    assert not heard

    one.until(lambda: heard)
    delivered = client.delivered(heard)
    assert bodies_of(delivered) == one.bodies[1:2]
    assert delivered.deliveries[0].ranges[0].delivery_count == 1
    assert client.settle(session, one.queue, delivered) == ()
    assert one.buffers().responses.disconnected
    for each in stalled:
        each.transport.abort()
    one.assert_bounded_and_freed()


def test_a_client_that_pipelines_and_does_not_read_takes_only_its_share(one):
    one.fill()
    greedy = one.world.connect()
    greedy.transport.pause_reading()
    asked = [one.ask_read(greedy) for _ in range(100)]
    one.world.run(0.2)
    began = one.world.loop.now
    assert read_bodies(one.admin.read(one.queue))
    assert one.world.loop.now - began < SECOND // 10
    one.world.run(5)
    greedy.transport.resume_reading()
    one.until(lambda: all(asked), 60)
    assert {heard[0][0] for heard in asked} == {FrameKind.BATCHES}
    one.assert_bounded_and_freed()


def test_a_shortage_disconnects_a_stalled_client_and_spares_a_slow_one(one):
    unsent = {"slow": 2 * HALF, "stalled": HALF}

    def respond_to(name):
        recipient = ResponseRecipient(
            one.buffers().responses, measure=lambda: unsent.get(name, 0), disconnect=lambda: unsent.pop(name)
        )
        recipient.add_response(unsent[name])
        recipient.refresh()

    for name in unsent:
        one.world.machines["n1"].process.call(respond_to, name)
    for _ in range(12):
        unsent["slow"] -= KIB
        one.world.run(1)
        assert "slow" in unsent
    assert "stalled" not in unsent


def test_stalled_clients_whose_connections_are_closing_are_disconnected_too(one):
    one.fill()
    stalled = one.stall(20)
    one.until(lambda: one.buffers().responses.waiting)
    one.world.run(0.2)
    for each in stalled:
        each.transport.write(GOODBYE)
    heard = one.ask_read(one.admin)
    one.until(lambda: heard, 20)
    assert heard[0][0] == FrameKind.BATCHES
    assert one.buffers().responses.disconnected <= len(stalled)


def test_forwarded_reads_that_may_wait_reserve_for_responses_of_any_size(three):
    three.bodies = [b"x" * (60 * KIB)]
    three.fill()
    greedy = three.world.connect(three.follower)
    greedy.transport.pause_reading()
    asked = [three.ask_read(greedy, wait_us=SECOND, max_bytes=1) for _ in range(60)]
    read_at = three.world.loop.now + SECOND // 2
    three.until(lambda: three.world.loop.now > read_at)
    greedy.transport.resume_reading()
    three.until(lambda: all(asked))
    assert {heard[0][0] for heard in asked} == {FrameKind.BATCHES}
    three.assert_bounded_and_freed()


def test_a_receive_does_not_hold_messages_of_one_group_while_another_has_no_memory():
    with ServerCluster(groups=2, buffer_bytes=BUDGET) as world:
        for group, name in {1: "n1", 2: "n2"}.items():
            while (leader := world.leader(group)) != name:
                world.group(leader, group).transfer(name)
                world.run(0.5)
        scene = Scene(world)
        scene.fill()
        jobs = scene.admin.create("jobs", partitions=2)
        leaders = [world.leader(each["group"]) for each in jobs["partitions"]]
        assert {scene.leader} < set(leaders)
        for partition in [0, 1] * 4:
            scene.admin.publish(jobs, [b"job"], partition=partition)
        stalled = [world.connect(scene.leader) for _ in range(20)]

        async def scenario(client):
            # Each receive begins with the next group, so the one without memory is asked last.
            while leaders[(await client.receive("jobs", max_messages=1))[0].partition] != scene.leader:
                pass
            for each in stalled:
                each.transport.pause_reading()
                for _ in range(4):
                    scene.ask_read(each)
            await asyncio.sleep(0.2)
            assert scene.buffers().responses.waiting
            began = world.loop.now
            messages = await client.receive("jobs", max_messages=100)
            assert world.loop.now - began < SECOND // 2
            assert messages
            await client.ack(messages)

        world.carry_out(scenario)


def test_a_cancelled_receive_and_a_lost_connection_leave_the_line(one):
    one.fill()
    client, session = one.consumer()
    stalled = one.stall(20)
    one.until(lambda: one.buffers().responses.waiting)
    one.world.run(0.2)
    heard = client.ask_receive(session, one.queue)
    client.transport.writelines(client.wire.cancel(heard.stream))
    assert client.delivered(heard, seconds=0.5).deliveries == ()
    for each in stalled:
        each.transport.abort()
    one.assert_bounded_and_freed()
    assert bodies_of(client.receive(session, one.queue))[0] == one.bodies[0]


def test_receives_in_line_are_redirected_when_their_leader_steps_down(three):
    three.fill()
    client, session = three.consumer()
    stalled = three.stall(20)
    three.until(lambda: three.buffers().responses.waiting)
    three.world.run(0.2)
    heard = client.ask_receive(session, three.queue)
    three.world.isolate(three.leader)
    three.until(lambda: heard, 2.5)
    assert heard[0][0] == FrameKind.ERROR
    for each in stalled:
        each.transport.abort()
    three.assert_bounded_and_freed()


def test_a_message_larger_than_the_budget_is_sent_and_received_alone():
    with ServerCluster(groups=1, buffer_bytes=1 * MIB) as world:
        scene = Scene(world, max_message_bytes=2 * MIB)
        body = b"x" * (2 * MIB)
        client, session = scene.consumer(scene.follower)
        client.publish(scene.queue, [body])
        assert bodies_of(client.receive(session, scene.queue)) == [body]
        assert read_bodies(client.read(scene.queue)) == [body]


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_leases_stay_within_the_budget(through):
    with ServerCluster(groups=1, buffer_bytes=BUDGET) as world:
        scene = Scene(world, messages=24)
        scene.fill()
        fields = {"group": scene.group, "queue": scene.queue["id"], "subscription": "default"}
        fleet = [world.connect(getattr(scene, through)) for _ in range(8)]
        asked = [
            client.ask(
                FrameKind.CONTROL, cbor.encode({"do": "lease", "max_messages": 3, "request_id": str(id_), **fields})
            )
            for id_, client in enumerate(fleet)
        ]
        scene.until(lambda: all(asked))
        leased = []
        for client, heard in zip(fleet, asked, strict=True):
            reply = cbor.decode(client.reply(heard)[1], max_bytes=8 * MIB)
            bodies = bodies_of(requests.decode_delivered(memoryview(reply["delivered"])))
            assert bodies
            leased += bodies
        assert len(set(leased)) == len(leased)
        scene.assert_bounded_and_freed()


def test_two_nodes_that_forward_to_each_other_do_not_wait_for_each_other():
    with ServerCluster(groups=3, buffer_bytes=1 * MIB) as world:
        admin = world.connect()
        queue = admin.create("images", partitions=3)
        for partition in range(3):
            admin.publish(queue, [b"x" * MESSAGE], partition=partition)
        asked = []
        for name in world.names:
            for partition in list(range(3)) * 3:
                read = reading.ReadRequest(queue["id"], partition, 0, MIB, 0)
                asked.append((world.connect(name), read))
        heard = [client.ask(FrameKind.READ, *reading.encode_read(read)) for client, read in asked]
        world.until(lambda: all(heard))
        assert {each[0][0] for each in heard} == {FrameKind.BATCHES}


def test_library_consumers_drain_a_backlog_once_and_in_order_under_a_shortage():
    bodies = [bytes([number]) * (100 * KIB) for number in range(12)]

    async def scenario(client):
        await client.create_queue("images")
        names = [f"s{number}" for number in range(8)]
        for name in names:
            await client.subscribe("images", name)
        await client.send_many("images", bodies)

        async def drain(name):
            async with client.consumer("images", subscription=name, prefetch=100) as consumer:
                return [await anext(consumer) for _ in bodies]

        for messages in await asyncio.gather(*map(drain, names)):
            assert [message.body for message in messages] == bodies
            assert {message.delivery_count for message in messages} == {1}

    with ServerCluster("n1", buffer_bytes=1 * MIB) as world:
        world.carry_out(scenario)


def with_full_memory(scene, scenario, *, through):
    """Run `scenario(client, fill_memory)`. The client can reach only the node `through`."""
    world = scene.world
    responses = scene.buffers(through).responses

    def fill_memory(is_full):
        growth = responses.limit if is_full else -responses.limit
        responses.local_bytes += growth
        responses.reserve.used += growth
        responses.changed()

    for name in set(world.names) - {through}:
        world.fabric.partition(["client"], [name])
    world.carry_out(lambda client: scenario(client, fill_memory))


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_acks_pass_a_receive_of_their_session_that_waits_for_memory(three, through):
    async def scenario(client, fill_memory):
        await client.send_many("images", [b"small"] * 101)
        held = await client.receive("images", max_messages=100)
        fill_memory(True)
        waiting = asyncio.ensure_future(client.receive("images"))
        await asyncio.sleep(0.1)
        async with asyncio.timeout(2):
            for message in held:
                await client.ack([message])
        assert len(held) == 100
        assert not waiting.done()
        fill_memory(False)
        assert [(each.offset, each.delivery_count) for each in await waiting] == [(100, 1)]

    with_full_memory(three, scenario, through=getattr(three, through))


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_a_lease_whose_caller_has_given_up_leaves_the_line(three, through):
    async def scenario(client, fill_memory):
        await client.send("images", b"small")
        fill_memory(True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.lease("images"), 1)
        await asyncio.sleep(0.1)
        fill_memory(False)
        await asyncio.sleep(0.1)
        assert [each.message.delivery_count for each in await client.lease("images")] == [1]

    with_full_memory(three, scenario, through=getattr(three, through))


def test_a_cancelled_receive_leaves_the_line_of_the_group_that_its_partition_moved_to():
    with ServerCluster() as world:
        caller = Caller(world.connect(), "q")
        caller.move(caller.other)
        caller.publish(b"moved")
        responses = world.nodes[world.leader(caller.other)].context.buffers.responses
        client = world.connect(world.leader(caller.home))
        session = client.open_session(caller.home)
        responses.local_bytes += responses.limit
        responses.reserve.used += responses.limit
        heard = client.ask_receive(session, caller.queue, partitions=(caller.moving,))
        world.until(lambda: responses.waiting)
        client.transport.writelines(client.wire.cancel(heard.stream))
        assert client.delivered(heard, seconds=0.5).deliveries == ()
        responses.local_bytes -= responses.limit
        responses.reserve.used -= responses.limit
        responses.changed()
        assert bodies_of(client.receive(session, caller.queue, partitions=(caller.moving,))) == [b"moved"]


def test_a_forwarded_ack_passes_the_large_sends_of_its_own_client():
    with ServerCluster(groups=1) as world:
        scene = Scene(world)
        client, session = scene.consumer(scene.follower)
        client.publish(scene.queue, [b"small"])
        held = client.receive(session, scene.queue)
        world.fabric.lines[scene.follower, scene.leader] = SimSlowLink(
            delay_us=100, bytes_per_second=10 * MIB, buffer_bytes=64 * KIB
        )
        sends = [client.ask_publish(scene.queue, [body]) for body in scene.bodies]
        assert client.settle(session, scene.queue, held) == ()
        assert not all(sends)


def test_acks_of_many_leases_are_served_while_sends_fill_the_memory(one):
    async def scenario(client):
        await client.send_many("images", [b"small"] * 400)
        leased = await client.lease("images", max_messages=400)
        one.buffers().requests.take(HALF)
        assert await client.ack_leases("images", [each.handle for each in leased]) == ["ok"] * 400

    one.world.carry_out(scenario, timeout=2)


def test_a_forwarded_read_reserves_no_more_than_a_link_carries_at_once():
    with ServerCluster(groups=1) as world:
        scene = Scene(world, messages=1)
        scene.fill()
        heard, used = scene.ask_read(world.connect(scene.follower)), []
        scene.until(lambda: used.append(scene.buffers(scene.follower).responses.used) or heard)
        assert 0 < max(used) <= MIB


def test_a_page_of_dead_letters_is_not_read_from_every_partition(monkeypatch):
    read_from = set()

    def noted(group, queue, partition, offset):
        read_from.add(partition)
        return batch_at(group, queue, partition, offset)

    async def scenario(client):
        await client.nack(await client.receive("jobs", max_messages=40))
        assert len(await client.dead_letters("jobs", limit=1)) == 1
        assert len(read_from) <= 8
        letters = await client.dead_letters("jobs", limit=40)
        assert [each.partition for each in letters] == list(range(40))

    monkeypatch.setattr(letter_reading, "batch_at", noted)
    with ServerCluster("n1", groups=1) as world:
        admin = world.connect()
        queue = admin.create("jobs", partitions=40, delivery_limit=1)
        for partition in range(40):
            admin.publish(queue, [b"bad"], partition=partition)
        world.carry_out(scenario)


@pytest.mark.parametrize("compression", [None, "zstd"])
def test_dead_letters_of_one_batch_share_its_read(monkeypatch, compression):
    bodies, reads = [b"%d" % number * 50 for number in range(500)], []

    def noted(*arguments):
        reads.append(found := batch_at(*arguments))
        return found

    async def scenario(client):
        await client.create_queue("jobs", partitions=1, compression=compression)
        await client.send_many("jobs", bodies, keys=bodies)
        await client.nack(await client.receive("jobs", max_messages=500), reject=True)
        assert [(each.body, each.key) for each in await client.dead_letters("jobs")] == list(
            zip(bodies, bodies, strict=True)
        )

    monkeypatch.setattr(letter_reading, "batch_at", noted)
    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
    assert len(reads) == len({each.base_offset for each in reads}) < 5


def test_a_page_of_dead_letters_ends_once_it_has_read_enough(monkeypatch):
    bodies = [b"%04d" % number * 100 for number in range(20)]

    async def scenario(client):
        await client.create_queue("jobs", partitions=1)
        for start in range(0, 20, 2):
            await client.send_many("jobs", bodies[start : start + 2])
        await client.nack(await client.receive("jobs", max_messages=20), reject=True)
        page = await ControlRequests(client).call(ops.DEAD_LETTERS(name="jobs", subscription="default", limit=20))
        assert len(page["letters"]) == 4
        assert [each.body for each in await client.dead_letters("jobs")] == bodies

    monkeypatch.setattr(letter_reading, "_PAGE_READ_BYTES", 2_500)
    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)


# --- Neighbors ----------------------------------------------------------------------------------


@pytest.mark.parametrize("message_bytes", [10 * KIB, MESSAGE, 3 * MIB])
@pytest.mark.parametrize(
    ("slow_at", "quiet_at"), [("leader", "leader"), ("leader", "follower"), ("follower", "follower")]
)
def test_a_quiet_queue_does_not_wait_for_slow_clients(slow_at, quiet_at, message_bytes):
    async def prepare(client):
        await client.create_queue("jobs", partitions=1, delivery_limit=1)
        await client.create_queue("events", retain="log", partitions=1, index_keys=True)
        await client.send("events", b"event", key=b"k")

    async def scenario(client):
        await client.describe_queue("jobs")
        async with asyncio.timeout(1):
            for body in (b"job", bytes(90 * KIB)):
                await client.send("jobs", body)
                async with client.reader("jobs", follow=False) as reader:
                    assert [each.body async for each in reader][-1] == body
                (message,) = await client.receive("jobs", wait=1)
                assert message.body == body
                if body == b"job":
                    await client.nack([message])
                    assert len(await client.dead_letters("jobs")) == 1
                    await client.send("jobs", body)
                    assert len(await client.lease("jobs")) == 1
            assert [each.body for each in (await client.read_key("events", b"k")).messages] == [b"event"]
        assert scene.buffers(getattr(scene, slow_at)).responses.waiting

    with ServerCluster(groups=1, buffer_bytes=2 * BUDGET) as world:
        scene = Scene(world, max_message_bytes=4 * MIB)
        scene.bodies = [bytes(message_bytes)] * max(MESSAGE // message_bytes, 1)
        scene.fill()
        world.carry_out(prepare)
        scene.stall(60, getattr(scene, slow_at), reads=12)
        world.run(0.5)
        world.fabric.partition(["client"], sorted(set(world.names) - {getattr(scene, quiet_at)}))
        world.carry_out(scenario)
        scene.until(lambda: True)
        assert max(scene.peaks.values()) <= BUDGET


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_a_key_read_that_outgrows_its_loan_waits_for_its_turn(three, through):
    responses = three.buffers(getattr(three, through)).responses

    async def scenario(client, _fill_memory):
        await client.create_queue("events", retain="log", partitions=1, index_keys=True)
        await client.send("events", three.bodies[1], key=b"k")
        responses.local_bytes += HALF
        read = asyncio.ensure_future(client.read_key("events", b"k"))
        await asyncio.sleep(0.5)
        assert (responses.waiting, responses.reserve.used) == (1, 0)
        responses.local_bytes -= HALF
        responses.changed()
        assert [each.body for each in (await read).messages] == three.bodies[1:2]

    with_full_memory(three, scenario, through=getattr(three, through))
    three.assert_bounded_and_freed()


# --- Requests -----------------------------------------------------------------------------------


def begin_upload(scene, client, size, sent):
    """Write the first `sent` bytes of a publish. Returns its reply and the rest."""
    data = batch.encode([b"u" * size], queue=scene.queue["id"], partition=0)
    parts = requests.encode_publish(requests.Publish(requests.ACKS_QUORUM, 0, data))
    stream, vectors = client.wire.request(FrameKind.PUBLISH, *parts)
    frame = b"".join(vectors)
    client.transport.write(frame[:sent])
    return client.expect(stream), frame[sent:]


def test_a_send_that_does_not_fit_is_refused_from_its_header_on_and_the_connection_goes_on(one):
    first, second = one.world.connect(), one.world.connect()
    stored, first_rest = begin_upload(one, first, MIB, sent=MIB - 1)
    one.world.run(0.2)
    refused, second_rest = begin_upload(one, second, MIB, sent=12)
    with pytest.raises(Busy, match=r"buffer memory of node n1 is full.*--buffer-memory") as caught:
        second.reply(refused, seconds=0.1)
    assert caught.value.outcome == "not_applied"
    second.transport.write(second_rest)
    assert second.publish(one.queue, [b"small"]).base_offset == 0
    first.transport.write(first_rest)
    assert requests.decode_published(first.reply(stored)[1]).base_offset == 1
    one.assert_bounded_and_freed()


def test_small_sends_that_wait_for_the_disk_take_only_their_quarter(one):
    one.world.machines["n1"].disk.stall(SECOND)
    sends = [one.admin.ask_publish(one.queue, [bytes(15 * KIB)]) for _ in range(60)]
    one.world.run(0.5)
    assert HALF // 8 < one.buffers().requests.used <= HALF // 4
    with pytest.raises(Busy, match="buffer memory"):
        one.admin.reply(sends[-1])
    one.assert_bounded_and_freed()


def test_slow_uploads_of_large_messages_leave_room_for_a_medium_one(one):
    for _ in range(4):
        begin_upload(one, one.world.connect(), 500 * KIB, sent=499 * KIB)
        one.world.run(0.1)
    assert one.buffers().requests.refused
    assert one.admin.publish(one.queue, [bytes(MESSAGE)]).base_offset == 0


def test_headers_without_bodies_take_no_memory_from_others(one):
    for _ in range(20):
        begin_upload(one, one.world.connect(), MIB, sent=12)
    one.world.run(0.1)
    assert one.admin.publish(one.queue, [b"x" * MIB]).base_offset == 0


def test_a_stalled_upload_is_refused_when_another_needs_its_memory(one):
    stalled = one.world.connect()
    refused, rest = begin_upload(one, stalled, MIB, sent=MIB - 1)
    one.world.run(4)
    assert not refused
    assert one.admin.publish(one.queue, [b"x" * MIB]).base_offset == 0
    with pytest.raises(Busy):
        stalled.reply(refused)
    stalled.transport.write(rest)
    assert stalled.ping()
    one.assert_bounded_and_freed()


def test_forwarded_sends_count_on_both_nodes_until_they_are_answered(three):
    clients = [three.world.connect(three.follower) for _ in range(16)]
    asked = [client.ask_publish(three.queue, [b"x" * MESSAGE]) for client in clients]
    used = []
    three.until(lambda: used.append(three.buffers(three.follower).requests.used) or all(asked))
    assert MESSAGE < max(used) <= HALF
    stored = [heard for heard in asked if heard[0][0] == FrameKind.PUBLISHED]
    assert three.admin.publish(three.queue, [b"next"]).base_offset == len(stored) > 0
    three.assert_bounded_and_freed()


# --- The option ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "container", "expected"),
    [
        (None, None, 256 * MIB),
        (None, 512 * MIB, 128 * MIB),
        (None, 8192 * MIB, 256 * MIB),
        ("1GiB", None, 1024 * MIB),
        (32 * MIB, 512 * MIB, 32 * MIB),
    ],
)
def test_the_budget_follows_the_container_unless_it_is_given(given, container, expected):
    assert read_buffer_memory(given, container) == expected


@pytest.mark.parametrize("given", [0, True, "256", "-1MiB", "256M", "much", "512MiB"])
def test_a_budget_that_cannot_work_is_refused(given):
    with pytest.raises(InvalidArgument, match="buffer_memory"):
        read_buffer_memory(given, 512 * MIB)
