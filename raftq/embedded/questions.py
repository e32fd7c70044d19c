"""What an application can ask its node. The answers are JSON values, because it may be in another process.

They run on the node's loop, and call the cluster with the node's own rights, so they need no credentials.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.wire import operations as ops
from raftq.broker.server import Node
from raftq.embedded.readiness import unavailable_queues
from raftq.errors import Busy, InvalidArgument, NoQuorum, UnsupportedVersion

ANSWER_SECONDS: Final = 10.0
"""A node that stops never completes its requests, so each answer needs a limit."""


async def _check_removal(node: Node) -> None:
    """Raise a RaftqError unless the node can be removed now, or its removal has begun."""
    name, machine = node.config.name, node.metadata.machine
    if machine is None:
        raise Busy("the cluster has not formed yet")
    if (own := machine.node(name)) is not None and own.departure == "remove":
        return
    responding = (await node.health.query_nodes()).nodes
    down = [each.name for each in machine.nodes() if each.is_staying and each.name not in responding]
    if down:
        raise NoQuorum(
            f"it cannot reach {', '.join(down)}; bring every node back, or remove one that is gone "
            "for good with client.cluster.remove(NAME)"
        )
    await node.calls.call(ops.REMOVE_NODE(name=name, dry_run=True))


async def _request_removal(node: Node) -> None:
    """Ask for the removal, and record that, because only clients' requests are audited otherwise."""
    name = node.config.name
    await node.calls.call(ops.REMOVE_NODE(name=name, dry_run=False))
    services = node.access.services
    if services.policy.is_secured:  # An open cluster has no audit trail.
        services.trail.record(ops.REMOVE_NODE.name, details={"name": name}, reason="Node.leave()")


async def _removal_obstacle(node: Node) -> str:
    """Return what the removal waits for. Raises: InvalidArgument if it was cancelled."""
    name = node.config.name
    progress = await node.calls.call(ops.CLUSTER_PROGRESS())
    if name in progress["staying"]:
        raise InvalidArgument("its removal was cancelled")
    reasons = [progress["departing"].get(name, "it has not learned of its removal yet")]
    reasons += [
        f"group {step['group']} cannot move: {step['blocked']}" for step in progress["steps"] if step["blocked"]
    ]
    return "; ".join(reasons)


async def _request_level(node: Node, *, level: int) -> None:
    """Take the `raise_level_to` of a process that shares the node. Raises: UnsupportedVersion."""
    if level > node.config.max_feature_level:
        raise UnsupportedVersion(
            f"the node's process is held at level {node.config.max_feature_level}; "
            "stop all processes that share it, and start them again"
        )
    node.host.levels.request(level)
    # If the level has risen, the process's first requests must get its rules.
    await node.calls.responding([node.config.name], ops.TAKE_LEVEL(level=node.host.identity.level))


_QUESTIONS: Final[dict[str, Callable[[Node], Awaitable[Any]]]] = {
    "unavailable_queues": unavailable_queues,
    "check_removal": _check_removal,
    "request_removal": _request_removal,
    "removal_obstacle": _removal_obstacle,
    **{
        f"request_level_{level}": partial(_request_level, level=level)
        for level in range(LOWEST_LIVE_LEVEL, FEATURE_LEVEL + 1)
    },
}
"""During an upgrade, processes of two releases share a node, so a name keeps its meaning."""


async def answer(node: Node, question: str) -> Any:
    """Return the answer of `node` to the question of this name. Raises: RaftqError."""
    if question not in _QUESTIONS:
        raise UnsupportedVersion(f"the node's release does not know {question!r}")
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            return await _QUESTIONS[question](node)
    except TimeoutError:
        raise Busy("the cluster did not respond in time", outcome="unknown") from None
