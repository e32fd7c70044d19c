"""Parks requests on a group's leader while their partition moves to another group. The router uses it.

A rejected client would retry after its own backoff, which could double the pause. A parked request is
routed again in the loop iteration in which the partition opens here or is known to be elsewhere.

Rules:

1. A partition's requests keep their order: new ones queue behind parked ones.
2. They wait for at most `WAIT_SECONDS`. Then they fail with Busy, as do all others until the move ends.
3. Parked requests are bounded in bytes; beyond that, requests fail at once.
4. The source group keeps them until it has dropped the partition. The target group has then heard of the
   switch too, and does not send them back.
"""

from asyncio import TimerHandle
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import MIB
from raftq.broker.queue.state.transit import FENCED
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.request import Request
from raftq.errors import RaftqError
from raftq.log.host import Group

WAIT_SECONDS: Final = 1.0
WAITING_BYTES_MAX: Final = 32 * MIB

_Key = tuple[QueueId, PartitionNumber]


@dataclass(slots=True)
class _ParkedRequests:
    """One partition's requests."""

    group: Group
    error: RaftqError
    timer: TimerHandle
    requests: dict[Request, None] = field(default_factory=dict)
    is_overdue: bool = False


class AwaitingMove:
    """One node's parked requests, by partition."""

    def __init__(self, context: NodeContext, resume: Callable[[Request], None]) -> None:
        self._context = context
        self._resume = resume
        self._parked: dict[_Key, _ParkedRequests] = {}
        self._bytes = 0
        context.events.applied.listen(self._review)
        context.events.deposed.listen(self._review)
        context.events.closed.listen(self.stop)

    def has(self, queue: QueueId, partition: PartitionNumber) -> bool:
        return (queue, partition) in self._parked

    def intercept(self, request: Request, group: Group | None, key: _Key) -> bool:
        """Park or fail the request if its partition is moving; returns whether it did.

        `group` is the partition's group, if this node leads it.
        """
        parked = self._parked.get(key)
        if parked is None or (parked.is_overdue and parked.group is not group):
            error = None if group is None else machine_of(group).unavailable(*key)
            if group is None or error is None:
                return False
            if not error.retriable:
                request.fail(error)
                return True
            timer = self._context.loop.call_later(WAIT_SECONDS, self._give_up, key)
            parked = self._parked[key] = _ParkedRequests(group, error, timer)
        size = len(request.body)
        if parked.is_overdue or request.is_cancelled or self._bytes + size > WAITING_BYTES_MAX:
            request.fail(parked.error)
            return True
        requests, refusal = parked.requests, parked.error
        requests[request] = None
        self._bytes += size

        def cancel() -> None:
            del requests[request]
            self._bytes -= size
            request.fail(refusal)

        request.on_cancel = cancel
        return True

    def _review(self, _changed: Group) -> None:
        """Resume the requests that need not wait any longer."""
        for key in list(self._parked) if self._parked else ():
            parked = self._parked.get(key)
            if parked is not None and not self._is_moving(parked.group, key):
                for request in self._take(self._parked.pop(key)):
                    self._resume(request)

    def _is_moving(self, group: Group, key: _Key) -> bool:
        transit = machine_of(group).transit(*key) if group.leading else None
        if transit is None or transit.destination:
            return False
        known = self._context.metadata.group_of(*key)
        return known == group.group or (known is not None and transit.phase == FENCED)

    def _give_up(self, key: _Key) -> None:
        parked = self._parked[key]
        parked.is_overdue = True
        has_switched = self._context.metadata.group_of(*key) != parked.group.group
        for request in self._take(parked):
            if has_switched:
                self._resume(request)
            else:
                request.fail(parked.error)

    def _take(self, parked: _ParkedRequests) -> list[Request]:
        parked.timer.cancel()
        requests = list(parked.requests)
        parked.requests.clear()
        for request in requests:
            request.on_cancel = None
            self._bytes -= len(request.body)
        return requests

    def stop(self) -> None:
        """Drop the parked requests without a response; their connections are closing."""
        while self._parked:
            self._take(self._parked.popitem()[1])
