"""A reader's lease on the logs of a running cluster. Replicas compact independently, so every node is asked."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any, Final, Protocol, Self, runtime_checkable

from raftq.client.ports import SECOND_US
from raftq.client.transport.routing import Router
from raftq.client.transport.url import Address
from raftq.errors import RaftqError
from raftq.ids import GroupId, Index
from raftq.tasks import cancel_all, together
from raftq.wire import operations as ops

_RENEW_SECONDS: Final = 5.0
"""Short, because a node that restarts has no lease until then."""
_REQUEST_SECONDS: Final = 2.0


class LogLease:
    """Renews itself inside `async with`. Reading works without it, so failures only go to `problems`.

    Args:
        router: The connections to use.
        holder: What operators see.
        after: For each group, the index after which entries stay whole. Change the attribute to advance.
        hold_others: Keep all entries of the groups that `after` does not name.
        seconds: How long it lasts without a renewal.
        key: Identifies it among one user's leases; by default random.
        release: Whether leaving the block ends it at once.
    """

    def __init__(
        self,
        router: Router,
        holder: str,
        *,
        after: Mapping[GroupId, Index] | None = None,
        hold_others: bool = False,
        seconds: float = 60.0,
        key: int | None = None,
        release: bool = True,
    ) -> None:
        self._router = router
        self._holder = holder
        self._hold_others = hold_others
        self._seconds = seconds
        self._key = router.outside.entropy.below(1 << 63) if key is None else key
        self._release = release
        self._granted: dict[Address, None] = {}
        self.after = dict(after or {})
        self.problems: dict[Address, str] = {}
        """Why nodes did not grant the last renewal."""

    async def __aenter__(self) -> Self:
        await self.renew()
        self._renewing = self._router.in_background(self._keep_renewing())
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all([self._renewing])
        if self._release:
            await self._send(self._granted, 0)

    async def renew(self) -> None:
        """Send `after` to every node now."""
        router = self._router
        with suppress(RaftqError):
            await router.learn_nodes(router.allow_network(_REQUEST_SECONDS), fresh=False)
        self.problems = await self._send(router.node_addresses(), self._seconds)

    async def _keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(min(_RENEW_SECONDS, self._seconds / 3))
            await self.renew()

    async def _send(self, addresses: Iterable[Address], seconds: float) -> dict[Address, str]:
        request = ops.LOG_LEASE(
            lease=self._key,
            holder=self._holder,
            ttl_us=int(seconds * SECOND_US),
            after=list(self.after.items()),
            hold_others=self._hold_others,
        )
        timeout, problems = self._router.allow_network(_REQUEST_SECONDS), dict[Address, str]()

        async def send(address: Address) -> None:
            try:
                connection = await self._router.to_address(address, timeout)
                problem = (await connection.control(request, timeout))["refused"]
            except RaftqError as error:
                problem = str(error)
            if problem is None:
                self._granted[address] = None
            else:
                problems[address] = problem

        await together(map(send, list(addresses)))
        return problems


@runtime_checkable
class _Leasing(Protocol):
    def lease(self, holder: str, **options: Any) -> LogLease: ...


def holding(
    source: object, holder: str, groups: Iterable[GroupId]
) -> AbstractAsyncContextManager[object]:
    """Keep all entries of these groups, if the source is a running cluster."""
    if isinstance(source, _Leasing):
        return source.lease(holder, after=dict.fromkeys(groups, Index(0)))
    return nullcontext()
