"""The real event loop: uvloop where it is installed, asyncio's own elsewhere.

`RAFTQ_EVENT_LOOP` overrides the choice.

Rules

1. `run` is for raftq's own processes (a node, the command line), so it may tune the process-wide
   garbage collector. An application that embeds a node never calls it.
2. A server's start-up objects are frozen, and collections are made rare, because collecting a large
   heap pauses the loop for many milliseconds.
3. With those thresholds, a server at a low rate would not make a full collection for months, and
   never free a cycle that has grown old. So it makes one every hour, while the pause is short.
"""

import _socket
import asyncio
import gc
import os
import sys
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

from raftq.base.env.clock import monotonic_seconds
from raftq.base.env.network import getaddrinfo_on_thread
from raftq.base.env.process import fill_standard_descriptors, raise_open_file_limit
from raftq.base.env.threads import unpatched
from raftq.errors import InvalidArgument, NotInstalled

Result = TypeVar("Result")

SERVER_GC_THRESHOLDS = (50_000, 3, 700)
"""Allocations before a young collection, young before middle, middle before full ones.

A middle collection visits the survivors of all young ones since the last, so their number bounds its pause.
"""
_FULL_COLLECTION_SECONDS = 3_600
_COLLECTED_BLOCKS_MAX = 1_500_000
"""Allocated blocks, of about 100 MB, up to which a full collection is shorter than an election timeout."""


class StandardLoop(asyncio.SelectorEventLoop):
    """asyncio's own loop for a private thread. It ignores gevent and frozen clocks."""

    def __init__(self) -> None:
        super().__init__(unpatched("selectors", "DefaultSelector")())
        # A gevent socket belongs to the thread that creates it, and another one closes these.
        for name in ("_ssock", "_csock"):
            plain = _socket.socket(fileno=getattr(self, name).detach())
            plain.setblocking(False)
            setattr(self, name, plain)

    def time(self) -> float:
        return monotonic_seconds()

    async def getaddrinfo(self, host: Any, port: Any, **options: int) -> Any:
        return await getaddrinfo_on_thread(host, port, **options)


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """The factory of this process's event loop.

    Raises:
        InvalidArgument: `RAFTQ_EVENT_LOOP` names no loop.
        NotInstalled: It names uvloop, which is missing.
    """
    fill_standard_descriptors()
    wanted = os.environ.get("RAFTQ_EVENT_LOOP", "")
    if wanted == "asyncio":
        return asyncio.new_event_loop
    if wanted not in ("", "uvloop"):
        raise InvalidArgument(f"RAFTQ_EVENT_LOOP must be asyncio or uvloop, not {wanted!r:.100}")
    try:
        import uvloop  # noqa: PLC0415 - absent on Windows, where asyncio's own loop serves.
    except ImportError as error:
        if wanted:
            raise NotInstalled("RAFTQ_EVENT_LOOP is uvloop; run: pip install uvloop") from error
        return asyncio.new_event_loop

    def factory() -> asyncio.AbstractEventLoop:
        loop: Any = uvloop.new_event_loop()
        loop.getaddrinfo = getaddrinfo_on_thread
        return cast("asyncio.AbstractEventLoop", loop)

    return factory


def private_loop() -> asyncio.AbstractEventLoop:
    """A new loop for a thread of raftq's own in an application."""
    factory = loop_factory()
    return StandardLoop() if factory is asyncio.new_event_loop else factory()


def run(main: Coroutine[Any, Any, Result], *, server: bool = False) -> Result:
    """Run `main` to its end on a new loop; Ctrl-C cancels it.

    `server` tunes the garbage collector and raises the soft limit on open files.
    """
    try:
        factory = loop_factory()
    except InvalidArgument, NotInstalled:
        main.close()
        raise
    if server:
        raise_open_file_limit()
        gc.collect()
        gc.freeze()
        gc.set_threshold(*SERVER_GC_THRESHOLDS)
    with asyncio.Runner(loop_factory=factory) as runner:
        if server:
            runner.get_loop().call_later(_FULL_COLLECTION_SECONDS, _collect_periodically)
        return runner.run(main)


def _collect_periodically() -> None:
    asyncio.get_running_loop().call_later(_FULL_COLLECTION_SECONDS, _collect_periodically)
    blocks = sys.getallocatedblocks()  # With PYTHONMALLOC=malloc, it is 0 for a heap of any size.
    if 0 < blocks <= _COLLECTED_BLOCKS_MAX:
        gc.collect()
