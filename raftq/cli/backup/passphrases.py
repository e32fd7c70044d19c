"""Reads the passphrase that encrypts the users' credentials in a backup or a log archive.

It comes from a file or from the environment, never from an argument, which other users of the machine can
see.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from raftq.base.env.secret_files import decode_lines, decode_secret, read_file
from raftq.base.text.parsing import parse_path
from raftq.cli.framework.output import print_warning
from raftq.copies.backup.credentials import PASSPHRASE_VARIABLE
from raftq.errors import InvalidArgument

PassphraseOption = Annotated[
    Path | None,
    typer.Option(
        "--passphrase-file",
        metavar="FILE",
        parser=parse_path,
        envvar=f"{PASSPHRASE_VARIABLE}_FILE",
        help=f"A file with the passphrase of the users' credentials; default: {PASSPHRASE_VARIABLE}.",
    ),
]


def new_passphrase(file: Path | None, *, as_json: bool = False) -> str | None:
    """Return the passphrase to encrypt with, or None if none is given.

    Content that is not one line of text, such as random bytes, is used byte for byte, with a warning.

    Raises: InvalidArgument, typer.BadParameter.
    """
    data, label = _given(file)
    if data is None:
        return None
    match _lines(data, label):
        case []:
            raise typer.BadParameter(f"{label} is empty")
        case [passphrase]:
            if not passphrase.isprintable():
                print_warning(
                    f"{label} has an invisible character, such as a tab or a no-break space, which is "
                    "part of the passphrase; keep an exact copy, or choose another",
                    as_json=as_json,
                )
            return passphrase
    print_warning(
        f"{label} is not one line of text, so its exact bytes are used and typing it will "
        "not open the backup; keep an exact copy, or save the passphrase again as UTF-8",
        as_json=as_json,
    )
    return _raw(data, label)


def possible_passphrases(file: Path | None) -> list[str]:
    """Return the passphrases to try for decryption: the given content as text, and as raw bytes.

    An existing backup may be encrypted under either form.

    Raises: InvalidArgument, typer.BadParameter.
    """
    data, label = _given(file)
    if data is None:
        return []
    found = []
    with suppress(InvalidArgument):
        found.append(decode_secret(data, label, "passphrase"))
    raw = _raw(data, label)
    return found if raw in found else [*found, raw]


def _lines(data: bytes, label: str) -> list[str] | None:
    """The lines that are not blank, or None if the content is not text."""
    try:
        return list(filter(None, decode_lines(data, label)))
    except InvalidArgument:
        return None


def _raw(data: bytes, label: str) -> str:
    if not (raw := os.fsdecode(data).removeprefix("\ufeff").rstrip("\r\n")):
        raise typer.BadParameter(f"{label} is empty")
    return raw


def _given(file: Path | None) -> tuple[bytes | None, str]:
    """Return the content of the file or the environment variable, and its name for error messages."""
    if file is None:
        return os.environb.get(PASSPHRASE_VARIABLE.encode()), PASSPHRASE_VARIABLE
    label = f"the passphrase file {file}"
    return read_file(file, label), label
