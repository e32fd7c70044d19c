"""What is measured on raftq alone: awaiting many results, and concurrent sends with options."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, closing
from random import Random
from typing import Final

import raftq
from bench.task_systems.on_raftq import OnRaftq
from bench.task_systems.shared_cases import Meter, System, done_file
from raftq.bench.result_rows import Row
from raftq.client.options import MessageOptions

_OPTIONS: Final[dict[str, Callable[[float], MessageOptions]]] = {
    "plain": lambda _: {},
    "priority": lambda _: {"priority": 4},
    "delay": lambda seconds: {"delay": seconds},
    "ttl": lambda seconds: {"ttl": seconds},
    "deliver_at": lambda seconds: {"deliver_at": time.time() + seconds},
}
_SENDERS: Final = 64


def waiting(system: System, *, waiters: int, seconds: float) -> Row:
    """The CPU for each second in which these results are awaited, and no worker runs."""

    async def wait(application: OnRaftq) -> Row:
        jobs = await asyncio.gather(*map(application.tasks["result"].aenqueue, range(waiters)))
        async with asyncio.TaskGroup() as group:
            waits = [group.create_task(job.aresult()) for job in jobs]
            await asyncio.sleep(seconds / 2)
            meter = Meter(system.server_ids)
            await asyncio.sleep(seconds)
            row = meter.per(seconds)
            for each in waits:
                each.cancel()
        return row

    with done_file() as done, closing(OnRaftq(system.url, done, "")) as application:
        return asyncio.run(wait(application))


async def sends(system: System, *, count: int) -> dict[str, Row]:
    """By case, the cost of sends with each option: from a client for each sender, and from a shared one."""
    rows = {}
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(raftq.AsyncClient(system.url)) for _ in range(_SENDERS)]
        for name, senders in (("separate", clients), ("shared", clients[:1] * _SENDERS)):
            for option in _OPTIONS:
                case = f"{name}-{option}"
                await clients[0].create_queue(case, priorities=10 if option == "priority" else 1)
                await _send(senders, case, option, 2 * _SENDERS)
                meter = Meter(system.server_ids)
                await _send(senders, case, option, count)
                rows[case] = meter.per(count)
                await clients[0].delete_queue(case, force=True)
    return rows


async def _send(senders: Sequence[raftq.AsyncClient], queue: str, option: str, count: int) -> None:
    draw = Random(count)
    durations = (draw.uniform(3_600, 7_200) for _ in range(count))

    async def send(client: raftq.AsyncClient) -> None:
        for seconds in durations:
            await client.send(queue, bytes(100), **_OPTIONS[option](seconds))

    await asyncio.gather(*map(send, senders))
