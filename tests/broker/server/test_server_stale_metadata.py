"""A node whose metadata may be stale neither denies that a queue exists nor calls a list complete."""

import asyncio
import pickle
from contextlib import nullcontext, suppress
from functools import partial

import pytest
from support.server_world import CLIENT_PORT, NAMES, ServerCluster

from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.results import Listing, require_complete
from raftq.client.transport.routing import Router
from raftq.errors import AccessDenied, Busy, NoQuorum, QueueNotFound, RaftqError
from raftq.jobs.calls.log_setup import may_exist


def run_at(world, name, scenario, **options):
    """Run a scenario with a new client whose URL names one node."""

    async def whole():
        url = f"raftq://{name}:{CLIENT_PORT}"
        async with AsyncClient(url, outside=world.client_environment, **options) as client:
            return await scenario(client)

    task = world.client_process.spawn(whole())
    world.until(task.done, 120)
    return task.result()


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world


@pytest.fixture
def leader(world):
    """The metadata leader of a cluster with the queues "dead" and "reused"."""

    async def create(client):
        await client.create_queue("dead")
        await client.create_queue("reused")

    world.carry_out(create)
    world.run(3)
    return world.leader(0)


@pytest.fixture
def follower(leader):
    return next(name for name in NAMES if name != leader)


@pytest.fixture
def released_client(monkeypatch):
    """Make clients take the first response, as those up to release 0.8.0 do."""

    async def nobody(*_):
        return None

    monkeypatch.setattr(Router, "_ask_others", nobody)


def record_requests(client):
    requests, call = [], client._router.call

    def recording(request, *arguments, **options):
        requests.append(request)
        return call(request, *arguments, **options)

    client._router.call = recording
    return requests


async def change(client):
    await client.create_queue("new")
    await client.delete_queue("reused")
    await client.create_queue("reused")
    await client.send("reused", b"x", key=b"k")
    async with client.reader("reused", cursor="audit") as reader:
        await anext(reader)
        await reader.commit()
    await client.nack(await client.receive("reused"), reject=True)


async def listed(client):
    for found in await asyncio.gather(client.list_queues(), client.queue_stats()):
        assert sorted(each.name for each in require_complete(found)) == ["dead", "new", "reused"]


async def named(client):
    assert await may_exist(client, "new")


async def produced(client):
    async with client.producer("reused") as producer:
        receipt = await producer.send(b"x")
    assert receipt.queue_id == (await client.get_queue("reused")).id


async def sent(client):
    for name in "reused", "new":
        await client.send(name, b"x")
        assert len(await client.receive(name, wait=5)) == 1


async def administered(client):
    await client.drop_cursor("reused", "reader")
    assert await client.purge_queue("reused") == 0


async def cursors_listed(client):
    assert list(await client.cursors("reused")) == ["audit"]


async def keys_listed(client):
    assert await client.largest_keys("reused") == []


async def letters_listed(client):
    assert len(await client.dead_letters("reused")) == 1


SCENARIOS = [listed, named, produced, sent, administered, cursors_listed, keys_listed, letters_listed]


@pytest.mark.usefixtures("released_client")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_restarted_node_catches_up_first(world, leader, follower, scenario):
    world.kill(follower)
    run_at(world, leader, change)
    world.isolate(follower)
    world.start(follower)
    world.loop.call_later(0.3, world.fabric.heal)
    run_at(world, follower, scenario, dead_letter_queue="dead")


@pytest.mark.usefixtures("released_client")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_lagging_node_leaves_it_to_the_leader(world, leader, follower, scenario, monkeypatch):
    replica = world.group(follower, 0)
    step = type(replica).step

    def step_without_entries(group, message):
        if group is not replica or not getattr(message, "entries", None):
            step(group, message)

    monkeypatch.setattr(type(replica), "step", step_without_entries)
    world.isolate(follower)
    run_at(world, leader, change)
    world.fabric.heal()
    world.until(lambda: len(world.nodes[follower].host.links.up()) == 2)
    world.run(0.5)
    assert world.nodes[follower].metadata.machine.queue_by_name("new") is None
    world.loop.call_later(3, setattr, type(replica), "step", step)
    run_at(world, follower, scenario, dead_letter_queue="dead")


