"""The errors for misusing a client: after it was closed, after a fork, on another event loop, or in a deadlock.

The deadlock is a blocking call on the very event loop that runs the embedded node it waits for. Embedded nodes register
here. `raftq.jobs` checks before it blocks, and a blocking client before it first connects.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftq.errors import InvalidArgument


def closed_error() -> InvalidArgument:
    """Return the error for a closed client. It is not retriable."""
    return InvalidArgument("this client is closed; create a new one")


def forked_error() -> InvalidArgument:
    return InvalidArgument(
        "this producer, consumer, reader, transaction or message belongs to the parent process; "
        "the client works after a fork, so get a new one from it"
    )


def wrong_loop_error(own: asyncio.AbstractEventLoop) -> InvalidArgument:
    if not own.is_running():
        return ended_loop_error()
    return InvalidArgument(
        "this object belongs to the event loop of another thread or process: make one AsyncClient "
        "for each loop, or share a blocking raftq.Client between threads"
    )


def ended_loop_error() -> InvalidArgument:
    return InvalidArgument("this client belongs to an event loop that has ended; create one inside each asyncio.run()")


class LoopNode(NamedTuple):
    """A running node: the addresses of its client port, and the present size of its cluster."""

    addresses: frozenset[tuple[str, int]]
    count_members: Callable[[], int]


_nodes: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, set[LoopNode]]()


def register_loop_node(node: LoopNode) -> Callable[[], None]:
    """Record that a node runs on the current event loop. Return the function to call when it has stopped."""
    nodes = _nodes.setdefault(asyncio.get_running_loop(), set())
    nodes.add(node)
    return lambda: nodes.discard(node)


def refuse_deadlock(addresses: Iterable[tuple[str, int]]) -> None:
    """Check that blocking this thread would leave the cluster at `addresses` a majority.

    Raises: InvalidArgument.
    """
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
