"""Uses every queue feature of the release, through the released API only.

`fill` leaves state of each kind behind; `check` finds all of it again.
"""

import time

import raftq

YEARS = 9 * 365 * 86_400
KEYS = {f"{prefix}-secret": bytes(range(32)) for prefix in ("live", "snapshot", "log")}
QUEUES = {
    "plain": {"labels": {"team": "a"}, "protected": True, "audit_retention": YEARS},
    "keyed": {"partitions": 3, "ordering": "key", "compression": "zstd"},
    "timed": {"ordering": "timestamp", "reorder_window": 0.01},
    "ranked": {"priorities": 3, "backoff": 0.01, "max_handling_time": 600},
    "unique": {"dedup_window": 3_600},
    "later": {},
    "failed": {},
    "source": {"delivery_limit": 1, "dead_letter_queue": "failed"},
    "dead": {"delivery_limit": 1},
    "brief": {"message_ttl": 0.01, "on_expiry": "dead_letter"},
    "ring": {"max_messages": 2, "max_bytes": 1_000, "overflow": "drop_oldest"},
    "log": {"retain": "log", "retain_seconds": YEARS},
    "out": {"colocate_with": "plain"},
    "held": {"visibility_timeout": 1},
    "secret": {"encrypted": True},
    "elastic": {"min_partitions": 1, "max_partitions": 2, "acks": "leader"},
    "alone": {"dedicated": True},
}
A, B, C = BODIES = [b"a", b"b", b"c"]
DELIVERED = {
    "plain": [C],
    "keyed": BODIES,
    "timed": BODIES,
    "ranked": [B, C, A],
    "unique": [A, C],
    "failed": [A],
    "source": [B, C],
    "dead": [B, C],
    "ring": [B, C],
    "out": [b"from b"],
    "secret": BODIES,
    "elastic": BODIES,
    "alone": BODIES,
}


def connect(url):
    return raftq.AsyncClient(url, timeout=60, encryption_keys=KEYS)


async def take(client, queue, count=1, **options):
    messages = []
    while len(messages) < count:
        more = await client.receive(queue, max_messages=count - len(messages), wait=30, **options)
        assert more, f"{queue} has {len(messages)} of {count} messages"
        messages += more
    return messages


async def fill(client, prefix):
    for name, options in QUEUES.items():
        links = {"dead_letter_queue", "colocate_with"} & options.keys()
        await client.create_queue(prefix + name, **options | {k: prefix + options[k] for k in links})
    await client.subscribe(prefix + "plain", "second")
    await client.update_queue(prefix + "plain", visibility_timeout=45)
    async with client.producer(prefix + "plain", name="named") as producer:
        await producer.send_many(BODIES, keys=b"k", headers={"n": 1})
    await client.send_many(prefix + "keyed", BODIES, keys=b"k")
    await client.send_many(prefix + "timed", BODIES, timestamp=time.time() + 600)
    await client.send_many(prefix + "ranked", BODIES, priority=[0, 2, 1])
    await client.send_many(prefix + "unique", BODIES, dedup_id=["x", "x", "y"])
    later = await client.send_many(prefix + "later", BODIES, delay=YEARS)
    await client.cancel(prefix + "later", later[0])
    for name in ("source", "dead", "brief", "log", "held", "secret", "elastic", "alone"):
        await client.send_many(prefix + name, BODIES)
    for body in BODIES:
        await client.send(prefix + "ring", body)
    for name in ("source", "dead"):
        await client.nack(await take(client, prefix + name), reason="broken")
    await client.nack(await take(client, prefix + "failed"), count=False)
    await client.ack(await take(client, prefix + "plain"))
    async with client.transaction() as transaction:
        await transaction.ack(await take(transaction, prefix + "plain"))
        await transaction.send(prefix + "out", b"from b")
    reader = client.reader(prefix + "log", cursor="mark")
    await anext(reader)
    await reader.commit()
    await client.create_queue(prefix + "gone")
    await client.send(prefix + "gone", A)
    await client.purge_queue(prefix + "gone")
    await client.delete_queue(prefix + "gone")
    await client.extend(await take(client, prefix + "held"), 1)


async def check(client, prefix):
    names = {queue.name for queue in await client.list_queues() if queue.name.startswith(prefix)}
    assert names == {prefix + name for name in QUEUES}
    for name, bodies in DELIVERED.items():
        messages = await take(client, prefix + name, len(bodies))
        assert [message.body for message in messages] == bodies, name
        await client.ack(messages)
        assert not await client.receive(prefix + name), name
    async with client.consumer(prefix + "plain", subscription="second") as consumer:
        for body in BODIES:
            message = await anext(consumer)
            assert (message.body, message.key, message.headers) == (body, b"k", {"n": 1})
            await message.ack()
    held = await take(client, prefix + "held", 3, visibility_timeout=600)
    assert sorted(message.body for message in held) == BODIES
    later = await client.describe_queue(prefix + "later")
    assert later.delayed + later.ready == 2
    assert [letter.body for letter in await client.dead_letters(prefix + "brief")] == BODIES
    assert await client.purge_dead(prefix + "brief") == 3
    await client.redrive(prefix + "dead")
    assert [message.body for message in await take(client, prefix + "dead")] == [A]
    reader = client.reader(prefix + "log", cursor="mark", follow=False)
    assert [message.body async for message in reader] == [B, C]
    async with client.producer(prefix + "plain", name="named") as producer:
        receipt = await producer.send(b"d")
    described = (await client.describe_queue(prefix + "plain")).partitions[receipt.partition]
    jumps = getattr(described, "jumps", ())  # A restored queue has one. Older clients run this too.
    assert receipt.offset == 3 + sum(stop - start for start, stop in jumps)


async def use(url):
    async with connect(url) as client:
        await fill(client, "live-")
        await check(client, "live-")
        await client.why("live-plain")
        assert (await client.status())["queues"] == len(await client.list_queues())
