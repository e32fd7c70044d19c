"""A part whose target has a part already is closed to sends until it is consumed, or the move is refused."""

import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all, under_load, until

import raftq
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror


async def assert_refused(client, reason, call):
    """The call is refused, and has changed nothing."""
    before = await client._registry.list_queues(), await client._registry.list_clusters()
    with pytest.raises(raftq.InvalidArgument, match=reason):
        await call
    assert (await client._registry.list_queues(), await client._registry.list_clusters()) == before


async def clusters_of(client, queue="q"):
    return "".join((await client.get_queue(queue)).clusters)


@pytest.mark.parametrize("to", "bc")
@pytest.mark.parametrize("options", [{}, {"protected": True}])
def test_a_closed_part_is_consumed_and_then_deleted(options, to):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], **options)
        await client.send_many("q", numbered(20), keys=numbered(20))
        closed = "a" if to == "b" else "b"
        for _ in range(2):
            assert (await client.move_queue("q", to)).closed == (closed,)
        assert [each["closed"] for each in (await client.status())["queues"]] == [[closed]]
        receipts = await client.send_many("q", numbered(40, 20), keys=numbered(20))
        assert {each.cluster for each in receipts} == {to}
        assert sorted(map(int, bodies(await take_all(client)))) == list(range(40))
        assert (await client.move_queue("q", to)).closed == ()
        assert await clusters_of(client) == to
        async with world.direct(closed) as direct:
            assert await direct.list_queues() == []

    simulate(scenario)


@pytest.mark.parametrize("state", ["in_flight", "delayed", "dead", "other_subscription"])
def test_every_unfinished_message_keeps_a_closed_part(state):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        if state == "other_subscription":
            await client.subscribe("q", "slow")
        async with world.direct("a") as a:
            await a.send("q", b"kept", delay=60 if state == "delayed" else None)
            taken = await a.receive("q")
            if state == "dead":
                await a.nack(taken, reject=True)
            elif state == "other_subscription":
                await a.ack(taken)
            assert (await client.move_queue("q", "b")).closed == ("a",)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("ordering", ["arrival", "key"])
def test_a_message_sent_just_before_the_deletion_keeps_the_part(ordering, monkeypatch):
    call, late = ClusterClient.call, [b"late"]

    async def racing(self, request):
        if request["do"] == "delete_queue" and late:
            await self.send("q", late.pop(), key=b"k")
        return await call(self, request)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], ordering=ordering, protected=True)
        if ordering == "key":
            await assert_refused(client, "break its ordering", client.move_queue("q", "b"))
        else:
            assert (await client.move_queue("q", "b")).closed == ("a",), "the part was deleted with a message"
        async with world.direct("a") as a:
            assert (await a.get_queue("q")).config["protected"]
        assert bodies(await take_all(client)) == [b"late"]

    monkeypatch.setattr(ClusterClient, "call", racing)
    simulate(scenario, members="ab")


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("is_keyed", [False, True])
def test_closing_under_load_delivers_each_message_once(is_keyed, seed):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])

        async def is_gone():
            return not (await mover.move_queue("q", "b")).closed

        async with world.client("mover") as mover, under_load(client, client, keyed=is_keyed) as load:
            await until(is_gone)
        assert load.duplicates == 0
        assert await clusters_of(client) == "b"

    simulate(scenario, members="ab", seed=seed)


@pytest.mark.parametrize("to", "bc")
@pytest.mark.parametrize("prefer", ["order", "availability"])
def test_a_part_with_dedup_ids_is_not_closed(prefer, to):
    async def scenario(world, client):
        async def send():
            return [await client.send("q", b"100", dedup_id=f"invoice-{number}") for number in range(20)]

        await client.create_queue("q", clusters=["a", "b"], dedup_window="1h", prefer=prefer)
        await send()
        await take_all(client)
        await assert_refused(client, "forget its dedup ids", client.move_queue("q", to))
        await client.move_queue("q", "c", source="a")
        assert all(each.duplicate for each in await send())
        await client.update_queue("q", dedup_window=None)
        await client.move_queue("q", "c")
        assert await clusters_of(client) == "c"

    simulate(scenario)


@pytest.mark.parametrize(
    "options", [{"ordering": "key"}, {"max_in_flight_per_key": 1}, {"delivery_rate_per_key": 100}], ids=min
)
def test_a_part_whose_keys_must_stay_together_is_given_up_only_when_empty(options):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], **options)
        await client.send_many("q", numbered(20), keys=numbered(20))
        await assert_refused(client, f"break its {min(options)}", client.move_queue("q", "b"))
        await assert_refused(client, f"break its {min(options)}", client.drain_cluster("a"))
        assert len(await take_all(client)) == 20
        await client.remove_cluster("a")
        await client.send_many("q", numbered(20), keys=numbered(20))
        assert {each.cluster for each in await take_all(client)} == {"b"}

    simulate(scenario, members="ab")


@simulated
async def test_a_part_is_not_closed_while_its_readers_would_miss_messages(world, client):
    await client.create_queue("log", clusters=["a", "b"], retain="log")
    await assert_refused(client, "the log's history", client.move_queue("log", "b"))
    await client.create_queue("q", clusters=["a", "b"])
    async with world.direct("a") as a, world.direct("c") as c:
        await Mirror(a, c, "q", "copy").run(once=True)
        await assert_refused(client, "leave its mirror", client.move_queue("q", "b"))
        await client.create_queue("copy", clusters=["c"])
        await assert_refused(client, "mirror's target", client.move_queue("copy", "b"))
        await Mirror(a, c, "q", "copy").remove()
        await a.subscribe("q", "local")
    await assert_refused(client, "subscription 'local'", client.move_queue("q", "b"))


@simulated
async def test_a_drain_prefers_a_cluster_without_a_part(world, client):
    await client.create_queue("q", clusters=["a", "b"], ordering="key", dedup_window="1h")
    await client.create_queue("load", clusters=["c"], partitions=8)
    await client.send_many("q", numbered(20), keys=numbered(20))
    assert await client.drain_cluster("a") == {"q": "c"}
    assert len(await take_all(client)) == 20


def test_a_drain_moves_what_it_can_and_fails_until_the_closed_parts_are_consumed():
    async def scenario(world, client):
        await client.create_queue("dead", clusters=["a"])
        await client.create_queue("q", clusters=["a", "b"], dead_letter_queue="dead")
        await client.create_queue("single", clusters=["a"])
        await client.send_many("q", numbered(4))
        with pytest.raises(raftq.QueueNotEmpty, match="closed its parts of q to sends"):
            await client.drain_cluster("a")
        assert [await clusters_of(client, each) for each in ("dead", "q", "single")] == ["ab", "ab", "b"]
        with pytest.raises(raftq.QueueNotEmpty):
            await client.remove_cluster("a")
        assert len(await take_all(client)) == 4
        assert await client.drain_cluster("a") == {"q": "b", "dead": "b"}
        await client.remove_cluster("a")

    simulate(scenario, members="ab")


def test_a_repetition_completes_a_closing_that_stopped_after_the_deletion():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(4))
        await client.move_queue("q", "b")
        await take_all(client)
        async with world.direct("a") as a:
            await a.delete_queue("q")
        await client.remove_cluster("a")
        assert await clusters_of(client) == "b"

    simulate(scenario, members="ab")
