"""Consumers in a simulated cluster that note the truth, and the attempts that its log shows for them."""

import asyncio
import random
from collections import defaultdict
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import NamedTuple

from support.server_offline import save
from support.server_world import CLIENT_PORT, SECOND, ServerCluster

from raftq.base.task_groups import cancel_all
from raftq.past.inventory import data_directories, local_nodes
from raftq.past.log_events import events_of_steps
from raftq.spark.cluster_connection import PipelineClient
from raftq.spark.logs import read_plan
from raftq.spark.logs.node_spans import spans_of
from raftq.spark.pipeline.consumers.scripts import RecordedAttempt


def new_client(world, **options):
    return PipelineClient(f"raftq://n1:{CLIENT_PORT}", outside=world.client_environment, **options)


@dataclass(frozen=True)
class Workload:
    """Random arrivals at `load` times the capacity, with a burst in the middle. Times are seconds."""

    handling: float
    is_constant: bool = False
    processes: int = 1
    slots: int = 1
    """Of each process."""
    prefetch: int | None = None
    partitions: int = 1
    load: float = 0.6
    messages: int = 150
    burst: int = 50
    slowdown: float = 1
    """The factor on the handling times after the first third of the messages."""


class Truth(NamedTuple):
    """One message. Times are seconds since 1970."""

    sent: float
    started: float
    handling: float


class Recorded(NamedTuple):
    truth: dict[tuple[int, int], Truth]
    """By partition and offset."""
    attempts: list[RecordedAttempt]


def record(workload, directory, seed=1):
    chance = random.Random(seed)
    truth = {}
    handled = []
    all_handled = asyncio.Event()

    async def slot(consumer, client):
        async for message in consumer:
            handling = float(message.body)
            if len(truth) > workload.messages // 3:
                handling *= workload.slowdown
            truth[message.partition, message.offset] = Truth(
                sent=message.timestamp, started=client.wall_us() / SECOND, handling=handling
            )
            await asyncio.sleep(handling)
            await message.ack()
            handled.append(message)
            if len(handled) == workload.messages:
                all_handled.set()

    def body():
        factor = 1 if workload.is_constant else chance.gammavariate(2, 0.5)
        return b"%f" % (workload.handling * factor)

    async def scenario(producer):
        await producer.create_queue("jobs", partitions=workload.partitions)
        async with AsyncExitStack() as stack:
            tasks = []
            for _ in range(workload.processes):
                client = await stack.enter_async_context(new_client(world))
                consumer = client.consumer("jobs", prefetch=workload.prefetch)
                await stack.enter_async_context(consumer)
                tasks += [asyncio.create_task(slot(consumer, client)) for _ in range(workload.slots)]
            rate = workload.load * workload.processes * workload.slots / workload.handling
            for number in range(workload.messages - workload.burst):
                await producer.send("jobs", body(), key=b"%d" % number)
                await asyncio.sleep(chance.expovariate(rate))
                if number == (workload.messages - workload.burst) // 2:
                    keys = [b"burst %d" % n for n in range(workload.burst)]
                    await producer.send_many("jobs", [body() for _ in keys], keys=keys)
            await all_handled.wait()
            await cancel_all(tasks)
        save(world, directory)

    with ServerCluster("n1", groups=workload.partitions, seed=seed) as world:
        world.carry_out(scenario, seconds=3_000)
    return Recorded(truth, attempts_in(directory))


def attempts_in(directory):
    """Rows like those of the table `attempts`, in the order of delivery, for logs with no rare events."""
    planned = read_plan.plan_nodes(local_nodes(data_directories([directory])), None)
    attempts = []
    for group, members in read_plan.by_group(one for one in planned if one.group).items():
        by_message = defaultdict(list)
        for event in events_of_steps(*spans_of(members)[0].replay()):
            for offset in range(event.offset, event.stop):
                if event.event in {"delivered", "acked", "nacked"}:
                    by_message[event.partition, offset].append(event)
        for (partition, offset), events in by_message.items():
            due = events[0].published_at
            for delivery, end in zip(events[::2], events[1::2], strict=True):
                attempts.append(
                    RecordedAttempt(
                        partition,
                        offset,
                        end.event,
                        sent=delivery.published_at,
                        due=due,
                        delivered=delivery.log_time,
                        ended=end.log_time,
                        group=group,
                        session=delivery.session,
                        delivery=delivery.delivery,
                    )
                )
                due = end.log_time
    return sorted(attempts, key=lambda one: (one.delivered, one.partition, one.delivery, one.offset))
