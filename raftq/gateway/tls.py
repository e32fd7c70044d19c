"""Loads the certificate with which the gateway serves HTTPS, and lists the host names that it should cover."""

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftq.base.env.network import is_wildcard
from raftq.base.observability.logs import logger
from raftq.gateway.settings import Settings

if TYPE_CHECKING:
    from raftq.base.env.tls.identity import TlsIdentity

_log = logger("raftq.gateway")


def load_identity(settings: Settings) -> "TlsIdentity | None":
    """Load the certificate and its key, or return None for plain HTTP. Raises: InvalidArgument."""
    if settings.tls_cert is None or settings.tls_key is None:
        return None
    from raftq.base.env.tls.identity import TlsIdentity  # noqa: PLC0415 - needs cryptography.

    return TlsIdentity(settings.tls_cert, settings.tls_key, None, for_peers=False, log=_log)


def public_hosts(settings: Settings) -> list[str]:
    """The hosts at which the gateway is known to be dialled."""
    hosts = [urlsplit(settings.public_url or "").hostname or settings.host, *settings.allowed_hosts]
    return [host for host in hosts if not is_wildcard(host)]
