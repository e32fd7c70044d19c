"""Queues whose kept batches are split."""

import random

BATCH = 40
JOBS = [b"job %03d " % offset + random.Random(float(offset)).randbytes(400) for offset in range(4 * BATCH)]
"""The released data has these bytes. A whole float seeds as its integer does, but `--seed-offset` leaves it alone."""
DEAD = [0, 5, 47, 70, 71, 119, 130]
"""The first batch stays whole, because its first message is live. The others have singles, of which one is
the last message of its batch. The partition ends with dead messages."""
LETTERS = [JOBS[offset] for offset in DEAD]
EVENTS = [body + bytes(200) for body in JOBS[:BATCH]]
"""One batch, which is stored compressed."""
FIRST_EVENT = 37
KEYS = [b"key %d" % (offset % 2) for offset in range(BATCH)]


async def send_jobs(client, queue, **options):
    await client.create_queue(queue, audit_retention=0, compression="none", **options)
    for start in range(0, len(JOBS), BATCH):
        await client.send_many(queue, JOBS[start : start + BATCH])


async def fail_some(client, queue):
    left = len(JOBS)
    while left:
        messages = await client.receive(queue, max_messages=left, wait=60)
        await client.nack([each for each in messages if each.offset in DEAD], reject=True)
        await client.ack([each for each in messages if each.offset not in DEAD])
        left -= len(messages)


async def fill_log(client, queue, **options):
    """A log that is trimmed inside its only batch."""
    options |= {"retain": "log", "index_keys": True, "compression": "zstd", "audit_retention": 0}
    await client.create_queue(queue, partitions=1, **options)
    await client.send_many(queue, EVENTS, keys=KEYS)
    await client.ack(await client.receive(queue, max_messages=BATCH, wait=60))
    await client.trim(queue, before=FIRST_EVENT, force=True)


async def churn(client, queue, rounds):
    for _ in range(rounds):
        await client.send(queue, bytes(8_000))
        await client.ack(await client.receive(queue, wait=60))


async def check_log(client, queue):
    assert [each.body async for each in client.reader(queue, follow=False)] == EVENTS[FIRST_EVENT:]
    found = await client.read_key(queue, KEYS[FIRST_EVENT])
    assert [each.body for each in found.messages] == EVENTS[FIRST_EVENT::2]


async def check_letters(client, queue):
    assert [each.body for each in await client.dead_letters(queue)] == LETTERS


async def consume_letters(client, queue):
    await check_letters(client, queue)
    await client.redrive(queue)
    bodies = []
    while len(bodies) < len(DEAD):
        messages = await client.receive(queue, max_messages=100, wait=60)
        await client.ack(messages)
        bodies += [each.body for each in messages]
    assert sorted(bodies) == LETTERS
