"""A simulated node, with workers on machines of their own that can crash, on which tests play incidents."""

import asyncio
import json
import random
from collections import Counter
from contextlib import AsyncExitStack, nullcontext
from itertools import count

import pytest
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.client.client import AsyncClient
from raftq.sim.environment.hardware import Hardware
from raftq.spark.analysis import analyze as analyze_module

URL = f"raftq://n1:{CLIENT_PORT}"
SLO = 10
SECONDS = 240
"""Senders stop then. An incident usually lasts from `START` to `STOP`."""
START = 100
STOP = 160


class Crashed(BaseException):
    """A handler raises it to kill its worker."""


class Site:
    """The queue `healthy` goes on undisturbed. `runs` counts the starts of each task's handler."""

    def __init__(self, world, *, has_healthy_queue=True):
        self.world = world
        self.runs = Counter()
        self.draw = random.Random(1)
        self._numbers = count()
        self._tasks = []
        self._began = world.loop.time()
        if has_healthy_queue:
            self.queue("healthy")
            self.traffic("healthy", "ping", rate=0.3)
            self.worker("healthy")

    @property
    def now(self):
        return self.world.loop.time() - self._began

    @property
    def is_incident(self):
        return START <= self.now < STOP

    def run_until(self, time):
        self.world.run(max(time - self.now, 0))

    def call(self, method, *arguments, **options):
        self.world.carry_out(lambda client: getattr(client, method)(*arguments, **options))

    def queue(self, name, **options):
        self.call("create_queue", name, **{"delivery_limit": 5, "backoff": None} | options)

    def _start(self, coroutine):
        self._tasks.append(asyncio.create_task(coroutine))

    def spawn(self, program):
        """Runs `program(client, machine)` on a new machine, and returns that."""
        machine = Hardware(self.world.loop, self.world.fabric, f"m{next(self._numbers)}", seed=1)
        process, environment = machine.start()

        async def whole():
            await program(await _entered(AsyncClient(URL, outside=environment)), machine)

        process.spawn(whole())
        return machine

    def traffic(self, queue, task, *, rate, start=0, stop=SECONDS, key=None, **options):
        async def send(client, _machine):
            await asyncio.sleep(max(start - self.now, 0))
            while self.now < stop:
                self._start(client.send(queue, body_of(task), key=key, **options))
                await asyncio.sleep(self.draw.uniform(0.5, 1.5) / rate)

        self.spawn(send)

    def batch(self, queue, task, size, *, at, **options):
        async def send(client, _machine):
            await asyncio.sleep(at - self.now)
            await asyncio.gather(*(client.send(queue, body_of(task), **options) for _ in range(size)))

        self.spawn(send)

    async def work(self, seconds=1):
        await asyncio.sleep(seconds * self.draw.uniform(0.7, 1.3))

    def worker(self, *sources, slots=2, backoff=2, **handlers):
        """A source is a queue, or that and a subscription. A worker that crashes is restarted.

        A handler is named after its task, and gets the message. By default it works for a second.
        """

        async def handle(message, machine, free):
            task = json.loads(bytes(message.body))["task"]
            self.runs[task] += 1
            try:
                await handlers.get(task, lambda _: self.work())(message)
            except Crashed:
                restart(machine)
            except ConnectionError as error:
                await message.nack(reason=f"ConnectionError: {error}", delay=backoff)
            else:
                await message.ack()
            finally:
                free.release()

        def restart(machine):
            async def replace():
                machine.kill()
                await asyncio.sleep(3)
                self.worker(*sources, slots=slots, backoff=backoff, **handlers)

            self.world.client_process.spawn(replace())

        async def consume(client, machine, source, free):
            queue, subscription = (source, "default") if isinstance(source, str) else source
            consumer = client.consumer(queue, subscription=subscription, prefetch=slots)
            async for message in await _entered(consumer):
                await free.acquire()
                self._start(handle(message, machine, free))

        async def serve(client, machine):
            free = asyncio.Semaphore(slots)
            await asyncio.gather(*(consume(client, machine, each, free) for each in sources))

        return self.spawn(serve)

    def leaser(self, queue, seconds):
        """One slot of an SQS consumer. `seconds()` says how long a job takes."""

        async def serve(client, _machine):
            while True:
                for lease in await client.lease(queue, wait=20):
                    self.runs["leased"] += 1
                    await self.work(seconds())
                    await client.ack_leases(queue, [lease.handle])

        return self.spawn(serve)


async def _entered(context):
    """Programs end only with their machines, where nothing can be awaited any more."""
    return await AsyncExitStack().enter_async_context(context)


def body_of(task):
    return json.dumps({"task": task, "args": [], "kwargs": {}}).encode()


def played(play, directory, *, groups=1, until=SECONDS + 20, slo=SLO, has_healthy_queue=True):
    """Calls `play(site)`, lets the rest of the time pass, and returns the site and the report."""
    with ServerCluster("n1", groups=groups) as world:
        site = Site(world, has_healthy_queue=has_healthy_queue)
        play(site)
        site.run_until(until)
        disk = world.machines["n1"].disk
        for path in disk.paths():
            target = directory / "n1" / path
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(disk.contents(path))
    return site, analyzed_without_spark(directory, slo=slo)


def analyzed_without_spark(source, **options):
    """The analysis runs its tasks in this process if it gets no session."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(analyze_module, "_own_session", lambda _master: nullcontext())
        return analyze_module.analyze(source, **options)
