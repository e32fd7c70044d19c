"""Logs from which a test removes chosen offsets, and whose files it then has compacted."""

import asyncio

from raftq.base.endings import KEY_DELETED
from raftq.broker.queue.commands.retention_commands import encode_remove_messages
from raftq.broker.queue.replies import Removed
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror
from support.kept_files import TUNING
from support.server_world import CLIENT_PORT, ServerCluster

LOG = {"retain": "log", "index_keys": True, "audit_retention": 0}

SIZES = (2, 4, 4, 1, 1, 1, 4, 2)
"""The batches begin at 0, 2, 6, 10, 11, 12, 13 and 17."""
WHOLE = (0, 1, 11, 17, 18)
"""These are whole batches: the log's first, one in its middle, and its last."""
GONE = (*WHOLE, 2, 7, 8, 15, 16)
END = sum(SIZES)
LEFT = [offset for offset in range(END) if offset not in GONE]


class SparseWorld(ServerCluster):
    """A cluster with one group. Its scenarios get a client that can also read batches."""

    def __init__(self, *names, **options):
        super().__init__(*names or ["n1"], groups=1, tuning=TUNING, **options)
        self.url = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in self.names)

    def play(self, scenario, kind=ClusterClient, **options):
        async def whole():
            async with kind(self.url, outside=self.client_environment, **options) as client:
                return await scenario(client)

        task = self.client_process.spawn(whole())
        self.until(task.done, 900)
        assert not self.failures
        return task.result()

    def leading(self, name):
        """The leader's group, and its state of the queue's first partition."""
        for node in self.nodes.values():
            group = node.host.groups[1]
            if group.leading:
                queue = node.metadata.queue(name).queue
                return group, group.machine.partition_state(queue, 0)
        raise AssertionError("the group has no leader")

    async def remove(self, offsets, name="log"):
        group, partition = self.leading(name)
        ranges = [(offset, offset + 1) for offset in offsets]
        removal = encode_remove_messages(partition.queue, 0, 0, KEY_DELETED, ranges=ranges)
        replies = asyncio.Queue()
        group.propose(removal, b"", lambda reply, _: replies.put_nowait(reply))
        reply = await replies.get()
        assert isinstance(reply, Removed), reply

    def stored(self, name="log"):
        group, partition = self.leading(name)
        batches = group.log.batches(partition.queue, 0, 0, partition.next_offset, 1 << 30)
        return {each.base_offset + at for each in batches for at in range(each.count)}

    async def compact(self, client, offsets, name="log"):
        """Age the group's log until these offsets are no longer stored."""
        await client.create_queue("filler", audit_retention=0, exist_ok=True)
        for _ in range(200):
            if self.stored(name).isdisjoint(offsets):
                return
            for _ in range(4):
                await client.send("filler", bytes(16_000))
                await client.ack(await client.receive("filler", wait=5))
            await asyncio.sleep(2)
        raise AssertionError(f"still stored: {self.stored(name) & set(offsets)}")


async def fill(client, *sizes, name="log", body_bytes=0):
    """Append batches of these sizes. The key and the body of a message are its offset."""
    offset = (await client.describe_queue(name)).partitions[0].next_offset
    for size in sizes:
        keys = [b"%d" % number for number in range(offset, offset + size)]
        await client.append(name, [key.ljust(body_bytes) for key in keys], keys=keys)
        offset += size


async def overwrite(world, client, keys):
    """Send each key in a batch of its own, and remove its older messages at once."""
    _, partition = world.leading("log")
    for key in keys:
        offset = partition.next_offset
        await client.send("log", b"%d" % offset, key=key)
        await client.delete_key("log", key, before=offset)


async def offsets_of(reader):
    messages = [message async for message in reader]
    return [message.offset for message in messages]


async def mirrored(client, target="copy"):
    """The bodies of the target, as numbers, after the mirror has caught up."""
    mirror = Mirror(client, client, "log", target)
    await mirror.run(once=True)
    stats = await mirror.measure()
    assert (stats.skipped, stats.lag) == (0, 0)
    return [int(message.body) async for message in client.reader(target, follow=False)]
