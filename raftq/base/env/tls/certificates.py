"""Issues, inspects and loads X.509 certificates, for `raftq tls` and for servers. It needs the extra `security`.

`TlsIdentity` loads a server's certificate and key, and reloads them unless the new files would work less well.
New files are compared with those in use, not with an ideal: a flaw that the deployment already lives with, such as a
host that the certificate does not name, does not block a renewal.
"""

import os
import re
import ssl
import stat
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from raftq.base.env import signals
from raftq.base.env.clock import utc_now
from raftq.base.env.local_files import FileOwner, make_directories, owner_of
from raftq.base.env.network import is_wildcard, parse_ip
from raftq.base.env.tls.contexts import (
    client_context,
    covers,
    file_versions,
    read_pem,
    server_context,
    trust,
    with_certificate,
)
from raftq.base.text.shell_commands import raftq_command
from raftq.errors import InvalidArgument, NotInstalled, TlsError

EXPIRY_WARNING_DAYS: Final = 14
_RETRY: Final = timedelta(seconds=5)
"""Refused files are checked again this often: a certificate may become valid, or the old one expire."""
_WARN_EVERY: Final = timedelta(minutes=1)
_DATES: Final = "dates"
_HANDSHAKE_ROUNDS: Final = 3

try:
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError as missing:
    raise NotInstalled(
        'TLS on a node needs the package cryptography: pip install ".[security]" in a checkout'
    ) from missing

NODE_USAGES: Final = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
_CA_DAYS: Final = 3_650
_CLOCK_SKEW: Final = timedelta(hours=1)
_HOST_NAME: Final = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")


class CertificateSummary(NamedTuple):
    """What raftq checks in a certificate."""

    hosts: list[str]
    expires: datetime
    is_for_nodes: bool
    """Whether it may be used both as a server and as a client."""
    is_for_servers: bool

    @property
    def days_left(self) -> float:
        return (self.expires - utc_now()) / timedelta(days=1)


class CertificateChain(NamedTuple):
    """A certificate with its issuers, as far as they are known."""

    leaf: CertificateSummary
    issuer: str
    length: int
    """The number of certificates in the certificate's own file."""
    begins: datetime
    expires: datetime
    first_to_expire: str
    """The subject of the certificate that expires then."""
    issuers_expire: datetime | None
    """When the first of the known issuers expires."""


def inspect_chain(path: Path, authorities: Sequence[bytes]) -> CertificateChain:
    """Follow a PEM file's first certificate through its other ones and `authorities` (DER).

    Certificates that are not on the path, such as an expired root in a bundle, do not count.

    Raises: InvalidArgument.
    """
    leaf, data = inspect(path), read_pem(path, "certificate")
    try:
        own = x509.load_pem_x509_certificates(data)
    except ValueError as error:
        raise InvalidArgument(f"the TLS certificate {path} has a damaged chain") from error
    anchors = []
    for each in authorities:
        with suppress(ValueError):
            anchors.append(x509.load_der_x509_certificate(each))
    found, now = own[:1], utc_now()
    while True:
        # As in OpenSSL, a trusted issuer is preferred, and nothing untrusted follows it.
        candidates = anchors if found[-1] in anchors else anchors + own
        issuers = [each for each in candidates if each not in found and _signed(each, found[-1])]
        if not issuers:
            break
        found.append(
            max(
                issuers,
                key=lambda each: (
                    each.not_valid_before_utc <= now <= each.not_valid_after_utc,
                    each in anchors,
                    each.not_valid_after_utc,
                ),
            )
        )
    first = min(found, key=lambda each: each.not_valid_after_utc)
    return CertificateChain(
        leaf,
        own[0].issuer.rfc4514_string(),
        len(own),
        max(each.not_valid_before_utc for each in found),
        first.not_valid_after_utc,
        first.subject.rfc4514_string(),
        min((each.not_valid_after_utc for each in found[1:]), default=None),
    )


def _signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except UnsupportedAlgorithm:
        return certificate.issuer == issuer.subject
    except ValueError, TypeError, InvalidSignature:
        return False
    return certificate.issuer != certificate.subject  # A root has no other issuer.


def inspect(path: Path) -> CertificateSummary:
    """Summarize the first certificate of a PEM file.

    Raises: InvalidArgument.
    """
    data = read_pem(path, "certificate")
    try:
        return _summary(x509.load_pem_x509_certificate(data))
    except ValueError as error:
        raise InvalidArgument(f"the TLS certificate {path} is not a PEM certificate") from error


