"""Reads passwords and keys for commands, and creates the secrets of local development clusters.

Secrets are never passed as arguments, which other users of the machine can see.
"""

import os
import secrets
import sys
from pathlib import Path
from tempfile import NamedTemporaryFile

import typer

from raftq.base.env.local_files import make_directories, owner_of, sync_path
from raftq.base.env.secret_files import decode_secret, read_file
from raftq.client.transport.url import default_admin_password


def read_password(path: str | Path) -> str:
    """The only line of a file, or of standard input for "-", without surrounding white space.

    Raises: InvalidArgument.
    """
    if str(path) == "-":
        return decode_secret(sys.stdin.buffer.read(), "standard input", "password")
    label = f"the password file {path}"
    return decode_secret(read_file(path, label), label, "password")


def new_password(path: Path | None) -> str:
    """Read a new password from a file, a pipe or a prompt, in that order."""
    if path is None and sys.stdin.isatty():
        return str(typer.prompt("New password", hide_input=True, confirmation_prompt=True, err=True))
    return read_password(path or "-")


def local_admin_password(data: Path, *, create: bool) -> str | None:
    """A development cluster's admin password: RAFTQ_ADMIN_PASSWORD, or a random one in DATA/admin-password."""
    if (given := default_admin_password()) is not None:
        return given
    path = data / "admin-password"
    if create and not path.exists():
        _create_secret(path, secrets.token_hex(16))
    return read_password(path) if os.path.exists(path) else None  # noqa: PTH110 - never raises.


def local_key_file(data: Path) -> Path:
    """DATA/encryption-key, the key of a development gateway. It is created if it is missing."""
    path = data / "encryption-key"
    if not path.exists():
        _create_secret(path, secrets.token_hex(32))
    return path


def _create_secret(path: Path, secret: str) -> None:
    """Write a file that only its owner can read. A crash leaves the whole file or none."""
    make_directories(path.parent)
    with NamedTemporaryFile("w", dir=path.parent, prefix=f".{path.name}-", delete=False) as file:
        owner_of(path.parent).take(file.fileno())
        print(secret, file=file, flush=True)
        os.fsync(file.fileno())
    Path(file.name).replace(path)
    sync_path(path.parent)
