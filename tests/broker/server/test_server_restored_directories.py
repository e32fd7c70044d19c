"""The nodes' directories go back to a copy, while a client lives on with the ids of the lost time."""

import asyncio
from contextlib import suppress

import pytest
from support.server_world import SHORT_LOGS

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.client.client import AsyncClient
from raftq.errors import QueueNotFound, SessionExpired, StaleReceipt, TransactionAborted
from raftq.sim.environment.loop import SimLoop
from raftq.sim.operators.site import SimSite

ONE = ("n1",)
THREE = ("n1", "n2", "n3")


class Story:
    """A cluster with a copy of its directories, and two programs: `shop` outlives the restore."""

    def __init__(self, site):
        self.site = site
        self.shop = self._client("shop")
        self.other = self._client("other")

    def _client(self, host):
        _, environment = self.site.machine(host).start()
        return AsyncClient(self.site.url, outside=environment)

    async def copy(self):
        nodes = self.site.nodes
        self.site.kill(*nodes)
        self._copies = {name: self.site.copy(name) for name in nodes}
        await self.start()

    def put_back(self):
        self.site.kill(*self.site.nodes)
        for name, files in self._copies.items():
            self.site.restore(name, files)

    async def start(self):
        self.site.start(*self.site.nodes)
        await self.site.until("the cluster", self.site.is_settled)

    async def restore(self):
        self.put_back()
        await self.start()

    async def lose_to(self, name, **options):
        """Restore, and let the other program create a queue that gets the id of the shop's `cards`."""
        lost = await self.shop.describe_queue("cards")
        await self.restore()
        assert (await self.other.create_queue(name, **options)).id == lost.id
        await self.other.send(name, b"theirs")

    async def stored(self, name):
        return [bytes(each.body) async for each in self.other.reader(name, follow=False)]


def play(scenario, nodes=ONE, level=FEATURE_LEVEL):
    loop = SimLoop(seed=1)
    site = SimSite(loop, 1, SHORT_LOGS)
    site.setup = site.setup._replace(level=level)

    async def whole():
        site.bootstrap(nodes, groups=1)
        site.start(*nodes)
        await site.until("the cluster", site.is_settled)
        await site.call("a queue", lambda client: client.create_queue("kept", retain="log"))
        story = Story(site)
        await story.copy()
        async with story.shop, story.other:
            await story.shop.create_queue("cards", retain="log")
            await scenario(story)

    try:
        task = loop.create_task(whole())
        loop.run_until_true(task.done, limit=600_000_000)
        task.result()
    finally:
        loop.close()


async def send(shop):
    await shop.send("cards", b"card")
    return lambda: shop.send("cards", b"card")


async def produce(shop):
    producer = await shop.producer("cards", name="till").open()
    await producer.send(b"card")
    return lambda: producer.send(b"card")


async def receive(shop):
    await shop.receive("cards")
    return lambda: shop.receive("cards", wait=1)


async def lease(shop):
    await shop.lease("cards")
    return lambda: shop.lease("cards")


async def append(shop):
    await shop.append("cards", [b"card"])
    return lambda: shop.append("cards", [b"card"])


async def transact(shop):
    async def commit():
        async with shop.transaction() as transaction:
            await transaction.send("cards", b"card")

    await commit()
    return commit


async def read(shop):
    reader = await shop.reader("cards").open()
    return lambda: anext(reader)


async def cancel(shop):
    receipt = await shop.send("cards", b"card", delay=60)
    return lambda: shop.cancel("cards", receipt)


@pytest.mark.parametrize("level", [LOWEST_LIVE_LEVEL, FEATURE_LEVEL])
@pytest.mark.parametrize("prepare", [send, produce, receive, lease, append, transact, read, cancel])
def test_a_request_does_not_reach_the_queue_that_has_its_id_now(prepare, level):
    async def scenario(story):
        request = await prepare(story.shop)
        await story.lose_to("newsletter", retain="log")
        with pytest.raises(QueueNotFound):
            await request()
        assert await story.stored("newsletter") == [b"theirs"]
        (message,) = await story.other.receive("newsletter")
        assert message.delivery_count == 1

    play(scenario, level=level)


