"""Sets up TLS for a client with a `raftqs://` URL, including the certificate authorities that it trusts."""

import logging
import ssl
from pathlib import Path
from typing import cast

from raftq.base.env import Network
from raftq.base.env.threads import unpatched
from raftq.base.env.tls.contexts import ReloadingValue, client_context
from raftq.base.env.tls.stream import TlsNetwork, TlsPolicy
from raftq.base.redaction import printable
from raftq.base.text.parsing import parse_path
from raftq.client.transport.url import Servers, default_tls_ca
from raftq.errors import InvalidArgument, TlsError

_log = logging.getLogger("raftq.client")

Trust = str | Path | ssl.SSLContext
"""The path of a CA file, or a context that is used as it is."""


def is_certificate_date_error(error: BaseException) -> bool:
    """Whether a handshake failed over a certificate's dates, which a renewal or time will cure."""
    return isinstance(error, TlsError) and error.reason == "certificate_dates"


def network_for(network: Network, servers: Servers, trust: Trust | None = None) -> Network:
    """Return `network`, with TLS on every connection if the URL asks for it. Raises: InvalidArgument."""
    if not servers.tls:
        if trust is not None:
            raise InvalidArgument("TLS settings are given, but the url is plain text; use raftqs://")
        return network
    # Under gevent, a context that was created before the patch has the original class.
    if isinstance(trust, cast("type[ssl.SSLContext]", unpatched("ssl", "SSLContext"))):
        if trust.protocol == ssl.PROTOCOL_TLS_SERVER:
            raise InvalidArgument("the SSLContext is a server's; use ssl.create_default_context()")
        return TlsNetwork(network, TlsPolicy(dial=lambda: trust))
    if not isinstance(trust, str | Path | None):
        raise InvalidArgument("tls_ca is the path of a PEM file, or an ssl.SSLContext")
    given = default_tls_ca() if trust is None else trust
    ca = None if given is None else parse_path(given).absolute()
    context = ReloadingValue(
        [ca] if ca else [],
        lambda: client_context(ca),
        lambda reason: _log.warning("keeping the previous TLS CA: %s", printable(reason)),
    )
    return TlsNetwork(network, TlsPolicy(dial=context.current))
