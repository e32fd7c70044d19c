"""Graceful shutdown: transfer leaderships, redirect clients, then close their connections.

1. The node stops listening and transfers each group it leads to a reachable voter with an intact
   log. This includes groups whose election it is about to win. It offers a group to each node only
   once, or nodes that stop together would pass it back and forth until their time is up.
2. From then on, requests for groups led elsewhere are redirected instead of forwarded, so clients
   move to other nodes with nothing in flight. They get 50 ms for that, and up to 250 ms more while
   requests are in progress.
3. Connections close before the logs do, so that no client waits for the logs' final sync.

No session's messages are requeued, not even those of clients that have just disconnected. They
reattach through another node, and an earlier requeue would deliver to others the messages that they
are working on. The visibility timeout covers clients that never return.
"""

import asyncio
from collections import defaultdict
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.broker.server.context import NodeContext
from raftq.broker.server.listener import ClientListener
from raftq.broker.server.routing.router import Router
from raftq.log.host import Group
from raftq.log.raft import Role

_log = logger("raftq.server")

TRANSFER_SECONDS: Final = 0.5
SLOW_TRANSFER_SECONDS: Final = 8.0
"""The most that slow disks and links add. A supervisor kills a process that takes much longer."""

REDIRECT_SECONDS: Final = 0.05
"""A busy producer sends at least one request in this time, and is redirected."""

IN_FLIGHT_SECONDS: Final = 0.25
_POLL_SECONDS: Final = 0.005
_LEADING_ROLES: Final = (Role.LEADER, Role.CANDIDATE)


class GracefulShutdown:
    """Runs the shutdown steps of one node."""

    def __init__(self, context: NodeContext, router: Router, listener: ClientListener) -> None:
        self._context = context
        self._router = router
        self._listener = listener
        self._transferring: list[Group] = []
        self._offered: defaultdict[int, list[str]] = defaultdict(list)
        """By group, the transferees that this node has chosen since the shutdown began, in order."""
        self._transferred = asyncio.Event()
        context.events.led.listen(self.led)
        context.events.follows.listen(self.leader_changed)
        context.events.deposed.listen(self.leader_changed)
        context.events.link_lost.listen(self.link_lost)

    async def run(self) -> None:
        """Return once nothing depends on this node, or the steps have timed out."""
        self._context.stopping = True
        self._listener.stop_listening()
        has_successor = await self._transfer_leaderships()
        if self._listener.connections and has_successor:
            await asyncio.sleep(REDIRECT_SECONDS)
            for _ in range(round(IN_FLIGHT_SECONDS / _POLL_SECONDS)):
                if not self._listener.is_busy() and not self._router.is_busy():
                    break
                await asyncio.sleep(_POLL_SECONDS)
        self._listener.close_connections()
        # Let the responses out first: closing the logs blocks the event loop.
        await asyncio.sleep(0)
        for _ in range(round(REDIRECT_SECONDS / _POLL_SECONDS)):
            if not self._listener.connections:
                break
            await asyncio.sleep(_POLL_SECONDS)

    async def _transfer_leaderships(self) -> bool:
        """Transfer every leadership. Return whether another node leads, or could lead, instead of this one."""
        linked = self._context.host.links.up()
        self._transferring = [
            group
            for group in self._context.host.groups.values()
            if not group.quarantined and (group.raft.role is Role.CANDIDATE or self._offer(group))
        ]
        if not self._transferring:
            return bool(linked)
        limit = self._context.host.delays.stretch(int(TRANSFER_SECONDS * SECOND)) / SECOND
        configured = TRANSFER_SECONDS * self._context.host.delays.slowdown
        try:
            async with asyncio.timeout(min(limit, configured + SLOW_TRANSFER_SECONDS)):
                await self._transferred.wait()
        except TimeoutError:
            if remaining := [group.group for group in self._transferring if group.leading]:
                _log.warning("leadership transfer timed out, shutting down anyway", groups=remaining)
        return True

    def _offer(self, group: Group) -> bool:
        """Start a transfer to a node that has not been offered the group yet. Return whether there is one."""
        offered = self._offered[group.group]
        others = [node for node in self._context.host.links.up() if node not in offered]
        transferee = group.leadership.transfer.begin(reachable=others)
        if transferee is not None:
            offered.append(transferee)
        return transferee is not None

    def led(self, group: Group) -> None:
        """Transfer a leadership that this node won after the shutdown began."""
        if self._context.stopping:
            self._offer_to_next(group)

    def link_lost(self, node: str) -> None:
        """Replace a transferee that has gone, as when it has finished its own shutdown."""
        for group in list(self._transferring):
            if group.raft.role is Role.LEADER and self._offered[group.group][-1:] == [node]:
                self._offer_to_next(group)

    def _offer_to_next(self, group: Group) -> None:
        """Wait for the group only if a transferee is left."""
        self._transferring = [each for each in self._transferring if each is not group]
        if self._offer(group):
            self._transferring.append(group)
        self.leader_changed(group)

    def leader_changed(self, _group: Group) -> None:
        """Called when a group's leader changes to another node, or to none."""
        is_done = not any(group.raft.role in _LEADING_ROLES for group in self._transferring)
        if self._context.stopping and is_done:
            self._transferred.set()