def test_a_batch_in_flight_is_not_resent_to_another_queue():
    async def scenario(story):
        await story.shop.send("cards", b"card 1")
        story.site.fabric.partition(["shop"], THREE)
        sending = asyncio.ensure_future(story.shop.send("cards", b"card 2"))
        await story.restore()
        await story.other.create_queue("newsletter", retain="log")
        story.site.fabric.heal()
        with pytest.raises(QueueNotFound):
            await sending
        assert await story.stored("newsletter") == []

    play(scenario, THREE)


@pytest.mark.parametrize("nodes", [ONE, THREE])
def test_a_client_finds_its_queue_under_another_id(nodes):
    async def scenario(story):
        await story.shop.send("cards", b"card 1")
        await story.shop.ack(await story.shop.receive("cards"))
        await story.lose_to("newsletter", retain="log")
        await story.other.create_queue("cards")
        await story.shop.send("newsletter", b"ours")
        await story.shop.send("cards", b"card 2")
        assert [bytes(each.body) for each in await story.shop.receive("cards", wait=1)] == [b"card 2"]
        assert await story.stored("newsletter") == [b"theirs", b"ours"]

    play(scenario, nodes)


@pytest.mark.parametrize("level", [LOWEST_LIVE_LEVEL, FEATURE_LEVEL])
def test_a_queue_with_the_same_name_and_id_is_another_queue(level):
    async def scenario(story):
        await story.shop.send("cards", b"card 1")
        reader = await story.shop.reader("cards").open()
        await anext(reader)
        await story.lose_to("cards", retain="log")
        await story.shop.send("cards", b"card 2")
        assert await story.stored("cards") == [b"theirs", b"card 2"]
        with pytest.raises(QueueNotFound):  # It would skip the first message.
            await anext(reader)

    play(scenario, level=level)


def test_a_send_to_a_surviving_queue_is_not_taken_for_a_duplicate():
    async def scenario(story):
        await story.shop.send("kept", b"same")
        await story.copy()
        await story.shop.send("kept", b"same")
        await story.restore()
        await story.shop.send("kept", b"same")
        assert await story.stored("kept") == [b"same", b"same"]

    play(scenario)


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize(
    ("name", "level"), [("newsletter", LOWEST_LIVE_LEVEL), ("newsletter", FEATURE_LEVEL), ("cards", FEATURE_LEVEL)]
)
def test_an_ack_does_not_settle_the_delivery_that_has_its_numbers_now(name, level, in_transaction):
    async def ack(shop, message):
        if not in_transaction:
            return await shop.ack(message)
        async with shop.transaction() as transaction:
            return await transaction.ack(message)

    async def scenario(story):
        await story.shop.send("cards", b"card")
        (ours,) = await story.shop.receive("cards")
        story.site.fabric.partition(["shop"], ONE)
        await story.restore()
        await story.other.create_queue(name, retain="log")
        await story.other.send(name, b"theirs")
        (theirs,) = await story.other.receive(name)
        assert (theirs.receipt.delivery, theirs.offset) == (ours.receipt.delivery, ours.offset)
        assert (theirs.receipt.session == ours.receipt.session) == (level == LOWEST_LIVE_LEVEL)
        story.site.fabric.heal()
        with pytest.raises((StaleReceipt, TransactionAborted, QueueNotFound, SessionExpired)):
            await ack(story.shop, ours)
        with suppress(StaleReceipt):  # At level 9, the shop may have requeued it.
            await theirs.nack()
        (again,) = await story.other.receive(name, wait=5)
        assert bytes(again.body) == b"theirs"

    play(scenario, level=level)


def test_a_reconnect_costs_one_lookup_for_each_queue_in_use(monkeypatch):
    async def scenario(story):
        shop = story.shop
        for number in range(10):
            await shop.create_queue(f"idle-{number}")
            await shop.send(f"idle-{number}", b"once")
        await shop.create_queue("busy", partitions=8)
        await shop.send_many("busy", [b"first"] * 8, keys=[b"%d" % each for each in range(8)])
        await story.copy()
        looked_up = []
        control = shop._router._control

        async def counting(connection, request, seconds, **options):
            looked_up.append(request.get("queue"))
            return await control(connection, request, seconds, **options)

        monkeypatch.setattr(shop._router, "refresh_soon", lambda _: None)
        monkeypatch.setattr(shop._router, "_control", counting)
        for _ in range(3):
            await shop.send_many("busy", [b"next"] * 8, keys=[b"%d" % each for each in range(8)])
            await shop.ack(await shop.receive("busy", max_messages=8))
        assert [name for name in looked_up if name] == ["busy"]

    play(scenario)
