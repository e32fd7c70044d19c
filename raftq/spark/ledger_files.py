"""Opens a ledger, in a file or in S3, so that any Spark task can read any part of it.

A ledger is a producer's own record of its acknowledged sends, which `raftq audit` compares with the log. It may
grow or be rotated during the audit. `ledger` parses the rows.
"""

import io
import re
import shutil
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, Any, Final, NamedTuple

from raftq.base.env.lookups import files_below
from raftq.base.limits import MIB
from raftq.base.text.parsing import encoding_of, parse_path
from raftq.copies.stores.opening import is_s3, open_s3
from raftq.copies.stores.s3_store import ObjectReader, S3Store

_SAMPLE_BYTES: Final = 256
_HEADER_BYTES: Final = 4096
_OPEN_FILES_MAX: Final = 128


class LedgerFile(NamedTuple):
    """The first `size` bytes of a ledger. Rows that a client appends later are not read."""

    name: str
    place: Path | tuple[S3Store, str]
    size: int
    tail: bytes = b""
    """Its last bytes, which distinguish it from another file at the same path."""
    columns: tuple[tuple[str, int], ...] = ()
    """What the path in a partitioned Parquet directory says of all rows, as in `queue=7/`."""
    is_part: bool = False

    @property
    def is_parquet(self) -> bool:
        return self.is_part or self.name.lower().endswith(".parquet")

    def open(self) -> io.BufferedReader:
        """Open the ledger. Raises OSError, also if another file has replaced it."""
        if not isinstance(self.place, Path):
            return io.BufferedReader(ObjectReader(*self.place, self.size), MIB)
        if self.tail and _tail(self.place, self.size) != self.tail:
            raise OSError("it was replaced during the audit")
        return self.place.open("rb")


def _tail(path: Path, size: int) -> bytes:
    with path.open("rb") as file:
        return file.read(size - file.seek(max(size - _SAMPLE_BYTES, 0)))


def _local(name: str, path: Path) -> LedgerFile:
    size = path.stat().st_size
    return LedgerFile(name, path.resolve(), size, _tail(path, size))


def _parts(directory: Path) -> list[LedgerFile]:
    parts = []
    for path in files_below(directory, lambda name: name.startswith((".", "_"))):
        named = re.findall(r"([^/=]+)=(-?\d+)/", path.relative_to(directory).as_posix())
        columns = tuple((name, int(value)) for name, value in named)
        parts.append(_local(str(path), path)._replace(columns=columns, is_part=True))
    return parts


def find_files(given: str | Path, copies: list[IO[str]]) -> list[LedgerFile]:
    """The file, or the parts of a Parquet directory. Raises: OSError, and what a store raises.

    A pipe, or text that cannot be split at newline bytes, is copied to a temporary file in `copies`.
    """
    if is_s3(given):
        found = _in_s3(str(given))
    elif (path := parse_path(given)).is_file():
        found = _local(str(path), path)
    elif path.suffix.lower() == ".parquet" and (parts := _parts(path)):
        return parts
    else:
        found = LedgerFile(str(path), path, 0)
    with found.open() as file:
        start = file.peek(_HEADER_BYTES)
        encoding = encoding_of(start)
        if found.is_parquet or (found.size and encoding == "utf-8" and b"\n" in start):
            return [found]
        copy = NamedTemporaryFile("w", encoding="utf-8")  # noqa: SIM115 - the caller closes it.
        copies.append(copy)
        with io.TextIOWrapper(file, encoding, "replace") as text:
            shutil.copyfileobj(text, copy)
        copy.flush()
        return [_local(found.name, Path(copy.name))]


def pinned(file: LedgerFile, opened: list[IO[Any]]) -> LedgerFile:
    """Keep a file open in `opened`, and return a `LedgerFile` that this process can read even after a rotation."""
    if not isinstance(file.place, Path) or len(opened) >= _OPEN_FILES_MAX:
        return file
    opened.append(file.open())
    path = Path(f"/dev/fd/{opened[-1].fileno()}")
    return file._replace(place=path) if path.exists() else file


def _in_s3(url: str) -> LedgerFile:
    path, mark, options = url.partition("?")
    folder, _, name = path.rpartition("/")
    store = open_s3(folder + mark + options)
    try:
        return LedgerFile(f"{store}/{name}", (store, name), store.size(name))
    except FileNotFoundError:
        raise FileNotFoundError("there is no such object") from None
