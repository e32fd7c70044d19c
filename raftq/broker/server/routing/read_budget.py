"""Rate-limits the operations that read a log in bulk, such as exports.

They share the node's catch-up budget: the bytes per second that it allows for bringing lagging replicas up
to date (`host.catch_up`).
"""

from asyncio import TimerHandle
from functools import partial

from raftq.base.limits import SECOND
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy
from raftq.log.host.catch_up import CatchUpShare


class ReadBudget:
    """One share of the catch-up budget, and the requests that wait for it in the order of arrival."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._share = CatchUpShare(context.host.catch_up)
        self._waiting: dict[Request, EagerSignal[bool]] = {}
        self._admitted: Request | None = None
        """The request that is starting over because its turn has come."""
        self._timer: TimerHandle | None = None

    def spent(self, size: int) -> None:
        self._share.spent(size)

    async def admit(self, call: ServerCall) -> None:
        """Return without waiting if the request may read now.

        Otherwise it waits for its turn and then starts over, so the handler repeats every check that
        precedes this call. Raises: Busy if the caller cancels, before anything is read.
        """
        request = call.request
        if request is self._admitted or (not self._waiting and self._share.may_spend()):
            return
        turn = self._waiting[request] = EagerSignal[bool](loop=self._context.loop)
        request.on_cancel = partial(turn.set, False)
        self._update_timer()
        try:
            if not await turn:
                raise Busy("the request was abandoned")
        finally:
            del self._waiting[request]
            request.on_cancel = None
            self._update_timer()
        call.restart()

    def _update_timer(self) -> None:
        if self._admitted is not None:
            return  # `_admit_waiting` does it at its end.
        if self._waiting and self._timer is None:
            seconds = max(self._share.deadline - self._context.now(), 0) / SECOND
            self._timer = self._context.loop.call_later(seconds, self._admit_waiting)
        elif not self._waiting and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _admit_waiting(self) -> None:
        """Each handler runs inside `set`, so it has spent its bytes before the next is considered."""
        while self._waiting and self._share.may_spend():
            self._admitted, turn = next(iter(self._waiting.items()))
            turn.set(True)
        self._admitted = self._timer = None
        self._update_timer()
