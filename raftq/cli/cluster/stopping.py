"""`raftq cluster wait-to-stop`, which holds back a planned stop that would take a quorum away."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

from raftq.cli.cluster.scaling import NodeArgument
from raftq.cli.framework.connect import advised, open_client
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.output import print_json, print_note, print_text
from raftq.client.client import AsyncClient
from raftq.env import loop
from raftq.wire import operations as ops

POLL_SECONDS: Final = 5
TURN_POLLS: Final = 6
"""Long enough for another waiting node to notice its turn and exit, which takes up to 20 s."""


def wait_to_stop(
    name: NodeArgument, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False
) -> None:
    """Wait until a node can stop without taking a group's quorum away. It stops nothing.

    It does not wait for a group that has no quorum anyway, or fewer than three voters.
    Nodes that had to wait take turns, 30 s apart, from the last name to the first.
    It fails if the cluster does not respond within --timeout.

    ```
    raftq cluster wait-to-stop n2 && systemctl restart raftq
    ```
    """
    with advised():
        loop.run(until_spared(name, lambda: open_client(servers), print_note))
    if as_json:
        print_json({"node": name})
    else:
        print_text(f"node {name} can stop")


async def until_spared(
    name: str,
    connect: Callable[[], AbstractAsyncContextManager[AsyncClient]],
    note: Callable[[str], None],
) -> None:
    """Return when no group needs the node. Raises: RaftqError if the cluster cannot say."""
    polls_left, noted = 0, None
    while True:
        # A new connection each time, so that the wait ends when the nodes' DNS names are deleted.
        async with connect() as client:
            if groups := _groups_that_need(name, await client.cluster.what_if(name)):
                # The node that they wait for may release several at once, and only one may go.
                nodes = (await client.status())["nodes"]
                polls_left = TURN_POLLS * sum(node["name"] > name for node in nodes)
                if groups != noted:
                    note(f"waiting: group(s) {', '.join(map(str, groups))} need node {name}")
                    noted = groups
            elif polls_left:
                polls_left -= 1
            else:
                return
        await asyncio.sleep(POLL_SECONDS)


def _groups_that_need(name: str, impact: ops.Impact) -> list[int]:
    """The groups that have a quorum only with this node, and could have one without it."""
    return [
        group["group"]
        for group in impact["groups"]
        if name in group["voters"]
        and name not in group.get("cannot_vote", {})
        and len(group["voters"]) >= 3
        and len(group["left"]) == len(group["voters"]) // 2
    ]
