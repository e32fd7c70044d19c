"""A batch can declare a gap in its producer's sequence numbers, so mirrors do not wait at removed offsets."""

import asyncio
from unittest.mock import patch

import pytest
from support.sparse_world import LOG, SparseWorld, fill, mirrored

from raftq.base.batch import encode, read_header
from raftq.base.wire import requests
from raftq.broker.queue.producing.admit import with_gap
from raftq.client.partitions import Columns
from raftq.client.producing.send_queue import SendQueue
from raftq.errors import Busy, ConnectionFailed, InvalidArgument, MessageTooLarge, ProtocolError
from raftq.federation.mirrors.mirror_comparison import MirrorComparison
from raftq.federation.mirrors.queue_mirror import producer_name
from raftq.federation.mirrors.republishing import RepublishingCopy

RUNS = 200
LEFT = list(range(1, 2 * RUNS, 2))


@pytest.fixture
def world():
    with SparseWorld("n1", "n2", "n3") as world:
        yield world


async def scatter(world, client):
    await client.create_queue("log", **LOG)
    await fill(client, 2 * RUNS)
    await world.remove(range(0, 2 * RUNS, 2))


async def sequences(client, name):
    queue = await client.current_queue(name)
    responses = client.raw_batches(queue, 0, await client.held(queue, 0))
    return [read_header(stored.data).sequence async for batches in responses for stored in batches]


def test_scattered_keys_take_no_more_commits_than_single_messages(world):
    async def commits_to_mirror(client, target):
        before = world.leading("log")[0].applied_index
        await mirrored(client, target)
        return world.leading("log")[0].applied_index - before

    async def scenario(client):
        await scatter(world, client)
        sparse = await commits_to_mirror(client, "copy")
        await client.delete_queue("log", force=True)
        await client.create_queue("log", **LOG)
        await fill(client, *[1] * RUNS)
        dense = await commits_to_mirror(client, "dense")
        assert sparse <= dense
        assert sparse < RUNS / 4

    world.play(scenario)


def test_the_comparison_and_locate_find_the_copies(world):
    async def scenario(client):
        await scatter(world, client)
        assert await mirrored(client) == LEFT
        source = client, await client.current_queue("log")
        target = client, await client.current_queue("copy")
        name = await producer_name(*source)
        copy = await RepublishingCopy(source, target, 0, name, lambda _count: None).open()
        assert copy.position == 2 * RUNS
        assert sorted(await copy.locate([0, 1, 100, 101, LEFT[-1]])) == [0, 50, RUNS - 1]
        comparison = MirrorComparison(source, target, partition=0, producer=copy.producer)
        findings, runs = await comparison.run(range(RUNS))
        assert findings == {"matched": RUNS}
        assert [run.source.start for run in runs] == LEFT

    world.play(scenario)


@pytest.mark.parametrize("fault", ["lost request", "lost reply", "refusal", "leader crash"])
def test_each_message_is_copied_once(world, fault):
    send = SendQueue._send
    on_response = SendQueue._on_response
    faults_at = {LEFT[0], LEFT[70], LEFT[-2]}

    def strikes(batch):
        is_due = batch.sequence in faults_at
        faults_at.discard(batch.sequence)
        return is_due

    def send_with_fault(outbox, batch, connection):
        if fault == "lost reply" or not strikes(batch):
            return send(outbox, batch, connection)
        if fault == "refusal":
            refusal = Busy("the group is busy", outcome="not_applied")
            loop = asyncio.get_running_loop()
            loop.call_soon(on_response, outbox, batch, outbox._generation, refusal)
        elif fault == "leader crash":
            if batch.sequence == LEFT[70]:
                crashing.append(world.leading("log")[0])
            return send(outbox, batch, connection)
        return True

    def respond_with_fault(outbox, batch, generation, reply):
        if fault == "lost reply" and strikes(batch):
            reply = ConnectionFailed("the connection was lost", outcome="unknown")
        on_response(outbox, batch, generation, reply)

    async def scenario(client):
        with (
            patch.object(SendQueue, "_send", send_with_fault),
            patch.object(SendQueue, "_on_response", respond_with_fault),
        ):
            assert await mirrored(client) == LEFT
        assert await sequences(client, "copy") == LEFT

    crashing = []
    world.play(lambda client: scatter(world, client))
    until = world.until

    def crash_and_wait(predicate, seconds):
        until(lambda: crashing, 60)
        world.kill(next(n for n, node in world.nodes.items() if node.host.groups[1] in crashing))
        until(predicate, seconds)

    with patch.object(world, "until", crash_and_wait if fault == "leader crash" else until):
        world.play(scenario)
    assert not faults_at


def test_no_batch_passes_one_that_was_refused(world):
    async def scenario(client):
        await client.create_queue("copy", retain="log", max_message_bytes=100)
        queue = await client.current_queue("copy")
        writer = await client.writer(queue, 0, "job")
        for body in (b"a", bytes(101), b"c"):
            writer.write(Columns([body]), gap=5)
        with pytest.raises(MessageTooLarge):
            await writer.flush()
        await asyncio.sleep(1)
        assert (await client.writer(queue, 0, "job")).first_sequence == 6
        assert await sequences(client, "copy") == [5]

    world.play(scenario)


@pytest.mark.parametrize(("producer", "sequence"), [(0, 5), (7, 4), (7, 2**64 - 1)])
def test_an_impossible_gap_is_refused(producer, sequence):
    data = encode([b"a"], queue=1, partition=0, producer=producer, sequence=sequence, times=1)
    with pytest.raises(InvalidArgument):
        with_gap(b"", read_header(data), 5)


def test_a_gap_survives_the_wire_and_a_malformed_one_is_refused():
    publish = requests.Publish(requests.ACKS_QUORUM, 7, b"a batch", gap=2**40)
    body = b"".join(requests.encode_publish(publish))
    assert requests.decode_publish(memoryview(body)) == publish
    for malformed in (body[:12], body[:16], body[:8] + bytes(8) + b"a batch"):
        with pytest.raises(ProtocolError):
            requests.decode_publish(memoryview(malformed))
