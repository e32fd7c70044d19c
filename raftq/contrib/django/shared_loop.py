"""Runs async tasks on the event loop of an async `on_start`: what it has opened works only there.

Without such a hook each task has a loop of its own, so that one that blocks delays no other.
"""

import asyncio
import os

from asgiref.sync import SyncToAsync

_shared: list[asyncio.AbstractEventLoop] = []


def share_running_loop() -> None:
    _shared[:] = [asyncio.get_running_loop()]


def use_shared_loop() -> None:
    """Make `async_to_sync` on this thread use it, as it uses the server's loop in an ASGI view.

    Database calls then still come back to this thread. asgiref has no argument for the loop.
    """
    for loop in _shared:
        SyncToAsync.threadlocal.main_event_loop = loop if loop.is_running() else None
        SyncToAsync.threadlocal.main_event_loop_pid = os.getpid()
