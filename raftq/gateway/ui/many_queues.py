"""Fetches queue statistics for the dashboard in pages, when a cluster has too many queues to fetch them all."""

from collections.abc import Sequence
from typing import Final

from raftq import AsyncClient, QueueStats
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import ControlRequests
from raftq.client.internal.results import with_dead_letter_depth

FETCHED_MAX: Final = 10_000


async def fetch(client: AsyncClient, fields: ops.GetStats, enough: int | None = None) -> list[QueueStats]:
    """The matching queues by id: all, or at least `enough`. Raises: RaftqError."""
    return await ControlRequests(client).queue_stats(fields, enough)


def with_depths(queues: Sequence[QueueStats], in_use: Sequence[QueueStats]) -> list[QueueStats]:
    """Add the depths of the dead-letter queues that are in use."""
    known = {each.name: each for each in in_use}
    return [with_dead_letter_depth(each, known) for each in queues]
