"""Warns when a node's stop takes the majority away from a group."""

import asyncio
from contextlib import suppress
from typing import Final, TypedDict

from raftq.base.observability.logs import logger
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.broker.server import Node
from raftq.broker.server.stats.group_health import QuorumReport

_log = logger("raftq.server")

QUERY_SECONDS: Final = 2.0
"""A peer that takes longer counts as down, so that it cannot hold up the stop."""
_LOGGED_QUEUES: Final = 20


class LostMajorities(TypedDict):
    """The fields of the warning. They are JSON values, because a node's process passes them to its holder."""

    node: str
    groups: list[int]
    queues: list[str]


def warn_of(lost: LostMajorities) -> None:
    _log.warning(
        "this stop leaves groups without a majority until nodes return; "
        "remove a node that will not return, with leave() or `raftq cluster remove`",
        node=lost["node"],
        groups=lost["groups"],
        queues=lost["queues"],
    )


async def find_lost_majorities(node: Node) -> LostMajorities | None:
    """Return the groups in which this node votes, and which will have no majority once it has stopped.

    A cluster's only node finds none, because its owner expects that.
    """
    name, machine = node.config.name, node.metadata.machine
    if node.stopped or machine is None or len(node.host.identity.members) < 2:
        return None
    report, stopping = await _query_nodes(node)
    quorums = [report.quorum(each) for each in machine.groups() if each.state == "active"]
    lost = {
        each.group
        for each in quorums
        if name in each.nodes.values() and not each.is_majority(each.able(without=stopping))
    }
    if not lost:
        return None
    queues = sorted(each.name for each in machine.queues() if not lost.isdisjoint(each.groups))
    return LostMajorities(node=name, groups=sorted(lost), queues=queues[:_LOGGED_QUEUES])


async def _query_nodes(node: Node) -> tuple[QuorumReport, set[str]]:
    """Return the nodes' statuses, and the nodes that are stopping.

    This node stores its stop notice before it reads the others'. So of two nodes that stop together, at
    least one learns of the other.
    """
    name = node.config.name
    statuses: dict[str, ops.Status] = {}
    stopping = {name}

    async def query(peer: str) -> None:
        notices = await node.calls.responding([peer], ops.STOP_NOTICE(is_leaving=None))
        stopping.update(each for each, notice in notices.items() if notice["is_leaving"])
        statuses.update(await node.calls.responding([peer], ops.STATUS()))

    with suppress(TimeoutError):
        async with asyncio.timeout(QUERY_SECONDS):
            await node.calls.responding([name], ops.STOP_NOTICE(is_leaving=True))
            await together(map(query, [name, *node.host.links.up()]))
    return QuorumReport(statuses), stopping
