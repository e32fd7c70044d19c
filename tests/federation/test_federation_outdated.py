"""Moves that meet a record, or a copy's options, which are out of date."""

import asyncio

import pytest
from federation_interruptions import InterruptedMoveError, copy_of_disk, interrupt_move, interrupt_switch, restart
from federation_world import bodies, never_exact, numbered, simulate, take_all

from raftq import InvalidArgument, QueueNotEmpty, QueueNotFound


async def assert_works(client, earlier):
    await client.send_many("q", numbered(120, 100), keys=numbered(20))
    assert sorted(map(int, bodies(await take_all(client)))) == [*range(earlier), *range(100, 120)]


@pytest.mark.parametrize(
    ("clusters", "moves", "is_exact"),
    [
        ("a", ["ab"], True),
        ("a", ["ab"], False),
        ("a", ["ab", "bc"], True),
        ("a", ["ab", "ba"], True),
        ("ac", ["ab"], True),
        ("ac", ["ab"], False),
        ("ac", ["ac"], False),
        ("ab", ["ac", "ba"], True),
    ],
)
def test_a_move_finds_the_parts_that_a_restored_home_cluster_has_forgotten(clusters, moves, is_exact, monkeypatch):
    if not is_exact:
        monkeypatch.setattr("raftq.federation.admin.obstacle", never_exact)

    async def scenario(world, client):
        await client.create_queue("q", clusters=list(clusters))
        await client.send_many("q", numbered(20), keys=numbered(20))
        disk = copy_of_disk(world, "h0")
        for source, to in moves:
            await client.move_queue("q", to, source=source)
        before = (await client._registry.fetch("q")).layout
        await restart(world, "h0", disk)
        async with world.client() as admin:
            source, to = moves[-1]
            assert await admin.move_queue("q", to, source=source if len(clusters) > 1 else None) == 0
            assert (await admin._registry.fetch("q")).layout == before
            await assert_works(admin, 20)

    simulate(scenario)


def test_a_move_that_a_restored_home_cluster_takes_for_unfinished_can_be_repeated(monkeypatch):
    monkeypatch.setattr("raftq.federation.admin.obstacle", never_exact)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(20))
        await interrupt_move(client, "copying")
        disk = copy_of_disk(world, "h0")
        await client.move_queue("q", "b")
        await restart(world, "h0", disk)
        async with world.client() as admin:
            await admin.move_queue("q", "b")
            await assert_works(admin, 20)

    simulate(scenario, members="ab")


def test_a_part_is_not_given_up_while_the_cluster_that_has_it_is_unregistered():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(20))
        disk = copy_of_disk(world, "h0")
        await client.add_cluster("c", world.url("c"))
        await client.move_queue("q", "c", source="a")
        await restart(world, "h0", disk)
        async with world.client() as admin:
            with pytest.raises(InvalidArgument, match="add that cluster first"):
                await admin.move_queue("q", "b")
            await admin.add_cluster("c", world.url("c"))
            await admin.move_queue("q", "b")
            await assert_works(admin, 20)

    simulate(scenario, members="ab", outsiders="c")


@pytest.mark.parametrize("republishes", [False, True])
@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_move_replaces_a_part_that_was_deleted(is_created_again, republishes):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        async with world.direct("a") as a, world.direct("b") as b:
            await a.send_many("q", numbered(5))
            await b.delete_queue("q")
            with pytest.raises(QueueNotFound):
                await client.move_queue("q", "c", source="b")
            if is_created_again:
                await b.create_queue("q")
        await client.move_queue("q", "b" if is_created_again else "a", source="b")
        assert (await client.get_queue("q")).clusters == (("a", "b") if is_created_again else ("a",))
        await assert_works(client, 5)

    simulate(scenario, republishes=republishes)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"message_ttl": 20}, {"message_ttl": None}),
        ({"max_message_bytes": 100}, {"max_message_bytes": 1_000}),
        ({"max_messages": 2, "overflow": "drop_oldest"}, {"max_messages": 100}),
        ({"retain_seconds": 20}, {"retain_seconds": None}),
        ({"delivery_limit": None, "labels": {"a": "1"}}, {"delivery_limit": 5, "labels": {"b": "2"}}),
        ({"visibility_timeout": 5, "on_expiry": "discard"}, {"visibility_timeout": 30, "on_expiry": "dead_letter"}),
        ({}, {"delivery_limit": None, "max_messages": 50, "dead_letter_queue": "dead", "protected": True}),
        ({"dead_letter_queue": "dead"}, {"dead_letter_queue": None, "partitions": 2}),
    ],
)
def test_a_copy_gets_the_options_that_its_source_has_got_during_the_move(before, after, monkeypatch):
    monkeypatch.setattr("raftq.federation.admin.obstacle", never_exact)
    sent = [body * 200 for body in numbered(5)]

    async def scenario(world, client):
        await client.create_queue("dead", clusters=["a"])
        await client.create_queue("q", clusters=["a"], **before)
        await interrupt_move(client, "switching")
        async with world.direct("a") as a:
            changed = await a.update_queue("q", **after)
            await a.send_many("q", sent)
        await client.move_queue("q", "b")
        await asyncio.sleep(25)
        assert sorted(bodies(await take_all(client))) == sent
        assert (await client.get_queue("q")).config == changed.config

    simulate(scenario, members="ab")


