"""Builds the SSL contexts of clients and servers from PEM files, and rebuilds them when the files change."""

import os
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Generic, NoReturn, TypeVar

from raftq.base.env.network import parse_ip
from raftq.base.env.secret_files import decode_pem, read_file
from raftq.errors import InvalidArgument

Value = TypeVar("Value")


class ReloadingValue(Generic[Value]):
    """A value that `load` builds from some files, and builds again when they change.

    If changed files cannot be loaded, the last value stays.
    """

    def __init__(self, paths: Sequence[Path], load: Callable[[], Value], on_error: Callable[[str], None]) -> None:
        """Load the first value. Raises: InvalidArgument if that fails."""
        self._paths = paths
        self._load = load
        self._on_error = on_error
        self._versions = file_versions(paths)
        self._value = load()

    def current(self) -> Value:
        versions = file_versions(self._paths)
        if versions != self._versions:
            self._versions = versions
            try:
                self._value = self._load()
            except InvalidArgument as error:
                self._on_error(str(error))
        return self._value


def file_versions(paths: Sequence[Path]) -> list[bytes]:
    """Digests of the contents, because two writes may share a size and a timestamp."""
    versions = []
    for path in paths:
        with suppress(OSError):
            versions.append(sha256(path.read_bytes()).digest())
    return versions


def read_pem(path: Path, what: str) -> bytes:
    """Read and normalize a PEM file, which `what` names in errors. Raises: InvalidArgument."""
    return decode_pem(_read(path, what))


def _read(path: Path, what: str) -> bytes:
    if "-----BEGIN" in str(path):
        raise InvalidArgument(f"the TLS {what} must be the path of a file, not its PEM content")
    return read_file(path, f"the TLS {what} {path}")


@contextmanager
def _loadable(path: Path, what: str) -> Iterator[Path]:
    """A path at which OpenSSL can read a PEM file, because `ssl` takes no key from memory.

    A copy has no name, and on Linux never reaches a disk. Raises: InvalidArgument, OSError.
    """
    data = _read(path, what)
    if (pem := decode_pem(data)).splitlines() == data.splitlines() and b"\r" not in data:
        yield path
        return
    in_memory = getattr(os, "memfd_create", None)
    with os.fdopen(in_memory("raftq-tls"), "w+b") if in_memory else TemporaryFile() as file:
        file.write(pem)
        file.seek(0)
        yield Path(f"/dev/fd/{file.fileno()}")


def client_context(ca: Path | None) -> ssl.SSLContext:
    """Return a context that verifies host names, and trusts only `ca`, or without it the system's CAs.

    Raises: InvalidArgument.
    """
    context = _context(ssl.PROTOCOL_TLS_CLIENT, ca)
    context.hostname_checks_common_name = False
    if ca is None:
        context.load_default_certs()
    return context


def server_context(ca: Path | None) -> ssl.SSLContext:
    """Return a server's context. With a `ca`, it requires a client certificate that the CA has signed.

    Raises: InvalidArgument.
    """
    context = _context(ssl.PROTOCOL_TLS_SERVER, ca)
    context.num_tickets = 0
    return context


def _context(protocol: int, ca: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    if ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # An intermediate may be the anchor.
        trust(context, ca)
    return context


def trust(context: ssl.SSLContext, ca: Path) -> None:
    """Add the certificates of a CA file to those that `context` trusts.

    Raises: InvalidArgument.
    """
    data = read_pem(ca, "CA file")
    try:
        context.load_verify_locations(cadata=data.decode())
    except (ssl.SSLError, ValueError) as error:
        raise InvalidArgument(f"the TLS CA file {ca} holds no PEM certificate") from error


def with_certificate(context: ssl.SSLContext, cert: Path, key: Path) -> ssl.SSLContext:
    """Make `context` present the certificate.

    Raises: InvalidArgument.
    """

    def no_prompt() -> NoReturn:
        raise InvalidArgument(f"the TLS key {key} has a passphrase; remove it with `openssl pkey`")

    try:
        with _loadable(key, "key") as private, _loadable(cert, "certificate") as public:
            context.load_cert_chain(public, private, no_prompt)
    except OSError as error:
        raise InvalidArgument(
            f"the TLS key {key} is not a PEM private key, or does not match the certificate {cert}"
        ) from error
    return context


def peer_hosts(connection: ssl.SSLObject) -> list[str]:
    """The host names and IP addresses in the other side's verified certificate."""
    certificate: dict[str, Any] = connection.getpeercert() or {}
    names = certificate.get("subjectAltName", ())
    return [name for kind, name in names if kind in ("DNS", "IP Address")]


def covers(names: Sequence[str], host: str) -> bool:
    """Whether a certificate for `names` is valid for `host`. A leading `*` stands for one label."""
    if (address := parse_ip(host)) is not None:
        return address in map(parse_ip, names)
    host = host.lower().removesuffix(".")
    domain = host.partition(".")[2]
    accepted = (host, f"*.{domain}") if "." in domain else (host,)
    return any(name.lower() in accepted for name in names)
