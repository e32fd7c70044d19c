"""Implements a federated client's `receive` and `lease`: it tries each part of the queue (its queue on one
cluster) round-robin, and waits on all of them if none has a message.

Rules:

1. A waiting call looks for changed parts by starting over, about once a second. With many such calls each does
   that less often. Otherwise they would leave the client no time for writes.
2. As in one cluster, at most `WAITING_CALLS_MAX` calls wait on a subscription, and further ones queue behind them.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from raftq.base.placement.federation import Layout
from raftq.base.task_groups import race
from raftq.client.consuming.receive import WAITING_CALLS_MAX, WATCH_SECONDS_MAX
from raftq.client.transport.wait_queue import TimedSemaphore
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.clusters.expired import drop_if_expired
from raftq.federation.clusters.registry import REFRESH_SECONDS, Registry
from raftq.federation.member import MemberClient
from raftq.federation.subscriptions import PartSubscriptions, PausedSubscriptions

_RETRY_SECONDS: Final = 0.05
_RENEWALS_PER_SECOND: Final = 200
"""How many of one client's waiting calls start over in a second."""

Item = TypeVar("Item")


def rotated(items: list[Item], turn: int) -> list[Item]:
    turn %= len(items) or 1
    return items[turn:] + items[:turn]


class FederatedReceiver:
    """Runs the `receive` and `lease` calls of one client."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._places = WeakValueDictionary[tuple[str, str], TimedSemaphore]()
        """By queue and subscription, for as long as it has a call (rule 2)."""
        self._watching_calls = 0
        self._paused = PausedSubscriptions(registry)

    async def receive(
        self,
        queue: str,
        subscription: str,
        take: Callable[[MemberClient, int], Coroutine[Any, Any, list[Item]]],
        *,
        max_messages: int,
        wait: float,
        turn: int,
        subscriptions: PartSubscriptions | None = None,
    ) -> list[Item]:
        """Call `take` on each part for what is still wanted. Fails only if no part responds.

        With `subscriptions`, it checks first that every part has the subscription.
        """
        registry = self._registry
        begun = responded = registry.now()
        places = self._places.setdefault((queue, subscription), TimedSemaphore(WAITING_CALLS_MAX))
        has_place = False
        try:
            while True:
                layout = (await registry.lookup(queue)).layout
                await self._paused.keep(queue, subscription, layout)
                found: list[Item] = []
                working = []
                problem: RaftqError | None = None
                try:
                    if subscriptions is not None:
                        await subscriptions.ensure(queue, subscription, layout)
                except RaftqError as error:
                    if not (isinstance(error, ConnectionFailed) or await self._has_moved(queue, layout, error)):
                        raise
                    problem = error
                names = [] if problem else rotated(layout.readable, turn)
                for member in map(registry.member, names):
                    try:
                        found += await member.run(take(member, max_messages - len(found)))
                    except RaftqError as error:
                        is_passing = found or error.retriable or isinstance(error, QueueNotFound)
                        if not (is_passing or await self._has_moved(queue, layout, error)):
                            raise
                        problem = error
                        continue
                    working.append(member)
                    if len(found) >= max_messages:
                        break
                now = registry.now()
                left = begun + wait - now
                if working or problem is None:
                    responded = now
                    if found or left <= 0:
                        return found
                elif now >= responded + registry.timeout or await self._has_expired(queue, problem):
                    raise problem
                if working and not has_place:
                    must_queue = places.is_full
                    has_place = await places.acquire(left)
                    if must_queue:
                        responded = registry.now()
                        continue  # Messages may have arrived meanwhile.
                await self._watch(working, queue, subscription, seconds_max=left)
        finally:
            if has_place:
                places.release()

    async def _has_expired(self, queue: str, error: RaftqError) -> bool:
        registry = self._registry
        return isinstance(error, QueueNotFound) and await drop_if_expired(registry, await registry.lookup(queue))

    async def _has_moved(self, queue: str, layout: Layout, error: RaftqError) -> bool:
        """Whether a subscription is missing only because a move has removed it from a part of an outdated layout."""
        if error.reason != "no_subscription":
            return False
        return (await self._registry.fetch(queue)).layout != layout

    async def _watch(self, members: list[MemberClient], queue: str, subscription: str, *, seconds_max: float) -> None:
        """Wait until one of the parts may have a message, or it is time to start over (rule 1)."""
        if not members:
            await asyncio.sleep(_RETRY_SECONDS)
            return
        seconds = max(2 * REFRESH_SECONDS, self._watching_calls / _RENEWALS_PER_SECOND)
        seconds = min(seconds, seconds_max, WATCH_SECONDS_MAX)

        async def watch(member: MemberClient) -> None:
            with suppress(RaftqError):  # The next `take` reports it.
                await member.run(member.wait_for_messages(queue, subscription, seconds))

        watches = [partial(watch, each) for each in members]
        self._watching_calls += 1
        try:
            await race([*watches, partial(asyncio.sleep, seconds)])
        finally:
            self._watching_calls -= 1