@pytest.mark.parametrize("scenario", [listed, named, produced, sent])
def test_a_client_gets_past_a_node_that_is_cut_off(world, leader, follower, scenario):
    world.isolate(follower)
    run_at(world, leader, change)
    run_at(world, follower, scenario, dead_letter_queue="dead")


@pytest.mark.parametrize("has_quorum", [False, True])
@pytest.mark.parametrize("scenario", [cursors_listed, keys_listed, letters_listed])
def test_a_node_that_missed_a_deletion_does_not_read_the_former_queue(
    world, leader, follower, scenario, has_quorum, monkeypatch
):
    """Only the metadata group is cut off, so the node reaches the group that had the former queue."""
    deaf = [world.group(follower, 0)]
    kind = type(deaf[0])
    step = kind.step
    monkeypatch.setattr(kind, "step", lambda group, message: group in deaf or step(group, message))
    world.isolate(follower)
    run_at(world, leader, change)
    world.fabric.heal()
    deaf += [world.group(name, 0) for name in NAMES]
    world.run(3)
    if has_quorum:
        world.loop.call_later(3, deaf.clear)
    # Without a quorum, the client may or may not find a node that knows the present queue.
    with nullcontext() if has_quorum else suppress(Busy):
        run_at(world, follower, scenario, timeout=10)


@pytest.mark.parametrize(
    "call", [ops.METADATA(queue="new"), ops.DESCRIBE_QUEUE(name="new"), ops.QUEUE_STATS(name="new")]
)
def test_a_leader_needs_a_quorum_to_deny_a_queue(world, leader, call):
    async def scenario(client):
        with pytest.raises(QueueNotFound):
            await client._call(call)
        for name in NAMES:
            world.isolate(name)
        with pytest.raises(RaftqError) as raised:
            await client._call(call)
        assert raised.value.retriable

    run_at(world, leader, scenario, timeout=3)


@pytest.mark.parametrize("is_silent", [False, True])
def test_listings_without_a_quorum_are_prompt_and_marked(world, leader, is_silent):
    for name in NAMES:
        if name != leader:
            (world.isolate if is_silent else world.kill)(name)

    async def scenario(client):
        for seconds in 2.0, 0.1:
            async with asyncio.timeout(seconds):
                found = await ControlRequests(client).known_queues()
            assert len(found) == 2
            with pytest.raises(NoQuorum, match="possibly incomplete"):
                require_complete(found)
            await asyncio.sleep(10)
        for listing in client.list_queues, client.queue_stats, partial(client.cluster.standbys, fresh=False):
            with pytest.raises(NoQuorum, match="possibly incomplete"):
                await listing()
        assert await may_exist(client, "reused")
        with pytest.raises(NoQuorum):
            await may_exist(client, "new")

    run_at(world, leader, scenario)


def test_known_queues_work_while_only_the_metadata_has_no_quorum(world, leader, monkeypatch):
    kind = type(world.group(leader, 0))
    step = kind.step
    monkeypatch.setattr(kind, "step", lambda group, message: group.group and step(group, message))

    async def scenario(client):
        await client.send("reused", b"x")
        [message] = await client.receive("reused", wait=1)
        await message.ack()
        assert (await client.describe_queue("reused")).depth == 0
        assert len(await client.queue_stats("reused")) == 1
        with pytest.raises(NoQuorum, match="possibly incomplete"):
            await client.list_queues()

    for name in NAMES:
        run_at(world, name, scenario, timeout=2)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_short_timeouts_work_from_the_start_of_an_outage(world, follower, is_restarted):
    world.isolate(follower)
    for name in NAMES:
        if name != follower or is_restarted:
            world.kill(name)
    if is_restarted:
        world.start(follower)
        world.run(0.2)

    async def scenario(client):
        assert (await client._router.queue("reused", client.timeout)).name == "reused"
        assert (await ControlRequests(client).known_queues()).possibly_incomplete

    for timeout in 0.2, 0.5, 1:
        run_at(world, follower, scenario, timeout=timeout)


def test_a_pickled_listing_keeps_its_mark():
    marked = pickle.loads(pickle.dumps(Listing([1], possibly_incomplete=True)))
    assert (marked, marked.possibly_incomplete) == ([1], True)


def test_another_field_called_unconfirmed_is_no_mark(world, leader):
    async def scenario(client):
        await client._router.learn_nodes(5)
        asked = []

        async def control(connection, *_, **__):
            asked.append(connection.node)
            return {"unconfirmed": ["east"]}

        client._router._control = control
        await client._call(ops.SHARD_STATE())
        assert asked == [leader]

    run_at(world, leader, scenario)


