"""Leases messages from the parts of a federated queue, and settles each handle on the cluster that knows it."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base.outcomes import combined
from raftq.base.partial_effects import errors_in
from raftq.base.task_groups import race
from raftq.base.text.parsing import Duration
from raftq.client.api import QueueClient
from raftq.client.consuming.leases import Lease, LeaseResult, LeaseSource, shared_request_id
from raftq.client.consuming.settle import error_about
from raftq.errors import QueueNotFound, RaftqError
from raftq.federation.clusters.registry import REFRESH_SECONDS, Registry
from raftq.federation.member import MemberClient

_WATCH_SECONDS: Final = 2 * REFRESH_SECONDS
"""A wait for messages ends this soon, because it does not cover the parts that a queue gains meanwhile."""
_FAILED_WATCH_SECONDS: Final = 0.5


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
        raise error_about(combined(errors), unapplied)
    return results
