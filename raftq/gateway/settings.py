"""The configuration of the HTTP gateway, with the files that it names: the encryption keys and the certificate.

The settings are pickled for worker processes.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from raftq.base.addresses import GATEWAY_PORT, Address
from raftq.base.connection_variables import KEYS_VARIABLE
from raftq.base.env.network import is_wildcard
from raftq.base.env.secret_files import decode_lines, read_file
from raftq.base.observability.logs import logger
from raftq.errors import InvalidArgument

if TYPE_CHECKING:
    from raftq.base.env.tls.certificates import TlsIdentity

DEFAULT_PORT: Final = GATEWAY_PORT
DEFAULT_ACCOUNT: Final = "000000000000"
DEFAULT_REGION: Final = "us-east-1"
ANY_QUEUE: Final = "*"

HOST: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9_.-]{1,253}))(?::[0-9]{1,5})?")
_PUBLIC_URL: Final = re.compile(rf"https?://{HOST.pattern}(/[\w~-][\w.~-]*)*/?", re.ASCII)
_KEY_LINE: Final = re.compile(r"""(?:([\w.-]+|\*)\s*=\s*)?(["']?)([0-9a-fA-F]{64})\2""")
_VARIABLES: Final = ("KEY", KEYS_VARIABLE)
"""A key file is easily written as if it set one of these. It would then encrypt nothing."""

_log = logger("raftq.gateway")


@dataclass(frozen=True, kw_only=True)
class Settings:
    """How a gateway runs.

    Attributes:
        url: The cluster. If it has users, the gateway must log in as an administrator.
        client_options: Further arguments of `AsyncClient`, such as `timeout` and `tls_ca`.
        federation: Serve the queues of the federation whose home cluster is `url`.
        cluster_options: As for `AsyncFederatedClient`.
        host: The address to listen on.
        port: The port to listen on; 0 picks a free one.
        public_url: The URL that clients use, if there is a proxy. It starts queue URLs, and
            signatures may be made for it. None uses each request's Host header.
        allowed_hosts: Further DNS names under which the gateway of a cluster without users responds.
        account: The 12-digit account id in queue URLs and ARNs.
        region: The region in the ARNs of queues. Requests may name any region.
        tls_cert: A PEM certificate chain, to serve HTTPS.
        tls_key: The certificate's private key.
        encryption_keys: Keys by queue name, newest first; "*" stands for any encrypted queue.
        encrypt_by_default: With a key, also encrypt new queues that do not ask for it.
        usage_log: A file to which usage records are appended.
        allow_open: Serve a cluster without users, or plain HTTP, beyond loopback. The default is RAFTQ_ALLOW_OPEN.

    Raises:
        InvalidArgument: A value is malformed.
    """

    url: str = field(repr=False)
    client_options: dict[str, Any] = field(default_factory=dict, repr=False)
    federation: bool = False
    cluster_options: dict[str, dict[str, Any]] = field(default_factory=dict, repr=False)
    host: str = "127.0.0.1"
    port: int = DEFAULT_PORT
    public_url: str | None = None
    allowed_hosts: tuple[str, ...] = ()
    account: str = DEFAULT_ACCOUNT
    region: str = DEFAULT_REGION
    tls_cert: Path | None = None
    tls_key: Path | None = None
    encryption_keys: dict[str, list[bytes]] = field(default_factory=dict, repr=False)
    encrypt_by_default: bool = True
    usage_log: Path | None = None
    allow_open: bool | None = None

    def __post_init__(self) -> None:
        if not re.fullmatch("[0-9]{12}", self.account):
            raise InvalidArgument(f"the account must be 12 digits, not {self.account!r}")
        if not re.fullmatch("[a-z0-9-]{1,32}", self.region):
            raise InvalidArgument(f"the region must look like us-east-1, not {self.region!r}")
        if self.public_url and not _is_public_url(self.public_url):
            raise InvalidArgument("the public URL must look like https://HOST[:PORT][/PATH]")
        if (self.tls_cert is None) != (self.tls_key is None):
            raise InvalidArgument("give both --tls-cert and --tls-key, or neither")

    @property
    def public_path(self) -> str:
        """The path of the public URL, without a trailing slash; empty if there is none."""
        return urlsplit(self.public_url or "").path.rstrip("/")

    @property
    def is_https(self) -> bool:
        """Whether clients use HTTPS, to the gateway itself or to its proxy."""
        return self.tls_cert is not None or urlsplit(self.public_url or "").scheme == "https"

    def has_key(self, queue: str) -> bool:
        """Whether the gateway can encrypt messages for this queue."""
        return queue in self.encryption_keys or ANY_QUEUE in self.encryption_keys


def cannot_listen(settings: Settings, error: OSError) -> InvalidArgument:
    """Return the error for an address that does not resolve or cannot be bound."""
    return InvalidArgument(f"the gateway cannot listen on {Address(settings.host, settings.port)}: {error}")


def _is_public_url(url: str) -> bool:
    try:
        return bool(_PUBLIC_URL.fullmatch(url)) and urlsplit(url).port != 0
    except ValueError:
        return False


def read_key_file(path: Path) -> dict[str, list[bytes]]:
    """Read lines of `KEY` or `QUEUE=KEY`, where a key is 64 hexadecimal digits.

    Raises: InvalidArgument, which never quotes the file's content.
    """
    keys: dict[str, list[bytes]] = {}
    label = f"the key file {path}"
    for number, line in enumerate(decode_lines(read_file(path, label), label), 1):
        if not (line := line.partition("#")[0].strip()):
            continue
        match = _KEY_LINE.fullmatch(line)
        if match is None:
            raise InvalidArgument(
                f"line {number} of {path} is not KEY or QUEUE=KEY; create a key with `openssl rand -hex 32`"
            )
        if match[1] in _VARIABLES:
            raise InvalidArgument(
                f"line {number} of {path} would give a key only to a queue named {match[1]}; "
                f"to encrypt all queues, remove `{match[1]}=` and leave the 64 digits"
            )
        keys.setdefault(match[1] or ANY_QUEUE, []).append(bytes.fromhex(match[3]))
    if not keys:
        raise InvalidArgument(f"{path} holds no key; create one with `openssl rand -hex 32`")
    return keys


def load_identity(settings: Settings) -> "TlsIdentity | None":
    """Load the certificate and its key, or return None for plain HTTP. Raises: InvalidArgument."""
    if settings.tls_cert is None or settings.tls_key is None:
        return None
    from raftq.base.env.tls.certificates import TlsIdentity  # noqa: PLC0415 - needs cryptography.

    return TlsIdentity(settings.tls_cert, settings.tls_key, None, for_peers=False, log=_log)


def public_hosts(settings: Settings) -> list[str]:
    """The hosts at which the gateway is known to be dialled."""
    hosts = [urlsplit(settings.public_url or "").hostname or settings.host, *settings.allowed_hosts]
    return [host for host in hosts if not is_wildcard(host)]
