"""Reading a backup's passphrase from a file or from the environment, never from an argument."""

import os
from contextlib import suppress
from pathlib import Path

import typer

from raftq.backup.credentials import PASSPHRASE_VARIABLE
from raftq.env.secret_files import decode_secret, read_file
from raftq.errors import InvalidArgument


def new_passphrase(file: Path | None) -> str | None:
    """The one to encrypt with. Raises: InvalidArgument, typer.BadParameter."""
    data, label = _given(file)
    if data is None:
        return None
    try:
        passphrase = decode_secret(data, label, "passphrase")
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from None
    if hidden := [each for each in passphrase if not each.isprintable()]:
        raise typer.BadParameter(
            f"{label} has the invisible character U+{ord(hidden[0]):04X}; type the passphrase again"
        )
    return passphrase


def possible_passphrases(file: Path | None) -> list[str]:
    """Those to decrypt with. Stored backups may have been encrypted under a file's raw bytes.

    Raises: InvalidArgument, typer.BadParameter.
    """
    data, label = _given(file)
    if data is None:
        return []
    found = []
    with suppress(InvalidArgument):
        found.append(decode_secret(data, label, "passphrase"))
    if not (raw := os.fsdecode(data).removeprefix("\ufeff").rstrip("\r\n")):
        raise typer.BadParameter(f"{label} is empty")
    return found if raw in found else [*found, raw]


def _given(file: Path | None) -> tuple[bytes | None, str]:
    if file is None:
        return os.environb.get(PASSPHRASE_VARIABLE.encode()), PASSPHRASE_VARIABLE
    label = f"the passphrase file {file}"
    return read_file(file, label), label
