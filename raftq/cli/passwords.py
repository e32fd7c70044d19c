"""Reading passwords. They are never arguments, which other users of the machine can see."""

import os
import secrets
import sys
from pathlib import Path

import typer

from raftq.client.url import default_admin_password
from raftq.env.owner import make_directories, owner_of
from raftq.errors import InvalidArgument
from raftq.parsing import decode_text, parse_path


def read_password(path: str | Path) -> str:
    """The only line of a file, or of standard input for "-", without surrounding white space.

    Raises: InvalidArgument.
    """
    where = "standard input" if str(path) == "-" else f"the password file {path}"
    try:
        data = sys.stdin.buffer.read() if str(path) == "-" else parse_path(path).read_bytes()
    except OSError as error:
        raise InvalidArgument(f"cannot read {where}: {error.strerror}") from error
    lines = decode_text(data, where).strip().splitlines()
    if len(lines) != 1:
        raise InvalidArgument(f"{where} must hold the password on one line")
    return lines[0]


def new_password(path: Path | None) -> str:
    """From a file, else from a pipe, else from a prompt."""
    if path is None and sys.stdin.isatty():
        return str(
            typer.prompt("New password", hide_input=True, confirmation_prompt=True, err=True)
        )
    return read_password(path or "-")


def local_admin_password(data: Path, *, create: bool) -> str | None:
    """A development cluster's: RAFTQ_ADMIN_PASSWORD, or a random one kept in DATA/admin-password."""
    if (given := default_admin_password()) is not None:
        return given
    path = data / "admin-password"
    if create and not path.exists():
        make_directories(data)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            owner_of(data).take(file.fileno())
            print(secrets.token_hex(16), file=file, flush=True)
            os.fsync(file.fileno())
    return read_password(path) if os.path.exists(path) else None  # noqa: PTH110 - never raises.
