"""Parses server URLs: `raftq[s]://[user:secret@]host[:port][,host[:port]...]`, or RAFTQ_URL.

This is the only client module that reads environment variables. User and secret may hold
percent-escapes, and IPv6 addresses go in brackets. Hosts are separated by commas or spaces. The
scheme may be omitted, or repeated for each host. Errors never quote the URL, which may hold a
secret.
"""

import os
import re
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from raftq.base.addresses import DEFAULT_PORT, Address
from raftq.base.connection_variables import CA_VARIABLE, TOKEN_FILE_VARIABLE, URL_VARIABLE
from raftq.base.redaction import redact
from raftq.base.security.permissions import check_user_name
from raftq.base.security.scram import TOKEN
from raftq.client.transport.credentials import Credentials, Provider, TokenFile, provider_for
from raftq.errors import InvalidArgument

_SCHEME: Final = re.compile(r"([a-z][a-z0-9+.-]*)://", re.IGNORECASE)
_NEXT_URL: Final = re.compile(r"[,;\s](?=[a-z]+://)", re.IGNORECASE)
_NEXT_HOST: Final = re.compile(r" ?[,;] ?| ")
_ADDRESS: Final = re.compile(
    r"(?:\[(?P<bracketed>[\w:.%-]+)\]|(?P<host>[\w.-]+|[0-9a-fA-F]*:[0-9a-fA-F:]+(?=:)))"
    r"(?::(?P<port>[0-9]{1,5}))?/*"
)


class Servers(NamedTuple):
    """A parsed URL. The secret never appears in an error or a repr."""

    addresses: tuple[Address, ...]
    user: str | None = None
    secret: str | None = None
    tls: bool = False
    act_as: str | None = None
    provider: Provider | None = None
    """Called at each login, in place of `secret`."""

    def with_login(
        self,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        act_as: str | None = None,
        *,
        credentials: Credentials | None = None,
        token_file: str | Path | None = None,
    ) -> "Servers":
        """Return a copy with the credentials from the arguments, else the URL, else the environment.

        The variables are RAFTQ_TOKEN_FILE or RAFTQ_TOKEN, which count only if no user is named here,
        or else RAFTQ_USER and RAFTQ_PASSWORD. A token may stand wherever a password does.

        Raises: InvalidArgument.
        """
        if not all(isinstance(each, str | None) for each in (user, password, token)):
            raise InvalidArgument("user, password and token are strings")
        if password is not None and token is not None:
            raise InvalidArgument("give either a password or a token, not both")
        provider = provider_for(credentials, token_file)
        if provider is not None and (password is not None or token is not None):
            raise InvalidArgument("give only one of password, token, token_file and credentials")
        if provider is None and password is None and token is None:
            provider = self.provider
        user = self.user if user is None else user
        token = token and token.strip()
        # An empty secret is a wrong one: it must not fall back to somebody else's.
        secret = next((each for each in (token, password, self.secret) if each is not None), None)
        if not secret and user and TOKEN.fullmatch(user):
            user, secret = None, user
        if provider is None and secret is None and not user:
            path = os.environ.get(TOKEN_FILE_VARIABLE)
            provider = TokenFile.at(path) if path else None
        if provider is not None:
            secret = None
        elif secret is None:
            own_token = "" if user else os.environ.get("RAFTQ_TOKEN", "").strip()
            secret = own_token or os.environ.get("RAFTQ_PASSWORD", "").rstrip("\r\n") or None
        user = os.environ.get("RAFTQ_USER") if user is None else user
        return self._replace(
            # User names are sent and recorded as they are.
            user=user and redact(TOKEN.sub(r"\1", user)),
            secret=secret,
            provider=provider,
            act_as=self.act_as if act_as is None else check_user_name(act_as),
        )

    @property
    def private_url(self) -> str:
        """The URL with its credentials."""
        if self.secret is None:
            return self.public_url
        login = f"{quote(self.user or '', safe='')}:{quote(self.secret, safe='')}"
        return self.public_url.replace("://", f"://{login}@")

    @property
    def public_url(self) -> str:
        """The URL without credentials."""
        return f"{'raftqs' if self.tls else 'raftq'}://{','.join(map(str, self.addresses))}"

    def __repr__(self) -> str:
        return f"Servers({', '.join(map(str, self.addresses))})"


def default_tls_ca() -> str | None:
    """Return the CA file that RAFTQ_TLS_CA names."""
    return os.environ.get(CA_VARIABLE) or None


def default_admin_password() -> str | None:
    """Return RAFTQ_ADMIN_PASSWORD. Raises: InvalidArgument if it is empty, rather than start an open node."""
    password = os.environ.get("RAFTQ_ADMIN_PASSWORD")
    if password is None:
        return None
    if not password.strip():
        raise InvalidArgument("RAFTQ_ADMIN_PASSWORD is empty; set a password, or unset the variable")
    return password.rstrip("\r\n")


def parse_url(url: str | None) -> Servers:
    """Parse `url`, or RAFTQ_URL if it is None. Raises: InvalidArgument."""
    if url is None:
        url = os.environ.get(URL_VARIABLE)
        if not url:
            raise InvalidArgument(f"no server URL: pass one like raftq://host:{DEFAULT_PORT}, or set {URL_VARIABLE}")
    if not isinstance(url, str):
        raise InvalidArgument(f"a url is a string like raftq://host:{DEFAULT_PORT}")
    addresses: list[Address] = []
    logins: dict[tuple[str, str | None], None] = {}
    schemes: set[str] = set()
    for part in _NEXT_URL.split(url.strip()):
        scheme = _SCHEME.match(part)
        schemes.add(scheme[1].lower() if scheme else "raftq")
        if schemes not in ({"raftq"}, {"raftqs"}):
            raise InvalidArgument("a url begins with raftq://, or raftqs:// for TLS, the same for all hosts")
        credentials, at, hosts = part[scheme.end() if scheme else 0 :].rpartition("@")
        if not scheme and not re.search("[.:]|localhost", hosts):
            # A single word is more often a misplaced argument than a host.
            raise InvalidArgument("a url begins with raftq://, or has the form HOST:PORT")
        if at:
            name, colon, word = credentials.partition(":")
            logins[unquote(name), unquote(word) if colon else None] = None
        for text in _NEXT_HOST.split(" ".join(hosts.split()).rstrip(",; ")):
            addresses.append(_address(text, len(addresses) + 1))
    if len(logins) > 1:
        raise InvalidArgument("the url has different credentials for its hosts; give them once")
    user, secret = next(iter(logins), (None, None))
    return Servers(tuple(addresses), user, secret, "raftqs" in schemes)


def _address(text: str, position: int) -> Address:
    match = _ADDRESS.fullmatch(text)
    if match is None or not 0 < (port := int(match["port"] or DEFAULT_PORT)) < 1 << 16:
        raise InvalidArgument(
            f"host {position} of the url is not an address like host:{DEFAULT_PORT} or "
            f"[::1]:{DEFAULT_PORT}, with a port from 1 to 65535 and no path"
        )
    if redact(text) != text:  # It would be sent to a name server.
        raise InvalidArgument(f"host {position} of the url is a token; write raftq://TOKEN@HOST")
    return Address(match["bracketed"] or match["host"], port)
