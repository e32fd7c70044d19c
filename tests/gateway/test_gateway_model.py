"""Seeded random SQS calls against the gateway's operations, checked by the model in `gateway_model`.

Two gateways serve the calls from a simulated cluster of three nodes, whose leaders are killed now and then.
The model's clock advances in steps. Every duration ends half way through one, so no result depends on how long
the calls take.
"""

import asyncio
import json
import random
from collections import Counter
from itertools import count
from typing import get_type_hints

import msgspec
import pytest
from gateway_model import Queue

from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import SECOND
from raftq.client.client import AsyncClient
from raftq.client.encryption import Keyring
from raftq.errors import RaftqError
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.call import QueueCache, SqsCall
from raftq.gateway.sqs.endpoint import OPERATIONS
from raftq.gateway.sqs.errors import SqsError, translate
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.virtual_loop import SimLoop

pytestmark = pytest.mark.simulation

STEP = 8
CALLING_SECONDS = 1.5
"""No call begins later in a step."""
TIMEOUTS = (0, 0, 4, 4, 12, 100)
SETTINGS = {
    "MessageRetentionPeriod": (60, 60, 76, 1_209_596),
    "DelaySeconds": (0, 0, 0, 4, 20),
    "VisibilityTimeout": TIMEOUTS,
}
COUNTS = [f"ApproximateNumberOfMessages{state}" for state in ("", "NotVisible", "Delayed")]


async def _never():
    await asyncio.Event().wait()


async def _yes():
    return True


