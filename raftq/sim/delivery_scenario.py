"""Scripted simulator scenarios for delivery limits, requeues and priorities.

In each, one client drives a queue of its own into a rare state. `bugs.py` uses them to show that the queue
checkers find its planted bugs.
"""

from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftq.base.ids import GroupId
from raftq.client.client import AsyncClient
from raftq.sim.scenario import ScenarioDriver

_QUEUE: Final = "staged"
_BODIES: Final = [b"job"] * 10
_WAIT_SECONDS: Final = 0.2


async def leader_changes_with_empty_bucket(driver: ScenarioDriver) -> None:
    """A rate limit's burst is used up. Leadership moves long before the next token is due."""

    async def steps(client: AsyncClient) -> None:
        queue = await client.create_queue(_QUEUE, partitions=1, delivery_rate="1/m", delivery_burst=2)
        await client.send_many(_QUEUE, _BODIES)
        group = GroupId((await client.describe_queue(queue.name)).partitions[0].group)
        for _ in range(4):
            await client.receive(_QUEUE, max_messages=len(_BODIES), wait=_WAIT_SECONDS)
            old = await driver.leader(group)
            driver.transfer(old, driver.others(old)[0])
            await driver.new_leader(old, seconds=1.0, group=group)

    await _with_client(driver, steps)


async def key_has_more_than_its_limit(driver: ScenarioDriver) -> None:
    """A consumer asks for the whole backlog of a key that may have one message in flight."""

    async def steps(client: AsyncClient) -> None:
        await client.create_queue(_QUEUE, partitions=1, max_in_flight_per_key=1)
        for body in _BODIES:
            await client.send(_QUEUE, body, key=b"hot")
        for _ in range(2):
            await client.receive(_QUEUE, max_messages=len(_BODIES), wait=_WAIT_SECONDS)

    await _with_client(driver, steps)


async def requeued_message_comes_first(driver: ScenarioDriver) -> None:
    """A consumer keeps requeuing the first message while new ones wait behind it."""

    async def steps(client: AsyncClient) -> None:
        await client.create_queue(_QUEUE, partitions=1, delivery_limit=None)
        await client.send_many(_QUEUE, _BODIES)
        for _ in range(20):
            for message in await client.receive(_QUEUE, max_messages=1, wait=_WAIT_SECONDS):
                await message.nack(delay=0)
            await driver.pause(0.01, 0.05)

    await _with_client(driver, steps)


async def urgent_message_leads_its_key(driver: ScenarioDriver) -> None:
    """Ordinary messages directly follow an urgent one of their key, and then comes another key's urgent one."""

    async def steps(client: AsyncClient) -> None:
        await client.create_queue(_QUEUE, partitions=1, ordering="key", priorities=2)
        # Separate sends would be scanned one by one, and never form one span.
        await client.send_many(_QUEUE, [b"urgent", *_BODIES], keys=b"a", priority=[1] + [0] * len(_BODIES))
        await client.send(_QUEUE, b"urgent", key=b"b", priority=1)
        await driver.pause(1.0, 1.5)
        await client.receive(_QUEUE, max_messages=4)

    await _with_client(driver, steps)


async def _with_client(driver: ScenarioDriver, steps: Callable[[AsyncClient], Coroutine[Any, Any, None]]) -> None:
    process, outside = driver.cluster.add_machine("stager").start()

    async def connected() -> None:
        async with AsyncClient(driver.cluster.url, outside=outside) as client:
            await steps(client)

    await process.spawn(connected())
