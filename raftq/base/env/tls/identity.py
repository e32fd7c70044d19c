"""Loads a server's TLS certificate and key, and reloads them unless the new files would work less well.

New files are compared with those in use, not with an ideal: a flaw that the deployment already lives
with, such as a host that the certificate does not name, does not block a renewal. Importing this module
needs the extra `security`.
"""

import ssl
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from raftq.base.env.clock import utc_now
from raftq.base.env.tls import certificates, reloads
from raftq.base.env.tls.contexts import client_context, covers, file_versions, server_context, trust, with_certificate
from raftq.errors import InvalidArgument

EXPIRY_WARNING_DAYS: Final = 14
_RETRY: Final = timedelta(seconds=5)
"""Refused files are checked again this often: a certificate may become valid, or the old one expire."""
_WARN_EVERY: Final = timedelta(minutes=1)
_DATES: Final = "dates"
_HANDSHAKE_ROUNDS: Final = 3


class StructuredLogger(Protocol):
    """A structured logger."""

    def info(self, event: str, **fields: Any) -> object: ...

    def warning(self, event: str, **fields: Any) -> object: ...


class LoadedFiles(NamedTuple):
    """One version of the files."""

    chain: certificates.CertificateChain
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
        reloads.identities.add(self)

    def _load(self) -> LoadedFiles:
        cert, key, ca = self._cert, self._key, self._ca
        dial, probe = (client_context(ca) if ca else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
        probe.check_hostname = False
        chain = certificates.inspect_chain(cert, dial.get_ca_certs(binary_form=True))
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
