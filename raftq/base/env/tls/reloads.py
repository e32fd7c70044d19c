"""Reloads all certificates of a process at SIGHUP. Unlike `identity`, it needs no extra."""

import asyncio
import signal
from typing import Final, Protocol
from weakref import WeakSet

from raftq.base.env.service_manager import ServiceManager


class Reloadable(Protocol):
    """A `TlsIdentity`."""

    def reload(self) -> None: ...


identities: Final[WeakSet[Reloadable]] = WeakSet()
"""All that this process has loaded, and still uses."""


def reload_on_hangup(service: ServiceManager) -> None:
    """From now on, SIGHUP reloads them on the running event loop. Call it on the main thread."""
    loop = asyncio.get_running_loop()

    def reload() -> None:
        with service.reloading():
            for identity in list(identities):
                identity.reload()

    def handle(*_: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(reload)

    signal.signal(signal.SIGHUP, handle)