class Run:
    """Random calls to a queue and its dead-letter queue."""

    def __init__(self, cluster, clients, seed, suffix):
        self.cluster, self.clients = cluster, clients
        self.choose, self.choose_gateway = random.Random(seed), random.Random(-seed - 1000)
        self.settings, self.cache = Settings(url=cluster.url), QueueCache()
        self.source, self.target = f"jobs{suffix}", f"failed{suffix}"
        self.queues = {}
        self.now = 0
        self.numbers = count()
        self.tasks = []
        self.seen = Counter()

    async def call(self, operation, **fields):
        handler = OPERATIONS[operation]
        call = SqsCall(
            settings=self.settings,
            cache=self.cache,
            keyring=Keyring(None, RealEntropy()),
            client=self.choose_gateway.choice(self.clients),
            user=None,
            base_url="http://gateway",
            invocation_id="",
            spawn=lambda work: self.tasks.append(asyncio.create_task(work)),
            abandoned=_never,
            has_valid_key=_yes,
        )
        request = msgspec.convert(fields, get_type_hints(handler)["request"])
        return msgspec.to_builtins(await handler(call, request))

    async def error_of(self, operation, **fields):
        try:
            await self.call(operation, **fields)
        except (SqsError, RaftqError) as error:
            return translate(error).code
        return None

    def arn(self, name):
        return f"arn:aws:sqs:{self.settings.region}:{self.settings.account}:{name}"

    async def create(self, name):
        queue = self.queues[name] = Queue(name)
        queue.settings["VisibilityTimeout"] = 4
        attributes = {"VisibilityTimeout": "4"} | ({"FifoQueue": "true"} if queue.is_fifo else {})
        await self.call("CreateQueue", QueueName=name, Attributes=attributes)

    async def run(self, steps):
        await self.create(self.target)
        await self.create(self.source)
        await self.set_redrive(self.queues[self.source])
        actions = {
            self.send: 5,
            self.receive: 12,
            self.delete: 3,
            self.change_visibility: 4,
            self.set_attribute: 3,
            self.set_redrive: 0.7,
            self.send_incomplete_batch: 0.5,
            self.send_back: 1,
            self.move_back: 1,
            self.delete_or_create_target: 0.5,
            self.purge: 0.1,
            self.kill_leader: 0.4,
        }
        loop = asyncio.get_running_loop()
        began = loop.time()
        for self.now in range(0, steps * STEP, STEP):
            await asyncio.sleep(began + self.now - loop.time())
            await self.check_counts()
            if self.now == steps // 2 * STEP:  # A short run might never choose it.
                await self.kill_leader(None)
            for action in self.choose.choices(list(actions), actions.values(), k=20):
                if loop.time() < began + self.now + CALLING_SECONDS:
                    name = self.choose.choice((self.source, self.source, self.target))
                    await action(self.queues.get(name) or self.queues[self.source])
                    await self.check_counts()

    async def check_counts(self):
        """Dead letters and expiries take a moment."""
        for queue in self.queues.values():
            queue.expire(self.now)
        for name, queue in self.queues.items():
            for _ in range(40):
                reply = await self.call("GetQueueAttributes", QueueUrl=name, AttributeNames=COUNTS)
                found = [int(reply["Attributes"][each]) for each in COUNTS]
                if found == queue.counts(self.now):
                    break
                await asyncio.sleep(0.03)
            assert found == queue.counts(self.now), name

    def entry(self, queue, body=None, **fields):
        body = body or f"message {next(self.numbers)}"
        attributes = {"copy": {"DataType": "String", "StringValue": body}}
        entry = {"MessageBody": body, "MessageAttributes": attributes}
        if queue.is_fifo:
            is_reused = not self.choose.randrange(4)
            entry["MessageGroupId"] = self.choose.choice("abcd")
            entry["MessageDeduplicationId"] = str(self.choose.randrange(3) if is_reused else 3 + next(self.numbers))
        elif not self.choose.randrange(4):
            entry["DelaySeconds"] = self.choose.choice((0, 4, 12))
        return entry | fields

    async def send(self, _):
        queue = self.queues[self.source]
        entries = [self.entry(queue, Id=str(n)) for n in range(self.choose.randint(1, 4))]
        reply = await self.call("SendMessageBatch", QueueUrl=queue.name, Entries=entries)
        for entry, result in zip(entries, reply["Successful"], strict=True):
            queue.send(entry, result["MessageId"], self.now)

    async def send_incomplete_batch(self, queue):
        if queue.is_fifo:
            entries = [self.entry(queue, Id=str(n)) for n in range(3)]
            name = self.choose.choice(("MessageGroupId", "MessageDeduplicationId"))
            del self.choose.choice(entries)[name]
            code = await self.error_of("SendMessageBatch", QueueUrl=queue.name, Entries=entries)
            assert code == "InvalidParameterValue"

    async def receive(self, queue):
        """If messages may be dead-lettered, go on until the model knows that all of them are."""
        exhausted = queue.exhausted(self.now, self.queues)
        while True:
            most = self.choose.choice((1, 2, 3, 10))
            seconds = 4 if exhausted else self.choose.choice((None, *TIMEOUTS))
            reply = await self.call(
                "ReceiveMessage",
                QueueUrl=queue.name,
                MaxNumberOfMessages=most,
                VisibilityTimeout=seconds,
                AttributeNames=["All"],
                MessageAttributeNames=["All"],
            )
            replies = reply.get("Messages", [])
            seconds = queue.settings["VisibilityTimeout"] if seconds is None else seconds
            queue.receive(replies, most, seconds, self.now, exhausted)
            self.seen["received"] += len(replies)
            if not exhausted or len(replies) < most:
                break
        if exhausted:
            queue.dead_letter(exhausted, self.queues[self.target], self.now)
            self.seen["dead-lettered"] += len(exhausted)
            await asyncio.sleep(0.1)
        return replies

    def handles(self, queue):
        recent = list(queue.handles)[-self.choose.choice((3, 10, 100)) :]
        return self.choose.sample(recent, min(len(recent), self.choose.randint(1, 3)))

    async def delete(self, queue):
        for handle in self.handles(queue):
            self.seen["old handles"] += queue.handles[handle].handle != handle
            code = await self.error_of("DeleteMessage", QueueUrl=queue.name, ReceiptHandle=handle)
            assert code == queue.delete(handle, self.now)

    async def change_visibility(self, queue):
        entries = [
            {"Id": str(n), "ReceiptHandle": handle, "VisibilityTimeout": self.choose.choice(TIMEOUTS)}
            for n, handle in enumerate(self.handles(queue))
        ]
        if entries:
            operation = "ChangeMessageVisibilityBatch"
            reply = await self.call(operation, QueueUrl=queue.name, Entries=entries)
            codes = {each["Id"]: each["Code"] for each in reply.get("Failed", ())}
            for number, handle, seconds in map(dict.values, entries):
                assert codes.get(number) == queue.change_visibility(handle, seconds, self.now)

    async def set_attribute(self, queue):
        name = self.choose.choice(list(SETTINGS))
        value = queue.settings[name] = self.choose.choice(SETTINGS[name])
        await self.call("SetQueueAttributes", QueueUrl=queue.name, Attributes={name: str(value)})

    async def set_redrive(self, _):
        queue, text = self.queues[self.source], ""
        if self.target in self.queues and (queue.redrive is None or self.choose.randrange(4)):
            queue.redrive = (self.target, self.choose.randint(1, 3))
            policy = {"deadLetterTargetArn": self.arn(self.target)}
            text = json.dumps(policy | {"maxReceiveCount": queue.redrive[1]})
        else:
            queue.redrive = None
        attributes = {"RedrivePolicy": text}
        await self.call("SetQueueAttributes", QueueUrl=queue.name, Attributes=attributes)

    async def send_back(self, _):
        """Redrive by hand, with the ids that the dead letters came with."""
        source, target = self.queues[self.source], self.queues.get(self.target)
        for letter in await self.receive(target) if target else ():
            names = ("MessageGroupId", "MessageDeduplicationId") if source.is_fifo else ()
            ids = {name: letter["Attributes"][name] for name in names}
            entry = self.entry(source, f"{letter['Body']} {next(self.numbers)}", **ids)
            reply = await self.call("SendMessage", QueueUrl=source.name, **entry)
            source.send(entry, reply["MessageId"], self.now)

    async def move_back(self, _):
        source, target = self.queues[self.source], self.queues.get(self.target)
        if target and source.redrive and not any(target.counts(self.now)[1:]):
            await self.call("StartMessageMoveTask", SourceArn=self.arn(target.name))
            await self.tasks.pop()
            self.seen["moved"] += len(target.messages)
            target.move_to(source, self.now)

    async def delete_or_create_target(self, _):
        if self.queues.pop(self.target, None):
            await self.call("DeleteQueue", QueueUrl=self.target)
        else:
            await self.create(self.target)

    async def purge(self, queue):
        await self.call("PurgeQueue", QueueUrl=queue.name)
        queue.purge()

    async def kill_leader(self, _):
        await asyncio.sleep(0.2)  # The last victim has caught up.
        if leader := self.cluster.leader(1):
            self.cluster.loop.call_soon(self.cluster.kill, leader)
            self.cluster.loop.call_later(0.1, self.cluster.restart, leader)
            await asyncio.sleep(0.01)
            self.seen["leader changes"] += 1


def check(seed, suffix, steps):
    with SimLoop(seed=seed) as loop:
        cluster = SimCluster(loop, seed, nodes=3, clients=1, groups=1)
        cluster.start()
        process, environment = cluster.machine("c1").start()
        results = []

        async def main():
            async with (
                AsyncClient(cluster.url, outside=environment) as one,
                AsyncClient(cluster.url, outside=environment) as other,
            ):
                run = Run(cluster, [one, other], seed, suffix)
                await run.run(steps)
            results.append(run.seen)

        process.spawn(main())
        loop.run_until_true(lambda: bool(results), limit=(steps + 10) * STEP * SECOND)
        cluster.machine("c1").kill()
        return results[0]


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_random_calls_match_the_model(suffix):
    seen = check(1, suffix, steps=11)
    assert all(seen[name] for name in ("dead-lettered", "old handles", "leader changes")), seen


@pytest.mark.soak
@pytest.mark.parametrize("suffix", ["", ".fifo"])
@pytest.mark.parametrize("seed", range(2, 14))
def test_a_long_run_matches_the_model(seed, suffix):
    assert check(seed, suffix, steps=50)["dead-lettered"]
