"""Decides whether the gateway can serve requests, and says why not.

Anyone may probe the gateway, so the reasons are fixed sentences. The error behind one can name users,
files and addresses, and goes only to the log.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from raftq.base.observability.logs import logger
from raftq.base.redaction import redact
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ClusterMismatch,
    ConnectionFailed,
    NoQuorum,
    RaftqError,
    Timeout,
    TlsError,
)

_log = logger("raftq.gateway")

_REASONS: Final[dict[type[RaftqError], str]] = {
    AuthenticationFailed: "the gateway cannot log in to the cluster; give it a valid token or password",
    AccessDenied: "the gateway's user is not an administrator; grant it admin",
    ClusterMismatch: "the nodes belong to another cluster, as after a restore; restart the gateway",
    TlsError: "the TLS handshake with the nodes fails; check their certificates and the CA file",
    ConnectionFailed: "no node can be reached; check the nodes and the network",
    NoQuorum: "the metadata group has no leader; run: raftq cluster status",
    Timeout: "the metadata group does not respond in time; run: raftq cluster status",
    RaftqError: "the cluster refuses the gateway's requests; the gateway's log has the error",
}
"""The first class that matches an error gives its reason."""


class Readiness:
    """Runs `probe`, which raises while the cluster is unusable. Logs each reason once in an outage."""

    def __init__(self, probe: Callable[[], Awaitable[None]]) -> None:
        self._probe = probe
        self._logged: set[str] = set()

    async def reasons(self) -> list[str]:
        """Return why the gateway is not ready; empty if it is."""
        try:
            await self._probe()
        except RaftqError as error:
            reason = next(text for kind, text in _REASONS.items() if isinstance(error, kind))
            if reason not in self._logged:
                self._logged.add(reason)
                _log.warning("gateway is not ready", reason=reason, error=redact(str(error)))
            return [reason]
        if self._logged:
            self._logged.clear()
            _log.info("gateway is ready again")
        return []
