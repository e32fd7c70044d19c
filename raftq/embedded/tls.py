"""Sets up TLS on a node's client, peer and admin ports. Importing this module needs the extra `security`."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from raftq.base.env import Environment, Network
from raftq.base.env.clock import RealClock
from raftq.base.env.tls import DEFAULT_DAYS, MODES, certificates
from raftq.base.env.tls.certificates import EXPIRY_WARNING_DAYS, TlsIdentity
from raftq.base.env.tls.contexts import covers
from raftq.base.env.tls.stream import TlsNetwork, TlsPolicy
from raftq.base.limits import SECOND
from raftq.base.observability.admin_port import encode_response, json_response
from raftq.base.observability.logs import LogRateLimiter, logger
from raftq.base.text.parsing import parse_choice, parse_path
from raftq.base.wire.operations import TlsFacts
from raftq.broker.server.listener import error_frame
from raftq.errors import InvalidArgument, ProtocolError

_log = logger("raftq.tls")


class TlsFiles(NamedTuple):
    """The paths that a node was given for one kind of port."""

    cert: str | Path | None
    key: str | Path | None
    ca: str | Path | None


def _identity(files: TlsFiles, *, for_peers: bool, options: str) -> TlsIdentity:
    """Load the files, which come from these options. Raises: InvalidArgument."""
    cert, key, ca = (parse_path(path).absolute() if path else None for path in files)
    assert cert is not None
    assert key is not None
    try:
        return TlsIdentity(cert, key, ca, for_peers=for_peers, log=_log)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}; check {options}") from error


def _missing_options(public: TlsFiles, peer: TlsFiles) -> list[str]:
    has_peer_pair = peer.cert is not None or peer.key is not None
    needed: dict[str, object] = {}
    if public.cert is not None or public.key is not None or not has_peer_pair:
        needed |= {"--tls-cert": public.cert, "--tls-key": public.key}
    if has_peer_pair:
        needed |= {"--peer-tls-cert": peer.cert, "--peer-tls-key": peer.key}
    if peer.ca is not None or (has_peer_pair and not public.ca):
        needed["--peer-tls-ca"] = peer.ca
    else:
        needed["--tls-ca"] = public.ca
    return [option for option, path in needed.items() if not path]


class NodeTls:
    """One node's certificates: one for clients and probes, and one for peers. They may be the same."""

    def __init__(self, public: TlsFiles, peer: TlsFiles, mode: str | None) -> None:
        """Load the files. What `peer` leaves out is taken from `public`. Raises: InvalidArgument."""
        if missing := _missing_options(public, peer):
            raise InvalidArgument(
                f"TLS also needs {' and '.join(missing)}; `raftq tls init` writes all three files. "
                "To run without TLS, unset the RAFTQ_TLS_* and RAFTQ_PEER_TLS_* variables too"
            )
        self._mode = parse_choice(mode or "require", MODES, "tls_mode")
        self._repeats = LogRateLimiter()
        self.failures: Counter[str] = Counter()
        """Failed TLS connections, by port."""
        # An identity is a certificate with its key and CA, reloaded when the files change.
        options = "--tls-cert, --tls-key and --tls-ca"
        self._public = _identity(public, for_peers=False, options=options) if public.cert else None
        if any(peer):
            options = "--peer-tls-cert, --peer-tls-key and --peer-tls-ca"
        files = TlsFiles(peer.cert or public.cert, peer.key or public.key, peer.ca or public.ca)
        self._peer = _identity(files, for_peers=True, options=options)
        self.identities = [each for each in (self._public, self._peer) if each is not None]
        if peer.cert and not self._peer.current().chain.leaf.is_for_nodes:
            raise InvalidArgument(
                f"--peer-tls-cert {peer.cert} needs the usages serverAuth and clientAuth; "
                "`raftq tls init` writes such a certificate"
            )

    @property
    def is_expected_of_others(self) -> bool:
        """Whether the other nodes' client ports accept TLS, if they were set up like this one."""
        return self._public is not None and self._mode != "allow"

    @property
    def is_required_of_clients(self) -> bool:
        return self._public is not None and self._mode == "require"

    @property
    def is_required_of_peers(self) -> bool:
        return self._mode == "require"

    def facts(self) -> TlsFacts:
        """Describe the certificates in use, for `raftq cluster check`."""
        issuers = (each.current().chain.issuers_expire for each in self.identities)
        ca_expiries = [int(each.timestamp()) * SECOND for each in issuers if each]
        return {
            "ca_expires_at": min(ca_expiries, default=None),
            "expires_at": int(min(each.expiry_timestamp() for each in self.identities)) * SECOND,
            "is_required": self.is_required_of_clients,
            # Stale: the files were refused, so earlier ones are in use.
            "is_stale": any(each.is_stale() for each in self.identities),
        }

    def covers_peer_host(self, host: str) -> bool:
        return covers(self._peer.current().chain.leaf.hosts, host)

    def expect_hosts(self, *, client: str, peer: str) -> None:
        """Set the hosts at which this node is dialled. A reload must keep them covered."""
        self._peer.expect_hosts([peer])
        if self._public is not None:
            self._public.expect_hosts([client])

    def _warn(self, event: str, **fields: str) -> None:
        if self._repeats.due((event, str(fields)), now=RealClock().monotonic()) is not None:
            _log.warning(event, **fields)

    def _policy(self, port: str, identity: TlsIdentity, refusal: bytes) -> TlsPolicy:
        def failed(host: str, reason: str) -> None:
            self.failures[port] += 1
            self._warn("TLS connection failed", port=port, remote=host, reason=reason)

        return TlsPolicy(
            accept=lambda: identity.current().accept,
            allow_plain=self._mode != "require",
            plain_refusal=refusal,
            on_plain=lambda host: self._warn("connection without TLS", port=port, remote=host),
            on_failure=failed,
        )

    def secure(self, environment: Environment) -> Environment:
        """The environment with TLS for clients and mutual TLS for peers."""
        # ProtocolError, because clients of every version know it and do not retry it.
        to_client = ProtocolError("this port requires TLS: use a raftqs:// url, with the cluster's CA in RAFTQ_TLS_CA")
        to_peer = ProtocolError(
            "this peer port requires TLS: start the node with --tls-cert and --tls-mode prefer or require"
        )
        peers = replace(
            self._policy("peer", self._peer, error_frame(to_peer)),
            dial=None if self._mode == "allow" else lambda: self._peer.current().dial,
            verify=certificates.require_node,
        )
        return replace(
            environment,
            network=self._secure_public("client", environment.network, error_frame(to_client)),
            peer_network=TlsNetwork(environment.network, peers),
        )

    def secure_admin(self, network: Network) -> Network:
        """The network for the admin port."""
        refusal = json_response(400, {"error": "this port requires TLS: use https://"})
        return self._secure_public("admin", network, encode_response(refusal))

    def _secure_public(self, port: str, network: Network, refusal: bytes) -> Network:
        if self._public is None:
            return network
        return TlsNetwork(network, self._policy(port, self._public, refusal))


def local_certificates(directory: Path) -> None:
    """Create certificates for a cluster on loopback, or renew them if they expire soon.

    Raises: InvalidArgument, OSError.
    """
    hosts = ["localhost", "127.0.0.1", "::1"]
    if not (directory / "ca.pem").exists():
        certificates.create(directory, hosts, DEFAULT_DAYS)
    elif certificates.inspect(directory / "node.pem").days_left < EXPIRY_WARNING_DAYS:
        certificates.issue(directory, hosts, DEFAULT_DAYS)
