"""The nodes' directories go back to a copy, while a client lives on with the ids of the lost time."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from support.server_world import SHORT_LOGS

from raftq.base.jumps import FIRST_FLOOR
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.broker.server.replicas import floors, recover, relocation
from raftq.client.client import AsyncClient
from raftq.errors import QueueNotFound, SessionExpired, StaleReceipt, TransactionAborted, UnsupportedVersion
from raftq.log.host import identity as identities
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.operators.recovery_runbooks import offline, recover_groups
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

    async def mark(self, *names):
        """Run `raftq cluster restored` on these stopped nodes."""
        for name in names:
            await offline(self.site.machine(name), lambda environment: floors.mark_restored([environment]))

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


async def consume(shop):
    consumer = await shop.consumer("cards").__aenter__()
    return lambda: anext(consumer)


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
@pytest.mark.parametrize("prepare", [send, produce, receive, consume, lease, append, transact, read, cancel])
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


# --- Jumps -------------------------------------------------------------------------------------


async def lose_a_reminder(story):
    """Send a message to each queue, and stop the nodes with directories from before that."""
    receipts = {name: await story.shop.send(name, b"Bob", delay=3_600) for name in ("kept", "cards")}
    story.put_back()
    return receipts


async def check_jumped(client, lost):
    """The surviving queue and the one that is created again both go on above the lost time."""
    await client.create_queue("cards", retain="log", exist_ok=True)
    for name, bob in lost.items():
        carol = await client.send(name, b"Carol", delay=3_600)
        assert carol.offset > max(bob.offset, FIRST_FLOOR)
        assert await client.cancel(name, [(bob.partition, bob.offset)]) == 0


@pytest.mark.parametrize(
    ("nodes", "marked"),
    [(ONE, ONE), (ONE, ONE + ONE), (THREE, THREE), (THREE, ("n1", "n2")), (THREE, ("n2", "n3"))],
    ids=["alone", "twice", "all", "without n3", "without n1"],
)
def test_no_send_precedes_the_jump(nodes, marked):
    async def scenario(story):
        lost = await lose_a_reminder(story)
        await story.mark(*marked)
        story.site.start(*nodes)
        await check_jumped(story.shop, lost)

    play(scenario, nodes)


def test_groups_jump_when_the_only_marked_node_connects():
    async def scenario(story):
        site = story.site
        lost = await lose_a_reminder(story)
        await story.mark("n3")
        site.start("n1", "n2")
        assert (await story.other.send("kept", b"early")).offset == 0
        site.start("n3")
        await site.until("n3", lambda: "n3" in site.servers)
        floor, groups = site.servers["n3"].host.identity.floor, site.servers["n1"].host.groups
        await site.until("the jumps", lambda: not any(floors.jump_command(each, floor) for each in groups.values()))
        await check_jumped(story.shop, lost)
        assert await story.stored("kept") == [b"early", b"Carol"]

    play(scenario, THREE)


def test_one_copy_is_restored_twice():
    async def scenario(story):
        lost = await lose_a_reminder(story)
        for _ in range(2):
            await story.mark(*ONE)
            await story.start()
            await check_jumped(story.shop, lost)
            lost = await lose_a_reminder(story)

    play(scenario)


def test_a_restart_does_not_jump_again():
    async def scenario(story):
        story.put_back()
        await story.mark(*THREE)
        await story.start()
        first = await story.shop.send("kept", b"first")
        await story.copy()
        assert (await story.shop.send("kept", b"second")).offset == first.offset + 1

    play(scenario, THREE)


def test_below_level_10_the_command_says_why_it_cannot_help():
    async def scenario(story):
        story.put_back()
        with pytest.raises(UnsupportedVersion, match="feature level 9, where offsets cannot jump"):
            await story.mark(*ONE)
        await story.start()

    play(scenario, level=LOWEST_LIVE_LEVEL)


def test_a_relocated_copy_jumps():
    async def scenario(story):
        lost = await lose_a_reminder(story)

        def relocate(environment):
            members = identities.stored(environment.disk, boot=environment.boot).members
            return relocation.relocate(environment, members, lambda _before, _after: True)

        await offline(story.site.machine("n1"), relocate)
        before, after = await offline(story.site.machine("n1"), relocate)
        assert before == after
        story.site.start("n1")
        await story.site.call("the jumps", partial(check_jumped, lost=lost))

    play(scenario)


def test_a_recovered_cluster_jumps():
    async def scenario(story):
        lost = await lose_a_reminder(story)
        await offline(story.site.machine("n1"), partial(recover_groups, groups=[0, 1], rejoins=False))
        story.site.start("n1")
        await story.site.call("the jumps", partial(check_jumped, lost=lost))

    play(scenario)


@pytest.mark.parametrize("level", [LOWEST_LIVE_LEVEL, FEATURE_LEVEL])
def test_a_recovery_of_one_group_jumps_or_warns(level):
    def decide(environment):
        return recover.decide(environment, *recover.examine(environment), [1])

    async def scenario(story):
        story.put_back()
        decision = await offline(story.site.machine("n1"), decide)
        story.site.start("n1")  # The start finishes it.
        receipt = await story.shop.send("kept", b"new")
        is_reused = level == LOWEST_LIVE_LEVEL
        assert (receipt.offset == 0, decision.voids_versions, bool(decision.positions_warning)) == (is_reused,) * 3
        assert (await story.shop.create_queue("next")).id == 2  # The metadata has not gone back.

    play(scenario, level=level)
