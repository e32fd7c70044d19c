"""Reads the files that hold passwords, tokens, passphrases, keys and certificates.

Only the text in a file counts, however an editor or a shell has saved it. Its encoding, byte order mark,
line endings and surrounding white space are ignored. No error quotes a file's content.
"""

from pathlib import Path
from typing import Final

from raftq.base.limits import MIB
from raftq.base.text.parsing import decode_text, parse_path
from raftq.errors import InvalidArgument

_BYTES_MAX: Final = 64 * MIB


def read_file(path: str | Path, label: str) -> bytes:
    """Read a whole file, which `label` names in errors. Raises: InvalidArgument."""
    try:
        with parse_path(path).open("rb") as file:
            data = file.read(_BYTES_MAX + 1)
    except OSError as error:  # Not chained: the path may be a misplaced secret.
        raise InvalidArgument(f"cannot read {label}: {error.strerror}") from None
    if len(data) > _BYTES_MAX:
        raise InvalidArgument(f"{label} is too large; check the path")
    return data


def decode_lines(data: bytes, label: str) -> list[str]:
    """Split a file's bytes into stripped lines of text. Raises: InvalidArgument."""
    # Files that were joined, or converted, have byte order marks in other places too.
    return [line.strip("\ufeff").strip() for line in decode_text(data, label).splitlines()]


def decode_secret(data: bytes, label: str, kind: str) -> str:
    """Return the only line that is not blank. Raises: InvalidArgument."""
    lines = list(filter(None, decode_lines(data, label)))
    if len(lines) != 1:
        raise InvalidArgument(f"{label} must hold the {kind} on one line")
    return lines[0]


def decode_pem(data: bytes) -> bytes:
    """Normalize PEM to what OpenSSL writes.

    PEM is ASCII, so its encoding does not matter: zero bytes and those above 127 are padding, marks or comments.
    """
    text = data.decode("ascii", "ignore").replace("\0", "")
    return b"".join(line.strip() + b"\n" for line in text.encode().splitlines())
