"""Implements a federated client's `receive` and `lease`.

A call tries each part of the queue round-robin, and waits on all of them if none has a message. A lease's handle is
settled on the cluster that knows it.

Rules:

1. A waiting call looks for changed parts by starting over, about once a second. With many such calls each does
   that less often. Otherwise they would leave the client no time for writes.
2. As in one cluster, at most `WAITING_CALLS_MAX` calls wait on a subscription, and further ones queue behind them.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from raftq.base.call_errors import combined_error, errors_in
from raftq.base.placement.federation_layout import Layout
from raftq.base.task_groups import race
from raftq.base.text.parsing import Duration
from raftq.client.api import QueueClient
from raftq.client.consuming.delivery_leases import Lease, LeaseResult, LeaseSource, shared_request_id
from raftq.client.consuming.receive import WAITING_CALLS_MAX, WATCH_SECONDS_MAX
from raftq.client.consuming.settle import error_about
from raftq.client.transport.wait_queue import TimedSemaphore
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.clusters.registry_cache import REFRESH_SECONDS, Registry
from raftq.federation.clusters.stale_records import drop_if_expired
from raftq.federation.member_client import MemberClient
from raftq.federation.part_subscriptions import PartSubscriptions, PausedSubscriptions

_RETRY_SECONDS: Final = 0.05
_RENEWALS_PER_SECOND: Final = 200
"""How many of one client's waiting calls start over in a second."""

Item = TypeVar("Item")

_WATCH_SECONDS: Final = 2 * REFRESH_SECONDS
"""A wait for messages ends this soon, because it does not cover the parts that a queue gains meanwhile."""
_FAILED_WATCH_SECONDS: Final = 0.5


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


class FederatedLeaseSource:
    """Leases from all parts of a federated queue, as `LeaseSource` does from one."""

    def __init__(self, client: QueueClient[Any], registry: Registry, queue: str, subscription: str) -> None:
        self._client = client
        self._registry = registry
        self._queue = queue
        self._subscription = subscription

    async def lease(self, *, max_messages: int, visibility_timeout: int | None, request_id: str | None) -> list[Lease]:
        return await self._client.lease(
            self._queue,
            max_messages=max_messages,
            subscription=self._subscription,
            visibility_timeout=visibility_timeout,
            request_id=request_id,
        )

    def shared_request_id(self, share: int) -> str:
        """Return the id of one receive for several polls, each of which gets `share` messages."""
        return shared_request_id(self._registry.outside.entropy, share)

    async def wait_ready(self, workers: int) -> None:
        layout = (await self._registry.lookup(self._queue)).layout
        members = map(self._registry.member, layout.readable)
        # A member has a `problem` while its cluster is down.
        watches = [partial(self._watch, member, workers) for member in members if member.problem is None]
        await race([*watches, partial(asyncio.sleep, _WATCH_SECONDS)])

    async def _watch(self, member: MemberClient, workers: int) -> None:
        try:
            await member.run(member.wait_for_messages(self._queue, self._subscription, _WATCH_SECONDS, workers=workers))
        except RaftqError:
            # The next `lease` reports it, unless other parts work. It must not follow in a tight loop.
            await asyncio.sleep(_FAILED_WATCH_SECONDS)

    async def requeue(self, handles: Iterable[str]) -> list[LeaseResult]:
        async def requeue_in(member: MemberClient, pairs: list[tuple[str, Duration]]) -> list[LeaseResult]:
            source = LeaseSource(member, self._queue, self._subscription)
            return await source.requeue(handle for handle, _ in pairs)

        return await settle_leases(self._registry, self._queue, [(handle, 0) for handle in handles], requeue_in)


async def settle_leases(
    registry: Registry,
    queue: str,
    pairs: list[tuple[str, Duration]],
    settle: Callable[[MemberClient, list[tuple[str, Duration]]], Coroutine[Any, Any, list[LeaseResult]]],
) -> list[LeaseResult]:
    """Call `settle` on the cluster that knows each handle, and return the results in the order of `pairs`."""
    await registry.lookup(queue)
    results: list[LeaseResult] = ["invalid"] * len(pairs)

    async def settle_on(cluster: str, positions: list[int]) -> list[int]:
        """Returns the positions of the handles that this cluster does not know."""
        member = registry.member(cluster)
        some = [(pairs[at][0].partition(".")[0], pairs[at][1]) for at in positions]
        try:
            settled = dict(zip(positions, await member.run(settle(member, some)), strict=True))
        except RaftqError as error:
            failed = set(error.failed or range(len(positions)))
            for within in set(range(len(positions))) - failed:
                results[positions[within]] = "ok"
            raise
        for at, result in settled.items():
            if result != "invalid":
                results[at] = result
        return [at for at, result in settled.items() if result == "invalid"]

    async def settle_share(cluster: str, positions: list[int]) -> None:
        unknown, has_moved = positions, False
        try:
            if cluster in registry.clusters:
                unknown = await settle_on(cluster, positions)
        except QueueNotFound:
            has_moved = True
            registry.suspect_move(queue)
            for position in positions:
                results[position] = "expired"
        # After a move with all state, the part that knows a handle is on another cluster.
        for other in (await registry.lookup(queue)).layout.parts:
            if unknown and (has_moved or other != cluster):
                registry.member(other).forget_queue(queue)  # It may have been there before.
                with suppress(QueueNotFound if has_moved else RaftqError):
                    unknown = await settle_on(other, unknown)

    shares: dict[str, list[int]] = {}
    for position, (text, _) in enumerate(pairs):
        shares.setdefault(text.partition(".")[2], []).append(position)
    shares.pop("", None)
    settles = (settle_share(cluster, positions) for cluster, positions in shares.items())
    if errors := errors_in(await asyncio.gather(*settles, return_exceptions=True)):
        unapplied = [position for position, result in enumerate(results) if result != "ok"]
        raise error_about(combined_error(errors), unapplied)
    return results
