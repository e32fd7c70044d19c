"""Run with a released client: works on the queues PREFIX-* until its standard input is closed.

A numbered message passes through each way to send and consume, and must arrive once and in key order:

    producer -> PREFIX-a -> consumer, transaction -> PREFIX-b -> transaction -> PREFIX-c -> receive loop
    named producer -> PREFIX-d -> consumer

Messages are sent in rounds. A line of input is repeated once a round that began after it is complete.
"""

import asyncio
import os
import sys
import traceback
from itertools import count

import raftq

ROUND_MESSAGES = 16
KEYS = 8
PAUSE_SECONDS = 0.05
"""Between rounds, to leave the nodes some processor time."""


async def transform_consumed(client, source, target):
    async with client.consumer(source) as consumer:
        async for message in consumer:
            async with client.transaction() as transaction:
                await transaction.send(target, message.body, key=message.key)
                await transaction.ack(message)


async def transform_received(client, source, target):
    while True:
        async with client.transaction() as transaction:
            for message in await transaction.receive(source, wait=20):
                await transaction.send(target, message.body, key=message.key)
                await transaction.ack(message)


async def receive(client, queue, arrived):
    while True:
        messages = await client.receive(queue, max_messages=5, wait=20)
        await client.ack(messages)
        for message in messages:
            arrived.put_nowait(int(message.body))


async def consume(client, queue, arrived):
    async with client.consumer(queue) as consumer:
        async for message in consumer:
            await message.ack()
            await consumer.flush()
            arrived.put_nowait(int(message.body))


async def send_round(producers, arrivals, first):
    numbers = list(range(first, first + ROUND_MESSAGES))
    sends = [producer.send(b"%d" % number, key=b"%d" % (number % KEYS)) for number in numbers for producer in producers]
    await asyncio.gather(*sends)
    for arrived in arrivals:
        found = [await arrived.get() for _ in numbers]
        by_key = sorted(found, key=lambda number: number % KEYS)
        assert by_key == sorted(numbers, key=lambda number: number % KEYS), found


async def main(url, prefix):
    a, b, c, d = (f"{prefix}-{name}" for name in "abcd")
    arrivals = asyncio.Queue(), asyncio.Queue()
    async with (
        raftq.AsyncClient(url, timeout=90) as client,
        client.producer(a) as unnamed,
        client.producer(d, name=prefix) as named,
        asyncio.TaskGroup() as tasks,
    ):
        works = (
            transform_consumed(client, a, b),
            transform_received(client, b, c),
            receive(client, c, arrivals[0]),
            consume(client, d, arrivals[1]),
        )
        workers = list(map(tasks.create_task, works))
        reading = tasks.create_task(asyncio.to_thread(sys.stdin.readline))
        for first in count(0, ROUND_MESSAGES):
            line = reading.result() if reading.done() else None
            await send_round((unnamed, named), arrivals, first)
            await asyncio.sleep(PAUSE_SECONDS)
            if line == "":
                break
            if line:
                print(line, end="", flush=True)
                reading = tasks.create_task(asyncio.to_thread(sys.stdin.readline))
        for worker in workers:
            worker.cancel()


if __name__ == "__main__":
    try:
        asyncio.new_event_loop().run_until_complete(main(*sys.argv[1:]))
    except Exception:
        traceback.print_exc()
        os._exit(1)  # An ordinary exit would wait for the thread that reads the input.
