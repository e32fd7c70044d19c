"""The primary's clients: a pipeline, short-lived queues, moves and changing limits."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import InvalidArgument, QueueFull, QueueNotFound, TransactionAborted
from raftq.ids import GroupId
from raftq.limits import MAX_MESSAGE_BYTES
from raftq.sim.backups.sites import LOAD, repeated
from raftq.sim.backups.twin import DEAD, DONE, FATES, JOBS, QUEUES, Twin
from raftq.sim.deployment.users import EVERYTHING
from raftq.sim.workloads.workload import EXPECTED_OF_CONSUMERS
from raftq.wire import operations as ops

ARCHIVE: Final = "archive"
"""A queue that never changes. It has the bytes of a run."""

GRANTS: Final = {
    LOAD: dict.fromkeys((JOBS, "reply-*"), EVERYTHING)
    | dict.fromkeys((ARCHIVE, DEAD, DONE), "send manage")
}

LIMITS: Final[dict[str, tuple[Any, ...]]] = {
    "fair": (False, True),
    "paused": (False, False, False, True),
    "max_in_flight": (None, 4, 20),
    "max_in_flight_per_key": (None, 1, 3),
    "delivery_rate": (None, 8, 50),
}
"""The first value of each lifts it."""

_KEYS: Final = (None, b"a", b"b", b"c")


class BackupLoad:
    """Its tasks work until `is_ending`. `pace` stretches their pauses."""

    def __init__(self, twin: Twin, choose: random.Random, *, groups: int, pace: float) -> None:
        self.is_ending = False
        self.counters: Counter[str] = Counter()
        self._twin = twin
        self._choose = choose
        self._groups = groups
        self._pace = pace
        self._names = itertools.count()
        self._partitions = choose.randint(1, 3)

    async def create(self, client: AsyncClient, archive: list[bytes]) -> None:
        choose = self._choose
        audit = {"audit_retention": choose.choice((0.0, 86_400.0)), "delivery_limit": None}
        shared: dict[str, Any] = {"partitions": self._partitions, **audit}
        queues: dict[str, dict[str, Any]] = {
            ARCHIVE: {"max_message_bytes": MAX_MESSAGE_BYTES, "visibility_timeout": 3_600},
            DEAD: audit,
            JOBS: {
                "dead_letter_queue": DEAD,
                "visibility_timeout": 2 * self._pace,
                "max_messages": choose.choice((None, 30 * self._partitions)),
                **shared,
            },
            DONE: {"colocate_with": JOBS, **shared},
        }
        for name, options in queues.items():
            await repeated(partial(client.create_queue, name, **options))
        for body in archive:
            await repeated(partial(client.send, ARCHIVE, body))

    async def run(self, client: AsyncClient, churners: int, *, mover: AsyncClient | None) -> None:
        """Each kind of work has a task, and a pause between its turns. `mover` moves partitions."""
        turns = [(self._send, 0.25), (self._consume, 0.2), (self._limit, 3.0)]
        turns += [(self._use_reply_queue, 0.2)] * churners
        work = [self._repeat(partial(turn, client), pause) for turn, pause in turns]
        if mover is not None:
            work.append(self._repeat(partial(self._move, mover), 4.0))
        await asyncio.gather(*work)
        await client.close()

    async def _repeat(self, turn: Callable[[], Awaitable[str]], pause: float) -> None:
        while not self.is_ending:
            await asyncio.sleep(self._choose.random() * pause * self._pace)
            with suppress(*EXPECTED_OF_CONSUMERS, QueueFull, TransactionAborted):
                self.counters[await turn()] += 1

    async def _send(self, client: AsyncClient) -> str:
        body = self._twin.new(self._choose.choice(list(FATES)))
        with self._twin.attempt(self._twin.jobs[body].sent):
            await client.send(JOBS, body, key=self._choose.choice(_KEYS))
        return "sends"

    async def _consume(self, client: AsyncClient) -> str:
        for message in await client.receive(JOBS, max_messages=3, wait=0.3):
            await asyncio.sleep(self._choose.random() * 0.05)
            await self._settle(client, message)
        return "receives"

    async def _settle(self, client: AsyncClient, message: Message) -> None:
        job, attempt = self._twin.jobs[message.body], self._twin.attempt
        if job.fate == "retry" and message.delivery_count == 1:
            await client.nack([message], delay=0.5)
            return
        if job.fate == "forward":
            with attempt(job.forwarded):
                await client.send(DONE, message.body)
        with attempt(job.left):
            if job.fate == "reject":
                await client.nack([message], reject=True)
            elif job.fate == "transact":
                async with client.transaction() as transaction:
                    await transaction.ack(message)
                    await transaction.send(DONE, message.body, key=message.key)
            else:
                await client.ack([message])

    async def _limit(self, client: AsyncClient) -> str:
        options: dict[str, Any] = {name: self._choose.choice(LIMITS[name]) for name in LIMITS}
        await client.update_queue(JOBS, **options)
        return "changes of limits"

    async def _move(self, client: AsyncClient) -> str:
        name, group = self._choose.choice(QUEUES), self._choose.randint(1, self._groups)
        number = 0 if name == DEAD else self._choose.randrange(self._partitions)
        with suppress(InvalidArgument):
            request = ops.MOVE_PARTITION(name=name, partition=number, group=GroupId(group))
            if (await client._router.call(request, self._pace))["move"]:  # noqa: SLF001
                return "moves"
        return "moves not needed"

    async def _use_reply_queue(self, client: AsyncClient) -> str:
        """Some names are used again, also by two tasks at once."""
        number = next(self._names)
        name = f"reply-{self._choose.choice((number, number, 0))}"
        with suppress(QueueNotFound):
            await client.create_queue(name, partitions=1 + int(name[-1]) % 2)
            await client.send(name, b"reply")
            await asyncio.sleep(self._choose.random() * 0.3)
            await client.delete_queue(name, force=True)
        return "short-lived queues"
