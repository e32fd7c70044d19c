"""A simulated cluster's workload that notes, from the client's side, what happened to each delivery."""

import asyncio
import random
from dataclasses import dataclass
from datetime import UTC, datetime

from support.server_moves import groups_of, move
from support.server_world import CLIENT_PORT, SECOND

from raftq.client.client import AsyncClient

LIMIT = 3
BACKOFF = 2
SHORT_VISIBILITY = 0.5
SUBSCRIPTIONS = ("default", "audit")


@dataclass
class Noted:
    """One delivery. Times are seconds since 1970, and backoff has jitter, so the due time is a range."""

    key: bytes
    sent: float
    due_from: float
    due_to: float
    delivered: float
    ended: float | None = None
    outcome: str = "open"
    error: str | None = None


@dataclass
class Life:
    """One message in one subscription."""

    key: bytes
    sent: float
    due_from: float
    due_to: float
    failures: int = 0
    state: str = "waiting"


class Workload:
    """Random operations on the queue "jobs".

    `lives` is by subscription, partition and offset. `attempts` has the attempt's number in its keys too.
    """

    def __init__(self, world, seed):
        self.world = world
        self.random = random.Random(seed)
        self.lives = {}
        self.attempts = {}
        self.held = []

    def now(self):
        return self.world.machines["n1"].clock.wall() / SECOND

    async def run(self, client, steps=120):
        self.client = client
        await client.create_queue("jobs", partitions=2, delivery_limit=LIMIT, backoff=BACKOFF, visibility_timeout=3_600)
        await client.subscribe("jobs", "audit")
        actions = [self.send, *[self.receive] * 3, *[self.settle] * 5, self.abandon]
        for step in range(1, steps):
            await self.random.choice(actions)()
            await asyncio.sleep(self.random.uniform(0.3, 0.7))
            if step % 35 == 0:
                await self.move_in_flight()
                await self.redrive()
        await self.hold_one()
        await self.send(delay=600)

    async def send(self, delay=None):
        if delay is None:
            delay = self.random.choice([0, 0, 2])
        key = b"key %d" % self.random.randrange(5)
        sent = self.now()
        due = sent + delay
        options = {"delay": delay}
        if self.random.random() < 0.5:
            options = {"deliver_at": datetime.fromtimestamp(due, UTC)}
        for receipt in await self.client.send_many("jobs", [b"job"] * 3, keys=key, **options):
            for name in SUBSCRIPTIONS:
                self.lives[name, receipt.partition, receipt.offset] = Life(key, sent, due, due)

    async def take(self, **options):
        name = self.random.choice(SUBSCRIPTIONS)
        taken = []
        for message in await self.client.receive("jobs", max_messages=3, subscription=name, **options):
            place = (name, message.partition, message.offset)
            life = self.lives[place]
            life.state = "in flight"
            noted = Noted(life.key, life.sent, life.due_from, life.due_to, delivered=self.now())
            self.attempts[*place, message.delivery_count] = noted
            taken.append((message, life, noted))
        return taken

    async def receive(self):
        self.held += await self.take()

    async def hold_one(self):
        await self.send(delay=0)
        await self.receive()
        assert self.held

    async def abandon(self):
        taken = await self.take(visibility_timeout=SHORT_VISIBILITY)
        for message, life, noted in taken:
            oldest = min(each.offset for each, _, _ in taken if each.partition == message.partition)
            self.fail(life, noted, "expired", at=noted.delivered + SHORT_VISIBILITY, counts=message.offset == oldest)
        await asyncio.sleep(SHORT_VISIBILITY)

    async def settle(self):
        if not self.held:
            return
        message, life, noted = self.held.pop(self.random.randrange(len(self.held)))
        how = self.random.choice(["ack", "commit", "nack", "nack", "delay", "free", "reject"])
        if how in {"ack", "commit"}:
            if how == "ack":
                await message.ack()
            else:
                async with self.client.transaction() as transaction:
                    await transaction.ack(message)
            noted.ended = self.now()
            noted.outcome = life.state = "acked"
            return
        noted.error = f"<{how}> \N{SNOWMAN}"
        delay = 3 if how == "delay" else 0
        counts = how != "free"
        await message.nack(reason=noted.error, delay=delay, count=counts, reject=how == "reject")
        if how == "reject":
            life.failures = LIMIT
        self.fail(life, noted, "nacked", at=self.now(), delay=delay, counts=counts)

    def fail(self, life, noted, outcome, *, at, delay=0, counts=True):
        noted.ended = at
        noted.outcome = outcome
        life.state = "waiting"
        life.due_from = life.due_to = at + delay
        if not counts:
            return
        life.failures += 1
        if life.failures >= LIMIT:
            noted.outcome = life.state = "dead"
        elif not delay:
            longest = BACKOFF * 2 ** (life.failures - 1)
            life.due_from = at + longest / 2
            life.due_to = at + longest

    async def move_in_flight(self):
        await self.hold_one()
        partition = self.held[-1][0].partition
        group = (await groups_of(self.client, "jobs"))[partition]
        await move(self.client, "jobs", partition, group=3 - group)

    async def redrive(self):
        await self.client.redrive("jobs")
        for (name, _, _), life in self.lives.items():
            if name == "default" and life.state == "dead":
                life.state = "waiting"
                life.failures = 0
                life.due_from = life.due_to = self.now()


