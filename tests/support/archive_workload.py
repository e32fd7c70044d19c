"""A seeded workload whose log archive and data directory are saved, and reads of either without a JVM."""

import asyncio
import pickle
import random
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from raftq.archive.group_writer import IntervalSizes
from raftq.errors import StaleReceipt, TransactionAborted
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.source import RaftqDataSource
from raftq.spark.table_schemas import arrow_schema, columns_of, schema_of
from support.archive_world import archive
from support.server_moves import cancel, groups_of, held_at_fence, move, start_move
from support.server_offline import save
from support.server_world import ServerCluster

SHORT_INTERVALS = IntervalSizes(interval_entries=9, chunk_bytes=600, merge_bytes=300)
GROUPS = 3


class Saved(NamedTuple):
    archive: Path
    directories: Path
    store: MemoryStore


def write_store(store, root):
    for name, data in store.files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return root


def save_both(world, store, root):
    save(world, root / "data")
    return Saved(write_store(store, root / "archive"), root / "data", store)


class Workload:
    """Random operations on "orders", which has two subscriptions and moves, and "mail", which is recreated."""

    def __init__(self, seed):
        self.draw = random.Random(seed)
        self.held = []
        self.sent = 0

    async def run(self, client):
        self.client = client
        await client.create_queue("orders", partitions=2, delivery_limit=3, dedup_window=500)
        await client.subscribe("orders", "audit")
        await client.create_queue("mail")
        common = [self.send] * 4 + [self.receive] * 4 + [self.settle] * 4 + [self.wait]
        rare = [self.move, self.cancel_move, self.recreate, self.redrive, self.transact]
        steps = common * 7 + rare * 2 + [self.move] * 2
        self.draw.shuffle(steps)
        for step in steps:
            with suppress(StaleReceipt, TransactionAborted):  # A held message may have timed out.
                await step()

    def queue(self):
        return self.draw.choice(["orders", "orders", "mail"])

    async def send(self):
        queue = self.queue()
        self.sent += 1
        body = b"%d" % self.sent
        if queue == "orders" and self.draw.random() < 0.3:
            await self.client.send(queue, body, key=b"k", dedup_id=str(self.draw.randrange(3)))
        else:
            await self.client.send_many(queue, [body] * self.draw.randrange(1, 4))

    async def receive(self):
        queue = self.queue()
        names = ["default", "audit"] if queue == "orders" else ["default"]
        self.held += await self.client.receive(
            queue,
            subscription=self.draw.choice(names),
            max_messages=self.draw.randrange(1, 5),
            visibility_timeout=self.draw.choice([0.5, 600]),
            wait=0,
        )

    def take(self):
        return self.held.pop(self.draw.randrange(len(self.held)))

    async def settle(self):
        for _ in range(min(len(self.held), 2)):
            message = self.take()
            if self.draw.random() < 0.5:
                await message.ack()
            else:
                await message.nack(**self.draw.choice([{}, {"delay": 1}, {"reject": True, "reason": "bad"}]))

    async def transact(self):
        for message in [message for message in self.held if message.queue == "mail"][:1]:
            self.held.remove(message)
            async with self.client.transaction() as transaction:
                await transaction.ack(message)
                await transaction.send("mail", b"reply")

    async def wait(self):
        await asyncio.sleep(self.draw.choice([0.1, 1]))

    async def redrive(self):
        await self.client.redrive("orders")

    async def recreate(self):
        self.held = [message for message in self.held if message.queue != "mail"]
        await self.client.delete_queue("mail", force=True)
        await self.client.create_queue("mail")

    async def _other_group(self):
        current, _ = await groups_of(self.client, "orders")
        return self.draw.choice([group for group in range(1, GROUPS + 1) if group != current])

    async def move(self):
        await move(self.client, "orders", group=await self._other_group())

    async def cancel_move(self):
        with held_at_fence() as hold:
            number = await start_move(self.client, "orders", group=await self._other_group())
            await hold.fenced()
            await cancel(self.client, number)


def record(root, seed):
    with ServerCluster("n1", groups=GROUPS, seed=seed) as world:
        world.carry_out(Workload(seed).run)
        world.run(3)
        archive(world, store := MemoryStore(), sizes=SHORT_INTERVALS)
        return save_both(world, store, root)


def tasks(path, table, columns=None, **options):
    """The reader and its partitions, which are pickled as for executors."""
    if columns is None:
        # An archive belongs to no node. A node's commit mark lags behind its last entries.
        columns = [name for name in columns_of(table) if name not in {"node", "marked"}]
    options = {name: str(value) for name, value in options.items()}
    source = RaftqDataSource({"path": str(path), "table": table, **options})
    reader = source.reader(schema_of(table, columns))
    return reader, pickle.loads(pickle.dumps(reader.partitions()))


def read(path, table, columns=None, **options):
    reader, partitions = tasks(path, table, columns, **options)
    batches = [batch for partition in partitions for batch in reader.read(partition)]
    return pa.Table.from_batches(batches, arrow_schema(reader.schema)).to_pylist()


def counted(rows):
    """For comparing rows in any order."""
    return Counter(map(repr, rows))