@pytest.mark.parametrize(
    ("limit", "lifted"),
    [({"message_ttl": 20}, {"message_ttl": None}), ({"max_message_bytes": 100}, {"max_message_bytes": 1_000})],
)
def test_a_move_copies_messages_unharmed_that_were_sent_while_a_limit_was_lifted(limit, lifted, monkeypatch):
    monkeypatch.setattr("raftq.federation.admin.obstacle", never_exact)
    sent = [body * 200 for body in numbered(6)]

    async def scenario(world, client):
        made = await client.create_queue("q", clusters=["a"], partitions=2, **limit)
        await interrupt_move(client, "copying")
        async with world.direct("a") as a:
            await a.update_queue("q", **lifted)
            await a.send_many("q", sent, keys=numbered(6))
            await a.update_queue("q", **limit)
        await client.move_queue("q", "b")
        await asyncio.sleep(25)
        assert sorted(bodies(await take_all(client))) == sent
        assert (await client.get_queue("q")).config == made.config

    simulate(scenario, members="ab")


def test_a_queue_stays_protected_although_an_interrupted_move_has_lifted_that_on_its_source(monkeypatch):
    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a"], protected=True)
        await interrupt_switch(client, monkeypatch, "delete")
        await client.move_queue("q", "b")
        assert (await client.get_queue("q")).config["protected"]

    simulate(scenario, members="ab", republishes=True)


@pytest.mark.parametrize("phase", ["copying", "switching"])
@pytest.mark.parametrize(
    ("limit", "lifted", "is_set_again"),
    [
        ({"message_ttl": 20}, {"message_ttl": None}, False),
        ({"message_ttl": 20}, {"message_ttl": 200}, True),
    ],
)
def test_a_merge_stops_before_it_shortens_the_life_of_a_message(limit, lifted, is_set_again, phase):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], **limit)
        await interrupt_move(client, phase)
        async with world.direct("a") as a, world.direct("b") as b:
            await a.update_queue("q", **lifted)
            await a.send_many("q", numbered(5))
            if is_set_again:
                await a.update_queue("q", **limit)
            with pytest.raises(InvalidArgument, match=f"{min(limit)} .* through the URL of cluster 'b'"):
                await client.move_queue("q", "b")
            await b.update_queue("q", **lifted)
        await client.move_queue("q", "b")
        await asyncio.sleep(25)
        assert bodies(await take_all(client)) == numbered(5)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("clusters", [["b"], ["a", "b"]])
def test_a_queue_that_a_restored_home_cluster_has_forgotten_is_adopted_from_its_clusters(clusters):
    async def scenario(world, client):
        disk = copy_of_disk(world, "h0")
        await client.create_queue("q", clusters=clusters)
        await client.send_many("q", numbered(20), keys=numbered(20))
        await restart(world, "h0", disk)
        async with world.client() as admin:
            await admin.create_queue("q", clusters=clusters)
            await assert_works(admin, 20)

    simulate(scenario)


def test_a_new_queue_leaves_a_members_own_queue_of_its_name_alone_and_warns(caplog):
    async def scenario(world, client):
        await client.create_queue("neighbor", clusters=["a"])
        async with world.direct("b") as b:
            await b.create_queue("q")
            await b.send("q", b"own")
            await client.create_queue("q", colocate_with="neighbor")
            assert await client.receive("q") == []
            assert [each.body for each in await b.receive("q")] == [b"own"]

    simulate(scenario)
    assert "the new queue 'q' leaves out the messages under that name on b;" in caplog.text


@pytest.mark.parametrize("is_sent_directly", [False, True])
def test_a_cancel_deletes_a_copy_only_if_it_has_nothing_but_copies(is_sent_directly, monkeypatch):
    async def interrupt(*_):
        raise InterruptedMoveError

    monkeypatch.setattr("raftq.federation.moves.republishing.RepublishingMove._switch", interrupt)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], partitions=2)
        await client.send_many("q", numbered(20), keys=numbered(20))
        with pytest.raises(InterruptedMoveError):
            await client.move_queue("q", "b")
        async with world.direct("b") as b:
            if is_sent_directly:
                await b.send("q", b"direct")
                with pytest.raises(QueueNotEmpty, match="is cancelled, but its copy on cluster 'b' is kept"):
                    await client.cancel_move("q")
                await b.send("q", b"later")
                assert {b"direct", b"later"} <= set(bodies(await take_all(b)))
            else:
                await client.cancel_move("q")
                assert list(await b.list_queues()) == []
        await assert_works(client, 20)

    simulate(scenario, members="ab", republishes=True)


@pytest.mark.parametrize("ending", ["finish", "cancel"])
def test_messages_sent_to_a_copy_before_it_has_subscriptions_are_delivered(ending):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(5))
        await interrupt_move(client, "copying")
        async with world.direct("b") as b:
            await b.send_many("q", numbered(8, 5))
            if ending == "finish":
                await client.move_queue("q", "b")
            else:
                with pytest.raises(QueueNotEmpty):
                    await client.cancel_move("q")
            assert sorted(bodies(await take_all(client) + await take_all(b))) == numbered(8)

    simulate(scenario, members="ab", republishes=True)


def test_a_part_that_cannot_be_followed_is_not_given_up_while_it_has_messages():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "c"])
        disk = copy_of_disk(world, "h0")
        for source, to in "ad", "db":
            await client.move_queue("q", to, source=source)
        await client.send_many("q", numbered(20), keys=numbered(20))
        await restart(world, "h0", disk)
        async with world.client() as admin, world.direct("b") as b:
            with pytest.raises(QueueNotEmpty, match="may have moved to b,"):
                await admin.move_queue("q", "c")
            rescued = await take_all(b)
            await admin.move_queue("q", "c")
            assert sorted(map(int, bodies(rescued + await take_all(admin)))) == list(range(20))

    simulate(scenario, members="abcd", republishes=True)