def new_client(world, **options):
    return AsyncClient(f"raftq://n1:{CLIENT_PORT}", outside=world.client_environment, **options)


async def rare_cases(client, world):
    """Each case has a queue of its own, and pauses of whole seconds."""

    async def start(name, bodies=1, **options):
        await client.create_queue(name, partitions=1, **{"backoff": None} | options)
        receipts = await client.send_many(name, [b"x"] * bodies, keys=b"k")
        await asyncio.sleep(1)
        return receipts

    async def take(name, **options):
        (message,) = await client.receive(name, wait=30, **options)
        await asyncio.sleep(1)
        return message

    await start("delayed", delay=3)
    await (await take("delayed")).ack()

    await start("closed")
    async with new_client(world) as other:
        await other.receive("closed")
        await asyncio.sleep(2)
    await asyncio.sleep(1)
    await (await take("closed")).ack()

    await start("joined", bodies=2)
    await client.subscribe("joined", "late")
    await asyncio.sleep(2)
    await take("joined", subscription="late")
    await client.unsubscribe("joined", "late", force=True)
    await asyncio.sleep(1)
    await client.subscribe("joined", "late")
    await (await take("joined", subscription="late")).ack()
    await client.purge_queue("joined")

    await client.create_queue("dropped", partitions=1, dedup_window=60, on_expiry="dead_letter")
    await client.send_many("dropped", [b"x"] * 2, dedup_id=["same"] * 2, ttl=2)
    receipt = await client.send("dropped", b"x", delay=60)
    await asyncio.sleep(3)
    await client.cancel("dropped", receipt)

    await start("recreated", bodies=2)
    await take("recreated")
    await client.delete_queue("recreated", force=True)
    await start("recreated")
    await (await take("recreated")).ack()

    await client.create_queue("letters", partitions=1, semantics="sqs")
    await start("leased", semantics="sqs", delivery_limit=2, dead_letter_queue="letters")
    for _ in range(3):
        await client.lease("leased", visibility_timeout=1)
        await asyncio.sleep(2)

    await start("hidden", semantics="sqs")
    (lease,) = await client.lease("hidden", visibility_timeout=1)
    await asyncio.sleep(2)
    await client.set_lease_timeouts("hidden", [(lease.handle, 1)])
    await asyncio.sleep(2)
    await client.ack_leases("hidden", [lease.handle])

    await start("fifo", semantics="sqs", ordering="key", delay=60)
    await client.update_queue("fifo", delay=4)
    (lease,) = await client.lease("fifo", wait=20)
    await client.ack_leases("fifo", [lease.handle])

    await start("overdue", message_ttl=2, on_expiry="dead_letter")
    message = await take("overdue")
    await asyncio.sleep(1)
    await message.nack(reason="slow")

    await client.create_queue("secret", partitions=1, encrypted=True)
    async with new_client(world, encryption_keys={"secret": bytes(32)}) as other:
        await other.send("secret", b"x", key=b"k")
        await other.nack(await other.receive("secret", wait=5), reason="no", reject=True)