@pytest.mark.parametrize("delays", [(2, 3), (3, 0)])
def test_the_newer_of_two_overlapping_refreshes_counts(world, leader, delays):
    async def scenario(client):
        router, call, pauses = client._router, client._router.call, list(delays)
        await router.queue("reused", 5)

        async def with_slow_responses(*arguments):
            reply = await call(*arguments)
            await asyncio.sleep(pauses.pop(0) if pauses else 0)
            return reply

        router.call = with_slow_responses
        router.refresh_soon("reused")
        await asyncio.sleep(0.5)
        await call(ops.UPDATE_QUEUE(name="reused", config={"max_message_bytes": 2_000}), 5)
        assert (await router.queue("reused", 5, refresh=True)).max_message_bytes == 2_000
        await asyncio.sleep(3)
        assert router.known("reused").max_message_bytes == 2_000

    run_at(world, leader, scenario)


def test_listings_share_confirmations_and_background_refreshes_need_none(world, follower, monkeypatch):
    calls, operations = world.nodes[follower].calls, []
    send = calls.send

    def recording(fields, *arguments, **options):
        operations.append(fields["do"])
        send(fields, *arguments, **options)

    async def refresh(client):
        client._router.refresh_soon("reused")
        await asyncio.sleep(1)
        assert client._router.known("reused")

    monkeypatch.setattr(calls, "send", recording)
    run_at(world, follower, refresh)
    assert "metadata_version" not in operations
    run_at(world, follower, lambda client: asyncio.gather(*(client.list_queues() for _ in range(200))))
    assert 1 <= operations.count("metadata_version") <= 5


def test_concurrent_lookups_share_a_request_that_outlives_its_first_caller(world, leader):
    async def scenario(client):
        router, requests = client._router, record_requests(client)
        for lookup in (
            lambda: router.queue("reused", 5),
            lambda: router.queue("reused", 5, refresh=True),
            lambda: router.current_queue("reused", 5),
        ):
            first, *others = [asyncio.create_task(lookup()) for _ in range(200)]
            await asyncio.sleep(0)
            first.cancel()
            assert {each.name for each in await asyncio.gather(*others)} == {"reused"}
        assert len(requests) == 3

    run_at(world, leader, scenario)


def test_a_late_caller_does_not_take_an_earlier_denial(world, leader):
    async def scenario(client):
        router, call = client._router, client._router.call

        async def with_slow_denials(*arguments):
            try:
                return await call(*arguments)
            except QueueNotFound:
                await asyncio.sleep(3)
                raise

        router.call = with_slow_denials
        early = asyncio.create_task(router.queue("new", 10))
        await asyncio.sleep(1)
        await client.create_queue("new")
        assert (await router.queue("new", 10)).name == "new"
        with pytest.raises(QueueNotFound):
            await early

    run_at(world, leader, scenario)


def test_a_retry_sends_the_labels_that_were_given(world, leader):
    async def scenario(client):
        labels = {"team": "given"}
        world.kill(leader)
        calls = asyncio.gather(client.update_labels("reused", labels), client.create_queue("new", labels=labels))
        await asyncio.sleep(0)
        labels["team"] = "overwritten"
        await calls
        for name in "reused", "new":
            assert (await client.get_queue(name)).options["labels"] == {"team": "given"}

    async def knowing_all_nodes(client):
        await client._router.learn_nodes(5)
        await scenario(client)

    run_at(world, leader, knowing_all_nodes)


def test_a_cancellation_that_fails_halfway_has_an_unknown_outcome(world, leader):
    async def scenario(client):
        receipts = await client.send_many("reused", [b"x"] * 1_001, delay=600)
        call = client._router.call

        async def refusing_the_last(request, *arguments, **options):
            if len(request.get("offsets", ())) == 1:
                raise AccessDenied
            return await call(request, *arguments, **options)

        client._router.call = refusing_the_last
        for chosen, outcome in (receipts[0], "not_applied"), (receipts, "unknown"):
            with pytest.raises(AccessDenied) as raised:
                await client.cancel("reused", chosen)
            assert raised.value.outcome == outcome

    run_at(world, leader, scenario)
