"""Decides when a worker with `burst` (exit once the queues are empty) has run out of work.

It asks the cluster, because a message that is being delivered to the worker is in no buffer yet. So the
worker also waits for the jobs of other workers, which may fail or enqueue more.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftq import FederatedDescription, QueueDescription
from raftq.errors import InvalidArgument, RaftqError

_CHECK_SECONDS: Final = 0.1

_EMPTY_CHECKS: Final = 2
"""How many checks in a row must find nothing.

One is too few: between describing two queues, a job of the second queue can enqueue to the first and end."""

_BLOCKED_CHECKS: Final = 20
"""Ready messages that no worker has taken for this long are behind a delayed one with their key."""

_MISSING_CHECKS: Final = 300
"""A consumer with a filter creates its subscription as it starts. One that is missing for this long is an error."""


class BurstWaiter:
    """Polls the queues until they have no more work.

    `describe` returns a queue's counts for the worker's subscription. `has_other_work` tells whether the worker
    itself may be about to add messages.
    """

    def __init__(
        self,
        queues: Callable[[], Sequence[str]],
        describe: Callable[[str], Awaitable[QueueDescription]],
        has_other_work: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._has_other_work = has_other_work
        self._queues = queues
        self._describe = describe
        self._missing_checks = 0

    async def wait(self, is_busy: Callable[[], bool]) -> None:
        """Return once nothing is ready or running. It waits through an outage. Raises: RaftqError."""
        quiet_checks = 0
        previous: list[QueueDescription] = []
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            queues = None if is_busy() else await self._describe_all()
            if queues is None or is_busy() or any(map(_has_work, queues)):
                quiet_checks = 0
                continue
            if [each.counts for each in queues] != [each.counts for each in previous]:
                quiet_checks = 0
            previous = queues
            quiet_checks += 1
            may_be_blocked = any(map(_deliverable, queues))
            if quiet_checks >= (_BLOCKED_CHECKS if may_be_blocked else _EMPTY_CHECKS):
                return

    async def _describe_all(self) -> list[QueueDescription] | None:
        """Describe every queue. Return None if one is unavailable, or if the worker may still add messages."""
        try:
            if self._has_other_work is not None and await self._has_other_work():
                return None
            return [await self._describe(name) for name in self._queues()]
        except InvalidArgument:
            self._missing_checks += 1
            if self._missing_checks > _MISSING_CHECKS:
                raise
            return None
        except RaftqError as error:
            if not error.retriable:
                raise
            return None


def _has_work(queue: QueueDescription) -> bool:
    """Return whether the queue has messages that are running, or that are sure to be delivered soon."""
    if queue.in_flight or (isinstance(queue, FederatedDescription) and queue.unavailable):
        return True
    options = queue.subscription_options
    has_rate = options.get("delivery_rate") or options.get("delivery_rate_per_key")
    may_be_blocked = options.get("ordering") == "key" and queue.delayed and not has_rate
    return _deliverable(queue) and not may_be_blocked


def _deliverable(queue: QueueDescription) -> bool:
    return bool(queue.ready) and not queue.subscription_options.get("paused")
