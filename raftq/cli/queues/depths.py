"""Fetches the queue depths that `raftq queue list` shows, a page of queues at a time.

A depth that the cluster does not report in time is shown as unknown, so that the list does not fail.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base.wire import operations as ops
from raftq.client.administration.stats import QueueStats, queue_stats_of, without_unused_backlog
from raftq.client.client import AsyncClient
from raftq.client.results import Lag, QueueSummary
from raftq.errors import RaftqError

FETCHED_MAX: Final = 1_000
"""With more queues, only those in use are fetched."""
PAGE_SECONDS: Final = 3.0


class QueueDepth(NamedTuple):
    """The depth of the subscription that is furthest behind, or None if it is unknown."""

    messages: int | None = None
    is_partial: bool = False
    """Whether the figures leave out an unavailable partition."""
    retained_messages: int | None = None
    """This and `cursor_lag` are known only for a log."""
    cursor_lag: int | None = None
    awaited: int | None = None
    """The depth without a log's unused subscription "default", if that differs. The table shows this."""
    lag: Lag | None = None
    """That of the subscription or cursor that is furthest behind."""

    def __str__(self) -> str:
        return self.text(self.messages if self.awaited is None else self.awaited) or "unknown"

    def text(self, figure: int | None) -> str:
        """One of the figures, marked if it is a lower bound. Empty for None."""
        return "" if figure is None else f"{'>=' * self.is_partial}{figure}"


_IDLE: Final = QueueDepth(0, lag=Lag())


async def fetch(client: AsyncClient, queues: Sequence[QueueSummary], seconds: float) -> list[QueueDepth]:
    """The depth of each queue, as far as it can be read in about `seconds`."""
    found: dict[str, QueueDepth] = {}
    idle_up_to = 0
    if len(queues) > FETCHED_MAX:
        after = await _read(client, {"in_use": True}, found, seconds)
        idle_up_to = max(each.id for each in queues) if after is None else after
        if after == 0:  # A group has no leader.
            await _read(client, {}, found, min(seconds, PAGE_SECONDS))
    elif queues:
        await _read(client, {}, found, seconds)
    return [
        found.get(each.name, _IDLE if each.id <= idle_up_to and each.state == "active" else QueueDepth())
        for each in queues
    ]


async def _read(client: AsyncClient, fields: ops.GetStats, found: dict[str, QueueDepth], seconds: float) -> int | None:
    """Add pages of depths to `found`. Return the id of the last queue that was covered, or None if all were."""
    after: int | None = 0
    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(seconds):
            while after is not None:
                request = ops.QUEUE_STATS(**fields | {"after": after or None}).without_nulls()
                reply = await asyncio.wait_for(client._call(request), PAGE_SECONDS)  # noqa: SLF001
                for stats in map(queue_stats_of, reply["queues"]):
                    found[stats.name] = _depth_of(stats)
                after = reply["next"]
    return after


def _depth_of(stats: QueueStats) -> QueueDepth:
    is_partial = bool(stats.unavailable_partitions or stats.restoring_from)
    if is_partial and not stats.depth:
        return QueueDepth()
    depth = QueueDepth(stats.depth, is_partial, stats.retained_messages, stats.cursor_lag, lag=stats.lag)
    awaited = without_unused_backlog(stats).depth
    return depth if awaited == stats.depth else depth._replace(awaited=awaited)
