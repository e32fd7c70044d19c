"""Creates a play's queues, and sends its jobs on time."""

import asyncio
import itertools
import json
from collections.abc import Iterable, Sequence
from typing import Any

from bench.incidents import notes
from bench.incidents.parts import Arrival, Queue, Task
from bench.incidents.sqs import sqs_client
from bench.incidents.stage import Stage
from raftq.jobs import Jobs


def _signature(number: int, customer: str, **more_arguments: str) -> None:
    """Stands for every task in the sender, which may pass more than the workers take."""


class Sender:
    """Sends jobs in the way that their queue is used, and notes each."""

    def __init__(self, tasks: Sequence[Task], stage: Stage, *, url: str, sqs_url: str) -> None:
        self._stage = stage
        self._numbers = itertools.count(1)
        self._jobs = Jobs(url)
        self._declared = {
            task.name: self._jobs.task(name=task.name, queue=task.queue.name, **task.options)(_signature)
            for task in tasks
            if task.queue.kind == "jobs"
        }
        self._sqs: Any = sqs_client(sqs_url) if sqs_url else None
        self._queue_urls: dict[str, str] = {}

    async def create(self, queue: Queue) -> None:
        """Create a queue, unless `raftq.jobs` does that on first use."""
        client = self._stage.client
        if queue.kind == "sqs":
            created = await asyncio.to_thread(
                self._sqs.create_queue, QueueName=queue.name, Attributes=dict(queue.options)
            )
            self._queue_urls[queue.name] = created["QueueUrl"]
        elif queue.kind == "plain":
            await client.create_queue(queue.name, **queue.options)
            if "default" not in queue.subscriptions:
                for subscription in queue.subscriptions:
                    await client.subscribe(queue.name, subscription)
                await client.unsubscribe(queue.name, "default")

    async def send_all(self, task: Task, arrivals: Iterable[Arrival]) -> None:
        """Send each job without waiting for the last, so that a slow node cannot lower the rate."""
        async with asyncio.TaskGroup() as group:
            for arrival in sorted(arrivals, key=lambda arrival: arrival.sent):
                await self._stage.until(arrival.sent)
                group.create_task(self._send(task, arrival))

    async def _send(self, task: Task, arrival: Arrival) -> None:
        number = next(self._numbers)
        notes.write(
            self._stage.directory,
            "send",
            number=number,
            task=task.name,
            held_seconds=arrival.sent - arrival.due,
            lag_seconds=self._stage.now - arrival.sent,
        )
        body = json.dumps({"task": task.name, "number": number, "customer": arrival.customer})
        match task.queue.kind:
            case "jobs":
                declared = self._declared[task.name]
                await declared.aenqueue(number, arrival.customer, **arrival.more_arguments)
            case "plain":
                headers = {"customer": arrival.customer}
                await self._stage.client.send(task.queue.name, body.encode(), headers=headers)
            case "sqs":
                await asyncio.to_thread(
                    self._sqs.send_message,
                    QueueUrl=self._queue_urls[task.queue.name],
                    MessageBody=body,
                    MessageGroupId=task.name,
                    MessageDeduplicationId=str(number),
                )

    async def close(self) -> None:
        await self._jobs.aclose()
