"""Looks up host names, and remembers the last addresses of each for the time when DNS is down.

Rules

1. Every dial asks for a lookup, so a changed address takes effect however long the old one was used.
2. No failure erases an address, not even the response that the name does not exist. Kubernetes gives
   that response for a pod that is not ready, and the pod may need its peers to become ready.
3. A lookup cannot be interrupted, so it outlives its dial, and later dials share it. Otherwise a
   resolver that hangs would get another thread with every attempt.
"""

import asyncio
import socket
from functools import partial
from typing import Any, Final, NamedTuple

from aiohappyeyeballs import AddrInfoType

from raftq.base.env.threads import run_on_thread, unpatched
from raftq.base.task_groups import shielded

FRESH_ADDRESS_SECONDS: Final = 0.1
"""For how long after the start of a lookup a dial prefers waiting for it to using known addresses."""

STUCK_LOOKUP_SECONDS: Final = 5.0
"""After this long another lookup starts beside one that has not ended, because DNS may be back."""

LOOKUPS_PER_NAME_MAX: Final = 3

_POOLED_RESOLVERS: Final = ("asyncio.base_events", "uvloop.loop")
"""The modules whose `getaddrinfo` takes a thread from a small pool that other work needs too."""


async def getaddrinfo_on_thread(host: str | None, port: int | None, **options: int) -> Any:
    """Resolve without libuv's thread pool: once that is started, forked children crash at exit."""
    resolve = partial(unpatched("socket", "getaddrinfo"), host, port, **options)
    return await run_on_thread(resolve, name="raftq-resolve")


class DnsLookup(NamedTuple):
    """A lookup that has started. Its task returns the failure, or None after a success."""

    task: asyncio.Task[OSError | None]
    began: float


class HostName:
    """What is known about one host name and port."""

    def __init__(self, host: str, port: int) -> None:
        self.addresses: list[AddrInfoType] = []
        """The result of the latest lookup that succeeded."""
        self._host = host
        self._port = port
        self._lookups: list[DnsLookup] = []
        self._started = 0
        self._latest_success = 0
        """The number of the lookup that gave `addresses`."""

    def look_up(self) -> DnsLookup:
        """Start a lookup, or return the one that is under way."""
        loop = asyncio.get_running_loop()
        self._lookups = [
            lookup for lookup in self._lookups if not lookup.task.done() and lookup.task.get_loop() is loop
        ]
        if self._lookups:
            newest = self._lookups[-1]
            is_stuck = loop.time() - newest.began >= STUCK_LOOKUP_SECONDS
            if not is_stuck or len(self._lookups) >= LOOKUPS_PER_NAME_MAX:
                return newest
        self._started += 1
        lookup = DnsLookup(loop.create_task(self._resolve(self._started)), began=loop.time())
        self._lookups.append(lookup)
        return lookup

    async def wait_for_addresses(self, lookup: DnsLookup) -> None:
        """Wait for the lookup, but only briefly if addresses are known.

        Raises: OSError if the lookup fails and none are known.
        """
        if self.addresses:
            seconds = lookup.began + FRESH_ADDRESS_SECONDS - asyncio.get_running_loop().time()
            await asyncio.wait([lookup.task], timeout=max(seconds, 0))
            return
        failure = await shielded(lookup.task)
        if failure is not None and not self.addresses:
            raise failure

    async def _resolve(self, number: int) -> OSError | None:
        getaddrinfo: Any = asyncio.get_running_loop().getaddrinfo
        if getattr(getaddrinfo, "__module__", None) in _POOLED_RESOLVERS:
            getaddrinfo = getaddrinfo_on_thread
        try:
            addresses = list(await getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM))
        except UnicodeError:
            return OSError(f"{self._host!r} is not a valid host name")
        except OSError as error:
            return error
        if not addresses:
            return OSError(f"{self._host!r} has no address")
        # A lookup that was stuck must not bring back an address that a later one has replaced.
        if number > self._latest_success:
            self._latest_success = number
            self.addresses = addresses
        return None
