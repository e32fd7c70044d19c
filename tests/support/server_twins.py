"""Random client calls whose results must not depend on where a queue is, or how it got there."""

from dataclasses import asdict
from random import Random

from raftq.base.jumps import FIRST_FLOOR
from raftq.base.wire import operations as ops
from raftq.errors import InvalidArgument
from support.server_moves import call

HOUR = 3_600
PARTITIONS = 2


class Twin:
    """One queue, its colocated sink, and a client. Each step's result must not depend on groups."""

    def __init__(self, client, name, seed):
        self.client, self.name, self.sink = client, name, f"{name}-sink"
        self.random = Random(seed)
        self.held, self.leases, self.delayed = [], [], []
        self.jump_lengths = {}

    async def open(self):
        options = {"partitions": PARTITIONS, "visibility_timeout": HOUR}
        await self.client.create_queue(
            self.name, retain="log", delivery_limit=3, backoff=None, dedup_window=HOUR, **options
        )
        await self.client.create_queue(self.sink, colocate_with=self.name, **options)
        self.producer = await self.client.producer(self.name, name="named").open()

    async def note_jump(self, original):
        """Call it on a restored or promoted copy, so that its results have the offsets of the `original` twin."""
        for own, other in (self.name, original.name), (self.sink, original.sink):
            rows = (await self.client.describe_queue(own)).partitions
            ends = [each.next_offset for each in (await original.client.describe_queue(other)).partitions]
            for number, (row, end) in enumerate(zip(rows, ends, strict=True)):
                assert row.next_offset > FIRST_FLOOR
                self.jump_lengths[own, number] = row.next_offset - end

    def unjumped(self, value, partition, queue=None):
        """The value, with the partition's offsets in it as they would be without the jump."""
        if isinstance(value, dict):
            return {key: self.unjumped(each, partition, queue) for key, each in value.items()}
        if isinstance(value, int) and value >= FIRST_FLOOR:
            return value - self.jump_lengths[queue or self.name, partition]
        return value

    def place(self, item, queue=None):
        return item.partition, self.unjumped(item.offset, item.partition, queue)

    def facts(self, message):
        return *self.place(message), message.body, message.delivery_count

    def key(self):
        return b"%d" % self.random.randrange(8)

    def some(self, rows):
        chosen = [each for each in rows if self.random.random() < 0.5]
        rows[:] = [each for each in rows if not any(each is other for other in chosen)]
        return chosen

    async def send(self):
        keys = [self.key() for _ in range(self.random.randint(1, 6))]
        sender = self.random.choice([self.producer.send_many, self.send_unnamed])
        return [self.place(each) for each in await sender(keys, keys=keys)]

    async def send_unnamed(self, bodies, keys):
        return await self.client.send_many(self.name, bodies, keys=keys)

    async def send_once(self):
        receipt = await self.client.send(self.name, b"once", dedup_id=self.key().decode())
        return *self.place(receipt), receipt.duplicate

    async def send_later(self):
        self.delayed.append(await self.client.send(self.name, b"later", key=self.key(), delay=HOUR))

    async def cancel(self):
        chosen = self.some(self.delayed)
        return chosen and await self.client.cancel(self.name, chosen)

    async def all_ready(self, take, message_of):
        """A call may return only some groups' messages, so take all and sort them."""
        found, ready = [], (await self.client.describe_queue(self.name)).ready
        while len(found) < ready:
            some = await take(self.name, max_messages=ready, wait=5)
            assert some
            found += some
        found.sort(key=lambda each: self.facts(message_of(each)))
        return found, [self.facts(message_of(each)) for each in found]

    async def receive(self):
        found, result = await self.all_ready(self.client.receive, lambda each: each)
        self.held += found
        return result

    async def lease(self):
        found, result = await self.all_ready(self.client.lease, lambda each: each.message)
        self.leases += [each.handle for each in found]
        return result

    async def ack(self):
        await self.client.ack(self.some(self.held))

    async def nack(self):
        await self.client.nack(self.some(self.held), delay=0, reject=self.random.random() < 0.3)

    async def extend(self):
        await self.client.extend(self.held, HOUR)

    async def ack_leases(self):
        return await self.client.ack_leases(self.name, self.some(self.leases))

    async def transact(self):
        if not self.held:
            return None
        message = self.held.pop(0)
        async with self.client.transaction() as transaction:
            await transaction.ack(message)
            await transaction.send(self.sink, b"keyed", key=message.key)
            await transaction.send(self.sink, b"keyless")
        return [self.place(each, self.sink) for each in transaction.receipts]

    async def subscribe(self):
        start = self.random.choice(["earliest", "latest"])
        await self.client.subscribe(self.name, self.random.choice("ab"), start=start)

    async def unsubscribe(self):
        await self.client.unsubscribe(self.name, self.random.choice("ab"), force=True)

    async def purge(self):
        purge = self.random.choice([self.client.purge_queue, self.client.purge_dead])
        try:
            return await purge(self.name, subscription=self.random.choice(["default", "a"]))
        except InvalidArgument:
            return "no such subscription"

    async def redrive(self):
        return await self.client.redrive(self.name, partition=self.random.choice([None, 0]))

    async def dead_letters(self):
        return [(*self.facts(each), each.reason) for each in await self.client.dead_letters(self.name)]

    async def read(self):
        partition = self.random.randrange(PARTITIONS)
        reader = self.client.reader(
            self.name, partition=partition, start="earliest", cursor="c", follow=False, skip_duplicates=False
        )
        found = [(self.place(each), each.body) async for each in reader]
        await reader.commit()
        cursors = await self.client.cursors(self.name)
        return found, {name: {at: self.unjumped(row[at], at) for at in row} for name, row in cursors.items()}

    async def update(self):
        await self.client.update_queue(self.name, delivery_limit=self.random.randint(2, 4))

    async def offsets_at(self):
        return await call(self.client, ops.OFFSETS_AT(name=self.name, time=1))

    async def status(self):
        (stats,) = await self.client.queue_stats(self.name)
        described = await self.client.describe_queue(self.name)
        rows = [
            self.unjumped({key: asdict(each)[key] for key in ("next_offset", "subscriptions")}, number)
            for number, each in enumerate(described.partitions)
        ]
        return rows, stats.depth, stats.published, stats.unavailable_partitions


CALLS = [
    *(Twin.send, Twin.receive, Twin.nack, Twin.transact) * 3,
    *(Twin.send_once, Twin.send_later, Twin.cancel, Twin.lease, Twin.ack, Twin.extend),
    *(Twin.ack_leases, Twin.subscribe, Twin.unsubscribe, Twin.purge, Twin.redrive),
    *(Twin.dead_letters, Twin.read, Twin.update, Twin.offsets_at, Twin.status),
]