def _summary(certificate: x509.Certificate) -> CertificateSummary:
    hosts: list[str] = []
    is_for_nodes = is_for_servers = True  # Without the extension, every usage is allowed.
    for extension in certificate.extensions:
        value = extension.value
        if isinstance(value, x509.SubjectAlternativeName):
            hosts = [str(each.value) for each in value if isinstance(each, (x509.DNSName, x509.IPAddress))]
        elif isinstance(value, x509.ExtendedKeyUsage):
            is_for_nodes = all(usage in list(value) for usage in NODE_USAGES)
            is_for_servers = ExtendedKeyUsageOID.SERVER_AUTH in list(value)
    return CertificateSummary(hosts, certificate.not_valid_after_utc, is_for_nodes, is_for_servers)


def require_node(connection: ssl.SSLObject) -> None:
    """Raise TlsError unless the other side presented a node's certificate."""
    try:
        peer = _summary(x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b""))
    except ValueError as error:
        raise TlsError("the peer's certificate cannot be parsed") from error
    if not peer.is_for_nodes or not peer.hosts:
        raise TlsError("not a node certificate: it needs the usages serverAuth and clientAuth, and a host name")


def create(directory: Path, hosts: Sequence[str], days: int, gateway_hosts: Sequence[str] | None = None) -> None:
    """Write a new authority (ca.pem, ca.key) and the certificates that `renew` writes.

    Raises: InvalidArgument for a bad host or if one of the files exists; OSError.
    """
    _alternative_names(hosts)
    names = ["ca.pem", "ca.key", "node.pem", "node.key"]
    if gateway_hosts is not None:
        _alternative_names(gateway_hosts)
        names += ["gateway.pem", "gateway.key"]
    for name in names:
        if (directory / name).exists():
            raise InvalidArgument(
                f"{directory / name} already exists; choose another directory, or issue a new node "
                f"certificate with `{raftq_command('tls renew', str(directory))}`"
            )
    key = ec.generate_private_key(ec.SECP256R1())
    # Authorities need different names to share a CA file during a rotation.
    subject = _name(f"raftq CA {x509.random_serial_number() % 2**32:08x}")
    authority = _builder(subject, key, _CA_DAYS, is_ca=True).issuer_name(subject).sign(key, hashes.SHA256())
    make_directories(directory)
    _save(directory / "ca", authority, key)
    renew(directory, hosts, days, gateway_hosts)


def renew(directory: Path, hosts: Sequence[str], days: int, gateway_hosts: Sequence[str] | None) -> None:
    """Write node.pem and node.key and, for `gateway_hosts`, gateway.pem and gateway.key.

    The gateways' certificate lacks the usage clientAuth, so nodes refuse it as a peer's.

    Raises: InvalidArgument, before anything is written; OSError.
    """
    _alternative_names(hosts)
    if gateway_hosts is not None:
        issue(directory, gateway_hosts, days, [ExtendedKeyUsageOID.SERVER_AUTH], role="gateway")
    issue(directory, hosts, days)


def issue(
    directory: Path,
    hosts: Sequence[str],
    days: float,
    usages: Sequence[x509.ObjectIdentifier] = NODE_USAGES,
    *,
    role: str = "node",
) -> None:
    """Replace ROLE.pem and ROLE.key with a new pair, signed by the directory's authority.

    Raises: InvalidArgument, OSError.
    """
    authority, signer = _load_authority(directory)
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = (
        _builder(_name(f"raftq {role}"), key, min(days, _summary(authority).days_left), is_ca=False)
        .issuer_name(authority.subject)
        .add_extension(_alternative_names(hosts), critical=False)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
        .sign(signer, hashes.SHA256())
    )
    _save(directory / role, certificate, key)


