"""Knows which embedded nodes run on the caller's event loop, because a blocking call stops those."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftq.errors import InvalidArgument


class LoopNode(NamedTuple):
    """A running node: the addresses of its client port, and the present size of its cluster."""

    addresses: frozenset[tuple[str, int]]
    count_members: Callable[[], int]


_nodes: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, set[LoopNode]]()


def register(node: LoopNode) -> Callable[[], None]:
    """Call it on the node's loop. It returns the function to call when the node has stopped."""
    nodes = _nodes.setdefault(asyncio.get_running_loop(), set())
    nodes.add(node)
    return lambda: nodes.discard(node)


def refuse_deadlock(addresses: Iterable[tuple[str, int]]) -> None:
    """Raises: InvalidArgument if blocking this thread would leave that cluster without a majority."""
    try:
        nodes = _nodes.get(asyncio.get_running_loop(), ())
    except RuntimeError:
        return
    stopped = [node for node in nodes if not node.addresses.isdisjoint(addresses)]
    if stopped and 2 * len(stopped) >= stopped[0].count_members():
        raise InvalidArgument(
            "this call would block the event loop of the embedded node that it waits for; await "
            'its async form, or start the node with run_in="thread"'
        )
