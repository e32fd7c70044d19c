"""Takes and renews a log lease, which keeps a running cluster from compacting what a reader still needs.

Without one, a long replay on a busy cluster fails because its next entries are gone.

- Every node is asked, not only the leaders. Replicas compact independently, and the leadership may
  pass to any of them during the read.
- A node holds a log lease only in memory and only for a limited time, so that a reader that dies cannot
  fill its disk. The reader therefore renews it in the background.
- A node that refuses or cannot be reached does not fail the read, which may well succeed without it.
- Renewals do not bring back a log lease that an administrator has ended. Only a new reader takes it again.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any, Final, Protocol, Self, runtime_checkable

from raftq.base.addresses import Address
from raftq.base.ids import GroupId, Index
from raftq.base.task_groups import cancel_all, together
from raftq.base.wire import operations as ops
from raftq.client.environment import SECOND_US
from raftq.client.transport.routing import Router
from raftq.errors import RaftqError

_RENEW_SECONDS: Final = 5.0
"""This is short, because a node that restarts has no log lease until the next renewal."""
_REQUEST_SECONDS: Final = 2.0


class LogLease:
    """A log lease that renews itself inside `async with`. Failures only go to `problems`.

    Args:
        router: The connections to use.
        holder: The name under which operators see the log lease.
        after: For each group, the index after which entries keep their bodies. A reader that has
            advanced changes the attribute, and the next renewal sends it.
        hold_others: Whether to keep all entries of the groups that `after` does not name.
        seconds: How long the log lease lasts without a renewal.
        key: The number that tells it from the same user's other log leases; by default random.
        release: Whether leaving the block ends the log lease at once. Otherwise it expires.
        retake: Whether entering the block takes it even if an administrator has ended an earlier log
            lease with this `key`.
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
        retake: bool = False,
    ) -> None:
        self._router = router
        self._holder = holder
        self._hold_others = hold_others
        self._seconds = seconds
        self._key = router.outside.entropy.below(1 << 63) if key is None else key
        self.ends_on_exit = release
        self._retakes = retake
        self._granted: dict[Address, None] = {}
        """The nodes that have ever granted it. Unlike a set, a dict keeps simulated runs repeatable."""
        self.after = {} if after is None else dict(after)
        self.problems: dict[Address, str] = {}
        """Why nodes did not grant the last renewal."""
        self.ended_on: list[Address] = []
        """The nodes that refused the last renewal because an administrator has ended the log lease."""

    async def __aenter__(self) -> Self:
        await self.renew()
        if self._retakes and self.ended_on:
            # A node forgets the administrator's act once the holder has ended the log lease too.
            await self._send(self.ended_on, seconds=0)
            await self.renew()
        self._renewing = self._router.in_background(self._keep_renewing())
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all([self._renewing])
        if self.ends_on_exit:
            await self._send(self._granted, seconds=0)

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
        """Set the log lease on these nodes, or end it with 0 seconds. Returns why any of them did not."""
        request = ops.LOG_LEASE(
            lease=self._key,
            holder=self._holder,
            ttl_us=int(seconds * SECOND_US),
            after=list(self.after.items()),
            hold_others=self._hold_others,
        )
        timeout = self._router.allow_network(_REQUEST_SECONDS)
        problems: dict[Address, str] = {}
        ended_on: list[Address] = []

        async def send(address: Address) -> None:
            try:
                connection = await self._router.to_address(address, timeout)
                reply = await connection.control(request, timeout)
                problem = reply["refused"]
                if reply.get("is_ended"):
                    ended_on.append(address)
            except RaftqError as error:
                problem = str(error)
            if problem is None:
                self._granted[address] = None
            else:
                problems[address] = problem

        await together(map(send, list(addresses)))
        self.ended_on = ended_on
        return problems


@runtime_checkable
class _RunningCluster(Protocol):
    """The only kind of source that can grant a log lease."""

    def lease(self, holder: str, **options: Any) -> LogLease: ...


def holding(source: object, holder: str, groups: Iterable[GroupId]) -> AbstractAsyncContextManager[object]:
    """A log lease on all entries of these groups. It does nothing unless the source is a running cluster."""
    if isinstance(source, _RunningCluster):
        return source.lease(holder, after=dict.fromkeys(groups, Index(0)))
    return nullcontext()
