"""Carries out `AsyncClient.cancel`: it locates the messages of the receipts, and cancels them in batches."""

from typing import Final

from raftq.base.ids import QueueId
from raftq.base.partial_effects import after_effect
from raftq.base.wire import operations as ops
from raftq.client.administration.positions import LocatedMessages, MessageReference, locate
from raftq.client.transport.routing import Router
from raftq.errors import QueueNotFound

_CANCELLED_TOGETHER: Final = 1_000
"""A Raft group applies each request as one command, and more offsets would block it for too long."""


class Cancellation:
    """Cancels messages in the queue that now has `name`, if they were sent to it or to a queue that it copies."""

    def __init__(self, router: Router, seconds: float, name: str, *, ready: bool) -> None:
        self._router = router
        self._seconds = seconds
        self._name = name
        self._ready = ready

    async def run(self, references: list[MessageReference]) -> int:
        """Returns how many of the messages are cancelled."""
        while True:
            located = await locate(self._router, self._seconds, self._name, references)
            try:
                return await self._cancel_all(located)
            except QueueNotFound:
                if located.queue_id is None:
                    raise
                present = await self._router.recent_queue(self._name, self._seconds)
                if present.id == located.queue_id:  # That may come from a node that lags.
                    present = await self._router.current_queue(self._name, self._seconds)
                if present.id == located.queue_id:
                    raise

    async def _cancel_all(self, located: LocatedMessages) -> int:
        pairs = located.pairs()
        cancelled = 0
        for start in range(0, len(pairs), _CANCELLED_TOGETHER):
            page = pairs[start : start + _CANCELLED_TOGETHER]
            with after_effect(has_effect=cancelled > 0):
                cancelled += await self._cancel(page, located.queue_id)
        return cancelled

    async def _cancel(self, pairs: list[list[int]], queue_id: QueueId | None) -> int:
        """Send one request. Raises: QueueNotFound, also if the name now belongs to a queue with another id."""
        request = ops.CANCEL(name=self._name, offsets=pairs, id=queue_id, ready=True if self._ready else None)
        reply = await self._router.call(request.without_nulls(), self._seconds)
        return reply["cancelled"]
