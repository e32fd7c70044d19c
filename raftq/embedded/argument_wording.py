"""Rewords what a node says for the program that embeds it: arguments of `Node` replace the flags of `raftq node`.

The server writes each sentence once, with flags. Some come from peers or are stored in logs,
so they are reworded where they leave the node. Commands, quoted values and the node's paths stay as they are.
"""

import errno
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from raftq.base.observability.logs import reworded
from raftq.base.security.allow_open import ALLOW_OPEN_VARIABLE, SWITCH
from raftq.errors import RaftqError

_SAME_NAME: Final = (
    *("name", "data", "listen", "advertise", "admin_listen", "peer_listen", "peer_advertise"),
    *("join", "seeds", "replication_factor", "groups", "max_feature_level"),
    *("election_timeout", "heartbeat_interval", "reset_admin_password", "allow_open"),
    *("metrics_max_queues", "audit_retention_bytes", "erase_within", "buffer_memory"),
    *("tls_cert", "tls_key", "tls_ca", "tls_mode", "peer_tls_cert", "peer_tls_key", "peer_tls_ca"),
)
ARGUMENTS: Final = {
    **{f"--{name.replace('_', '-')}": name for name in _SAME_NAME},
    "--cluster": "members",
    "--rack": 'labels["rack"]',
    "--admin-password-file": "admin_password",
    "RAFTQ_ADMIN_PASSWORD": "admin_password",
}
"""The argument of `Node` that does what each flag or variable does."""

_PHRASES: Final = {
    SWITCH: f"`allow_open=True` or {ALLOW_OPEN_VARIABLE}=1",
    "--admin-password-file or RAFTQ_ADMIN_PASSWORD": "`admin_password`",
    "RAFTQ_ADMIN_PASSWORD or --admin-password-file": "`admin_password`",
    "tls_ca, --tls-ca or RAFTQ_TLS_CA": "`tls_ca`",
    "an empty --data": "an empty `data` directory",
    "see `raftq tls init --help`": "set `tls_cert`, `tls_key` and `tls_ca` from `raftq tls init`",
    "unset the RAFTQ_TLS_* and RAFTQ_PEER_TLS_* variables too": "leave out all TLS arguments",
    "stop that process, or choose another data directory": (
        "stop that process, choose another `data` directory, or pass `shared=True` in every process"
    ),
}
"""Where a program has another remedy than an operator, or the mere name of an argument would read badly."""

_PHRASE: Final = f"(?P<phrase>{'|'.join(map(re.escape, _PHRASES))})"
_CONFIGURE: Final = r"run: raftq cluster configure --(?P<setting>[a-z-]+) (?P<value>\d+)"
_QUOTED: Final = r"""(?<!\w)(?:'[^']*'|"[^"]*")(?!\w)"""
_COMMAND: Final = r"`raftq [^`]*`|: raftq .*?(?=[.;] |$)"
_FLAG: Final = (
    rf"""(?<![\w/'"=.-])(?P<flag>{"|".join(ARGUMENTS)})(?![\w/-])"""
    r"(?: (?P<number>\d+)(?![\w.:])| (?P<address>\S+:\d+))?"
)

_DISK_ERRORS: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS)
_ADDRESS_ERRORS: Final = (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES, None)
"""asyncio gives no `errno` for an address of another machine."""

_STORED_ADDRESS_REMEDY: Final = (
    "that is the peer address that the cluster has stored for this node, and editing --cluster does not change it. "
    "To move nodes, list their new addresses in --seeds instead; or give this one --peer-listen and --peer-advertise; "
    "or stop all, and run `raftq cluster relocate` on each"
)


def in_arguments(text: str, paths: Sequence[str] = ()) -> str:
    """Return the text with arguments of `Node` in place of flags, except within these absolute paths."""
    kept = map(re.escape, sorted(paths, key=len, reverse=True))
    return re.sub("|".join([*kept, _QUOTED, _PHRASE, _CONFIGURE, _COMMAND, _FLAG]), _replace, text)


def _replace(found: re.Match[str]) -> str:
    if found["phrase"]:
        return _PHRASES[found["phrase"]]
    if found["setting"]:
        setting = found["setting"].replace("-", "_")
        return f"call `client.cluster.configure({setting}={found['value']})`"
    if found["flag"] is None:
        return found[0]
    argument = ARGUMENTS[found["flag"]]
    if found["address"]:
        return f'`{argument}="{found["address"]}"`'
    return f"`{argument}={found['number']}`" if found["number"] else f"`{argument}`"


class FlagWording:
    """Leaves a node's sentences as they are, for `raftq node`. `paths` are those that the node was given."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = paths

    def text(self, text: str) -> str:
        return text

    def reword(self, error: BaseException) -> None:
        """Change the error's message in place, so that it keeps its type and attributes."""

    def blame_address(self, error: OSError, argument: str) -> None:
        """If a port could not be opened, add which argument has its address."""

    def blame_stored_address(self, error: OSError) -> None:
        """If the peer port could not be opened at the address that the cluster has stored, add how to move it."""
        if _is_of_address(error):
            _add_remedy(error, self.text(_STORED_ADDRESS_REMEDY))

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Reword the error that leaves the block, and the logs of the block and of all that it starts."""
        with reworded(self.text):
            try:
                yield
            except Exception as error:
                self.reword(error)
                raise


class ArgumentWording(FlagWording):
    """Names the arguments of `Node`."""

    def text(self, text: str) -> str:
        return in_arguments(text, self._paths)

    def reword(self, error: BaseException) -> None:
        if isinstance(error, RaftqError):
            error.args = (self.text(str(error)),)
        elif isinstance(error, OSError) and _is_of_disk(error):
            _add_remedy(error, "`data` must be a writable directory on a working disk with space")

    def blame_address(self, error: OSError, argument: str) -> None:
        if _is_of_address(error):
            _add_remedy(error, f"give {argument} a free address of this machine")


def _is_of_address(error: OSError) -> bool:
    is_of_lookup = (error.errno or 0) < 0
    has_such_number = is_of_lookup or error.errno in _ADDRESS_ERRORS
    return has_such_number and not isinstance(error, RaftqError) and not _is_of_disk(error)


def _is_of_disk(error: OSError) -> bool:
    return error.filename is not None or error.errno in _DISK_ERRORS


def _add_remedy(error: OSError, remedy: str) -> None:
    if remedy in str(error):
        return  # The error has passed here before, perhaps in the node's own process.
    if error.errno is None:
        error.args = (f"{error} ({remedy})",)
    else:
        error.strerror = f"{error.strerror} ({remedy})"
        error.args = (error.errno, error.strerror)