def _load_authority(directory: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    public, private = (read_pem(directory / "ca.pem", "CA file"), read_pem(directory / "ca.key", "CA key"))
    with suppress(ValueError, TypeError):
        key = serialization.load_pem_private_key(private, None)
        for authority in x509.load_pem_x509_certificates(public):
            is_usable = authority.public_key() == key.public_key() and _summary(authority).days_left > 0
            if is_usable and isinstance(key, ec.EllipticCurvePrivateKey):
                return authority, key
    raise InvalidArgument(f"ca.pem and ca.key in {directory} have expired, or are not a pair made by `raftq tls init`")


def _alternative_names(hosts: Sequence[str]) -> x509.SubjectAlternativeName:
    names: list[x509.GeneralName] = []
    for host in hosts or [""]:
        name = host.lower().strip("[]").removesuffix(".")
        address = parse_ip(name)
        if is_wildcard(name) or (address is None and not _HOST_NAME.fullmatch(name)):
            raise InvalidArgument(
                f"{host!r} is not a host name or IP address that can be dialled; list hosts "
                "without scheme or port, like a.example,10.0.0.2"
            )
        names.append(x509.DNSName(name) if address is None else x509.IPAddress(address))
    return x509.SubjectAlternativeName(dict.fromkeys(names))


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: float, *, is_ca: bool
) -> x509.CertificateBuilder:
    now = utc_now()
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _save(stem: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    for suffix, data, mode in ((".key", private, 0o600), (".pem", certificate.public_bytes(pem), 0o644)):
        _replace(stem.with_suffix(suffix), data, mode)


def _replace(path: Path, data: bytes, mode: int) -> None:
    """Write a file atomically. Its user and group can read it if they could read the one before."""
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(data)
        owner_of(path, path.parent).take(file.fileno())
        if path.exists():
            before = path.stat()
            FileOwner(group=before.st_gid).take(file.fileno())
            if os.fstat(file.fileno()).st_gid == before.st_gid:
                mode |= before.st_mode & stat.S_IRGRP
        os.fchmod(file.fileno(), mode)
    Path(file.name).replace(path)


class StructuredLogger(Protocol):
    """A structured logger."""

    def info(self, event: str, **fields: Any) -> object: ...

    def warning(self, event: str, **fields: Any) -> object: ...


class LoadedFiles(NamedTuple):
    """One version of the files."""

    chain: CertificateChain
    accept: ssl.SSLContext
    dial: ssl.SSLContext
    """Trusts the CA file. For peers it also presents the certificate."""
    probe: ssl.SSLContext
    """Like `dial`, but checks no host name. It is only for handshakes in memory."""


class TlsIdentity:
    """The certificate, key and CA file of the client or peer port. Each new connection checks for changes."""

    def __init__(self, cert: Path, key: Path, ca: Path | None, *, for_peers: bool, log: StructuredLogger) -> None:
        """Load the files. Raises: InvalidArgument if that fails."""
        self._cert, self._key, self._ca = cert, key, ca
        self._paths = [path for path in (cert, key, ca) if path is not None]
        self._for_peers = for_peers
        self._log = log
        self._port = "peer" if for_peers else "client"
        self._hosts: list[str] = []
        self._versions = file_versions(self._paths)
        self._loaded = self._load()
        self._refusal: str | None = None
        self._retry_at = self._warn_at = utc_now()
        signals.identities.add(self)

    def _load(self) -> LoadedFiles:
        cert, key, ca = self._cert, self._key, self._ca
        dial, probe = (client_context(ca) if ca else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
        probe.check_hostname = False
        chain = inspect_chain(cert, dial.get_ca_certs(binary_form=True))
        if self._for_peers:
            with_certificate(dial, cert, key)
            with_certificate(probe, cert, key)
        accept = with_certificate(server_context(ca if self._for_peers else None), cert, key)
        return LoadedFiles(chain, accept, dial, probe)

    def expect_hosts(self, hosts: Iterable[str]) -> None:
        """Set the hosts at which this server is dialled, and log the state of its certificate."""
        self._hosts = list(dict.fromkeys(hosts))
        self._report()
        self.current()

    def expiry_timestamp(self) -> float:
        """When the certificate in use, or one of its issuers, expires; in seconds since 1970."""
        return self.current().chain.expires.timestamp()

    def is_stale(self) -> bool:
        """Whether the files were refused, so that earlier ones are in use."""
        self.current()
        return self._refusal is not None

    def current(self) -> LoadedFiles:
        versions, now = file_versions(self._paths), utc_now()
        if versions != self._versions or (self._refusal is not None and now >= self._retry_at):
            self._reload()
        chain = self._loaded.chain
        if now >= self._warn_at and chain.expires - now < timedelta(days=EXPIRY_WARNING_DAYS):
            self._warn_at = now + _WARN_EVERY
            self._log.warning(
                f"TLS certificate {'has expired' if chain.expires < now else 'expires soon'}",
                port=self._port,
                certificate=chain.first_to_expire,
                expires=chain.expires.isoformat(),
            )
        return self._loaded

    def reload(self) -> None:
        """Load the files now, even if they seem unchanged, and log the result."""
        self._refusal = None
        self._reload()

    def _reload(self) -> None:
        self._versions = file_versions(self._paths)
        self._retry_at = utc_now() + _RETRY
        try:
            loaded = self._load()
            self._check_replacement(loaded)
        except InvalidArgument as error:
            if str(error) != self._refusal:
                self._log.warning("keeping the previous TLS certificate", port=self._port, reason=str(error))
            self._refusal = str(error)
            if self._for_peers and self._ca is not None:
                # Other nodes may have renewed under a new CA already.
                with suppress(InvalidArgument):
                    trust(self._loaded.accept, self._ca)
                    trust(self._loaded.dial, self._ca)
        else:
            self._loaded, self._refusal = loaded, None
            self._report()

    def _check_replacement(self, new: LoadedFiles) -> None:
        """Raise InvalidArgument if the new files have a problem that those in use do not have."""
        if file_versions(self._paths) != self._versions:
            raise InvalidArgument("the files are still being written")
        old = self._loaded
        before, after = self._problems(old), self._problems(new)
        if _DATES in before:
            return
        if worse := [text for kind, text in after.items() if kind not in before]:
            raise InvalidArgument(f"{self._cert} {'; it '.join(worse)}")
        had, has = old.chain.leaf.hosts, new.chain.leaf.hosts
        if had and not any(covers(has, host) for host in (*had, *self._hosts)):
            raise InvalidArgument(f"{self._cert} names none of the hosts {', '.join(had)}")
        lost_issuer = new.chain.issuer == old.chain.issuer and new.chain.length == 1 < old.chain.length
        if lost_issuer and "trust" in after:
            raise InvalidArgument(f"{self._cert} lacks its intermediate certificates")

    def _problems(self, loaded: LoadedFiles) -> dict[str, str]:
        """Why a caller would refuse the certificate now, by kind of problem."""
        chain, now = loaded.chain, utc_now()
        problems = {
            f"host {host}": f"is not valid for {host}" for host in self._hosts if not covers(chain.leaf.hosts, host)
        }
        if now > chain.expires:
            problems[_DATES] = f"has expired ({chain.first_to_expire})"
        elif now < chain.begins:
            problems[_DATES] = f"is not valid before {chain.begins.isoformat()}"
        if self._for_peers and not chain.leaf.is_for_nodes:
            problems["usage"] = (
                "lacks the usage serverAuth or clientAuth, which peers require; give them another "
                "certificate with --peer-tls-cert"
            )
        elif not chain.leaf.is_for_servers:
            problems["usage"] = "lacks the usage serverAuth"
        if _DATES not in problems and "usage" not in problems and (why := self._distrust(loaded)):
            problems["trust"] = f"is not trusted by {self._ca or 'the system'} ({why})"
        return problems

    def _distrust(self, loaded: LoadedFiles) -> str | None:
        reason = _handshake_error(loaded.probe, loaded.accept)
        if reason and not self._for_peers and not _handshake_error(_system_trust(), loaded.accept):
            return None
        return reason

    def _report(self) -> None:
        expires = self._loaded.chain.expires.isoformat()
        self._log.info("TLS certificate loaded", port=self._port, expires=expires)
        for kind, text in self._problems(self._loaded).items():
            if kind.startswith("host"):
                event = "TLS certificate does not cover this node"
            elif kind != "trust" or self._ca is not None:
                event = "TLS certificate will be refused"
            else:
                continue  # Clients may have a CA that is unknown here.
            self._log.warning(event, port=self._port, reason=f"{self._cert} {text}")


@cache
def _system_trust() -> ssl.SSLContext:
    context = client_context(None)
    context.check_hostname = False
    return context


def _handshake_error(client: ssl.SSLContext, server: ssl.SSLContext) -> str | None:
    """Why a handshake in memory fails, if it does. Host names are not checked."""
    forth, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(back, forth), server.wrap_bio(forth, back, server_side=True)
    for end in ends * _HANDSHAKE_ROUNDS:
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            return str(getattr(error, "verify_message", None) or error.reason)
    return None
