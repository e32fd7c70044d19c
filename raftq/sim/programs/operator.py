"""The operator of the simulated programs' queues: creates them, recreates some, changes a limit, and reads them back.

It repeats each call until it succeeds, so the model knows the state of the queues between its calls.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import QueueNotFound, StaleReceipt
from raftq.sim.programs.arguments import overwriting
from raftq.sim.programs.model import (
    EVENTS,
    FALLBACK,
    HIGH_LIMIT_BYTES,
    JOBS,
    LIMITED,
    LOW_LIMIT_BYTES,
    RECREATED,
    RESULTS,
    VISIBILITY_SECONDS,
    ClientModel,
)
from raftq.sim.programs.program import UNAVAILABLE, draw_pause

Result = TypeVar("Result")

_EVENT_PARTITIONS: Final = 4
_RETRY_SECONDS: Final = 0.25


class QueueOperator:
    """The only client that changes the queues. Call its methods in that client's process."""

    def __init__(self, client: AsyncClient, model: ClientModel, choose: random.Random) -> None:
        self.partition_keys: dict[int, bytes] = {}
        """A key for each partition of `EVENTS`."""
        self._client = client
        self._model = model
        self._choose = choose

    async def create_queues(self, *, has_versions: bool) -> None:
        await self._create(EVENTS, partitions=_EVENT_PARTITIONS)
        await self._create(JOBS, partitions=2, visibility_timeout=VISIBILITY_SECONDS, delivery_limit=1_000)
        await self._create(RESULTS, partitions=2, colocate_with=JOBS, index_keys=has_versions)
        await self._create(LIMITED, partitions=1, max_message_bytes=HIGH_LIMIT_BYTES)
        await self._create(FALLBACK, partitions=1)
        keys = (b"%d" % number for number in itertools.count())
        while len(self.partition_keys) < _EVENT_PARTITIONS:
            key = next(keys)
            partition = await self._repeat(EVENTS, partial(self._client.partition_of, EVENTS, key))
            self.partition_keys[partition] = key

    async def change_queues(self) -> None:
        await together([self._change_limit(), self._recreate(self._choose.choice(RECREATED))])

    async def _create(self, name: str, **options: object) -> None:
        create = partial(overwriting, self._client.create_queue, name, retain="log", **options)
        queue = await self._repeat(name, lambda: create(labels={"owner": name}))
        self._model.queue_ids[name].change(queue.id)
        if queue.options["labels"] != {"owner": name}:
            self._model.report("wrong labels", f"create_queue stored {queue.options['labels']}")

    async def _change_limit(self) -> None:
        await asyncio.sleep(draw_pause(self._choose))
        timeline = self._model.limit
        limit = LOW_LIMIT_BYTES if timeline.current == HIGH_LIMIT_BYTES else HIGH_LIMIT_BYTES
        label = partial(overwriting, self._client.update_labels, LIMITED)
        await self._repeat(LIMITED, lambda: label({"owner": LIMITED}))
        timeline.change(None)
        update = partial(self._client.update_queue, LIMITED, max_message_bytes=limit)
        queue = await self._repeat(LIMITED, update)
        timeline.change(limit)
        if queue.options["labels"] != {"owner": LIMITED}:
            self._model.report("wrong labels", f"update_labels stored {queue.options['labels']}")

    async def _recreate(self, name: str) -> None:
        await asyncio.sleep(draw_pause(self._choose))
        timeline = self._model.queue_ids[name]
        queue_id = timeline.current
        if queue_id is not None:
            await self._read_back(name, queue_id)
            timeline.change(None)
            await self._repeat(name, partial(self._delete, name))
            self._model.deleted_at[queue_id] = self._model.now()
            self._model.counters["recreated queues of programs"] += 1
        await self._create(name, partitions=2)

    async def _delete(self, name: str) -> None:
        with suppress(QueueNotFound):  # An earlier attempt has succeeded.
            await self._client.delete_queue(name, force=True)

    async def read_everything(self) -> None:
        """Drain the jobs, and show the model every queue's contents."""
        await self.drain_jobs()
        for name, timeline in self._model.queue_ids.items():
            if timeline.current is not None:
                await self._read_back(name, timeline.current)

    async def drain_jobs(self) -> None:
        await self._repeat(JOBS, self._drain)

    async def _drain(self) -> None:
        while (await self._client.describe_queue(JOBS)).depth:
            jobs = await self._client.receive(JOBS, max_messages=1_000, wait=_RETRY_SECONDS)
            self._model.delivered(jobs)
            for job in jobs:
                self._model.begin_ack(job)
            with suppress(StaleReceipt):
                await self._client.ack(jobs)

    async def _read_back(self, name: str, queue_id: int) -> None:
        async def read() -> list[Message]:
            async with self._client.reader(name, start="earliest", follow=False, skip_duplicates=False) as reader:
                return [message async for message in reader]

        promised = self._model.promised_in(queue_id)
        self._model.check_read(queue_id, await self._repeat(name, read), promised)

    async def _repeat(self, queue: str, call: Callable[[], Awaitable[Result]]) -> Result:
        while True:
            began = self._model.now()
            try:
                with suppress(*UNAVAILABLE):
                    return await call()
            except QueueNotFound:
                self._model.check_missing(queue, "an operator's call", began)
            await asyncio.sleep(_RETRY_SECONDS)
