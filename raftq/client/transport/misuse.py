"""The errors for using a client after it was closed, after a fork, or on another event loop."""

import asyncio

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
