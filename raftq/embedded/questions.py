"""What an application can ask its node. The answers are JSON values, because it may be in another process."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftq.embedded import leaving
from raftq.embedded.readiness import unavailable_queues
from raftq.errors import Busy, UnsupportedVersion
from raftq.server import Node

ANSWER_SECONDS: Final = 10.0
"""A node that stops never completes its requests, so each answer needs a limit."""

_QUESTIONS: Final[dict[str, Callable[[Node], Awaitable[Any]]]] = {
    "unavailable_queues": unavailable_queues,
    "check_removal": leaving.check_removal,
    "request_removal": leaving.request_removal,
    "removal_obstacle": leaving.removal_obstacle,
}
"""Processes of different releases share a node, so a released name keeps its meaning."""


async def answer(node: Node, question: str) -> Any:
    """Raises: RaftqError."""
    if question not in _QUESTIONS:
        raise UnsupportedVersion(f"the node's release does not know {question!r}")
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            return await _QUESTIONS[question](node)
    except TimeoutError:
        raise Busy("the cluster did not respond in time", outcome="unknown") from None
