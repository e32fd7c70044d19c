"""Parks requests on the node that received them while their group elects a leader. The router uses it.

A rejected client would retry after its own backoff, usually too early or too late. A parked request
resumes in the loop iteration in which the leader becomes known. New requests queue behind parked ones,
which keeps their order.

Rules:

1. A request waits for at most `WAIT_SECONDS`, then fails with NotLeader.
2. A node that cannot reach a majority of the group parks nothing: the next leader will be elsewhere,
   so the client should try another node.
3. Parked requests are bounded in bytes; beyond that, requests fail at once.
"""

from asyncio import TimerHandle
from collections.abc import Callable
from typing import Final

from raftq.base.ids import GroupId
from raftq.base.limits import MIB
from raftq.base.wire.errors import NotLeader
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.request import Request
from raftq.log.host import Group

WAIT_SECONDS: Final = 0.25
"""An election takes a fifth of this after a closed link, and is usually over by then after a timeout."""

WAITING_BYTES_MAX: Final = 8 * MIB


class AwaitingLeader:
    """One node's parked requests, by group."""

    def __init__(
        self, context: NodeContext, is_reachable: Callable[[GroupId], bool], resume: Callable[[Request], None]
    ) -> None:
        self._context = context
        self._is_reachable = is_reachable
        self._resume = resume
        self._waiting: dict[GroupId, dict[Request, TimerHandle]] = {}
        self._bytes = 0
        context.events.led.listen(self.leader_found)
        context.events.follows.listen(self.leader_found)
        context.events.closed.listen(self.stop)

    def has(self, group: GroupId) -> bool:
        return group in self._waiting

    def wait(self, request: Request, group: GroupId) -> bool:
        """Park the request until `leader_found`. Returns False if it must fail now instead."""
        size = len(request.body)
        if self._bytes + size > WAITING_BYTES_MAX or not self._sees_majority(group):
            return False
        timer = self._context.loop.call_later(WAIT_SECONDS, self._fail, request, group)
        self._waiting.setdefault(group, {})[request] = timer
        self._bytes += size
        request.on_cancel = lambda: self._fail(request, group)
        return True

    def _sees_majority(self, group: GroupId) -> bool:
        replica = self._context.host.groups.get(group)
        if self._context.stopped or replica is None or replica.quarantined or replica.stopped:
            return False
        links = self._context.host.links
        seen = {each: links.link(name).is_responsive for each, name in replica.nodes.items()}
        return replica.raft.membership.has_quorum({**seen, replica.replica: True})

    def leader_found(self, replica: Group) -> None:
        """Resume the group's parked requests in order, if its leader is reachable."""
        group = replica.group
        if group not in self._waiting or not self._is_reachable(group):
            return
        for request in self._take(group):
            self._resume(request)

    def _take(self, group: GroupId) -> list[Request]:
        waiting = self._waiting.pop(group, {})
        for request, timer in waiting.items():
            timer.cancel()
            request.on_cancel = None
            self._bytes -= len(request.body)
        return list(waiting)

    def _fail(self, request: Request, group: GroupId) -> None:
        waiting = self._waiting[group]
        waiting.pop(request).cancel()
        if not waiting:
            del self._waiting[group]
        self._bytes -= len(request.body)
        request.fail(NotLeader(None))

    def stop(self) -> None:
        """Drop the parked requests without a response; their connections are closing."""
        for group in list(self._waiting):
            self._take(group)
