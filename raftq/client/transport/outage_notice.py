"""Logs that a client waits for its cluster, once for each outage."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from raftq.base.addresses import Address
from raftq.base.env.network import parse_ip
from raftq.errors import CredentialsExpired

_SILENT_SECONDS: Final = 1.5
"""How long the nodes may neither accept nor refuse a connection before the notice."""

_SHORT_WAIT_SECONDS: Final = 2.0
"""A call with no more time than this soon raises its own error, or is a refresh in the background."""

DEV_QUESTION: Final = "; is `raftq dev` running?"

_log: Final = logging.getLogger("raftq.client")


class OutageNotice:
    """Logs a warning when a client without any connection keeps a call waiting, if `is_enabled` is set."""

    def __init__(self, addresses: Sequence[Address]) -> None:
        self.is_enabled = False
        self._addresses = addresses
        self._timer: asyncio.TimerHandle | None = None
        self._is_logged = False

    @property
    def advice(self) -> str:
        """A hint to append to a message that says that no node responds; empty unless all nodes are local."""
        return DEV_QUESTION if self.is_enabled and are_local(self._addresses) else ""

    def dialing(self, seconds: float) -> None:
        """Note that a call begins to wait for a connection, for up to this long."""
        if self.is_enabled and seconds > _SHORT_WAIT_SECONDS and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_SILENT_SECONDS, self._slow)

    def unreachable(self) -> None:
        """Log the notice if a call is waiting."""
        self._log_once(self.advice)

    def login_expired(self, error: CredentialsExpired) -> None:
        """Log the notice with its cause. The nodes respond, but the outage lasts until a login succeeds."""
        self._log_once(f": {error}")

    def _slow(self) -> None:
        """Log the notice without implying that the cluster is down, since it may only be busy."""
        detail = ", which has not responded yet and may be busy"
        if are_local(self._addresses):
            detail += "; if you have none, start one with `raftq dev`"
        self._log_once(detail)

    def _log_once(self, detail: str) -> None:
        if self._timer is not None and not self._is_logged:
            self._is_logged = True
            nodes = ", ".join(map(str, self._addresses))
            _log.warning("waiting for the raftq cluster at %s%s", nodes, detail)

    def end(self) -> None:
        """Note that a node has responded, or that the client is closed."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._is_logged = False


def are_local(addresses: Sequence[Address]) -> bool:
    """Return whether all the addresses are on this machine."""
    return all(map(_is_local, addresses))


def _is_local(address: Address) -> bool:
    ip = parse_ip(address.host)
    return address.host == "localhost" if ip is None else ip.is_loopback or ip.is_unspecified
