"""Issues and inspects X.509 certificates, for `raftq tls` and for nodes. It needs the extra `security`."""

import os
import re
import ssl
import stat
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

from raftq.base.env.clock import utc_now
from raftq.base.env.network import is_wildcard, parse_ip
from raftq.base.env.owner import FileOwner, make_directories, owner_of
from raftq.base.env.tls.contexts import read_pem
from raftq.base.text.commands import raftq_command
from raftq.errors import InvalidArgument, NotInstalled, TlsError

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
