"""Checks, when a client first connects, that the nodes in its URL belong to one cluster.

A node that lost its disk may have bootstrapped a cluster of its own, and would acknowledge messages
that no consumer of the real one receives.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from raftq.base.task_groups import shielded
from raftq.client.transport.connection import Connection
from raftq.errors import ClusterMismatch

GRACE_SECONDS: Final = 0.25
"""How much longer than the first node the others may take. A silent node delays a client no more."""

Opening = asyncio.Task[Connection]


def disagreement(opening: Opening) -> ClusterMismatch | None:
    """Return the error of a finished connection attempt if it reached another cluster."""
    error = None if opening.cancelled() else opening.exception()
    return error if isinstance(error, ClusterMismatch) else None


async def check_agreement(
    openings: Collection[Opening], seconds: float, on_late: Callable[[ClusterMismatch], None]
) -> None:
    """Wait up to `seconds` for the connections to the URL's other nodes.

    If none confirms the first node's cluster in time, `on_late` is called with any later mismatch.

    Raises: ClusterMismatch.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await shielded(asyncio.gather(*openings, return_exceptions=True))
    finished = [each for each in openings if each.done() and not each.cancelled()]
    for error in filter(None, map(disagreement, finished)):
        raise error
    if any(not each.exception() and each.result().cluster for each in finished):
        return

    def late(opening: Opening) -> None:
        if error := disagreement(opening):
            on_late(error)

    for each in openings:
        if not each.done():
            each.add_done_callback(late)
