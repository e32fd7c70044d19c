"""Writes and reads the ledger: a client's file of acknowledged publishes, which `raftq audit` checks for losses.

A ledger is JSON lines: a header, then one row per acknowledged range of offsets. Further headers
may follow, so ledgers can be appended to and concatenated. `docs/audit/audit.md` has the format.
"""

import json
from collections.abc import Iterable, Iterator
from io import TextIOWrapper
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base import batch
from raftq.base.observability.logs import logger
from raftq.base.text.parsing import encoding_of, parse_path
from raftq.base.wire.requests import ACKS_QUORUM, Published
from raftq.errors import Corrupted, InvalidArgument

FORMAT: Final = "raftq-ledger"
VERSION: Final = 1
NO_GROUP: Final = -1

_HEADER_BYTES_MAX: Final = 4096
_log = logger("raftq.client")


class LedgerRow(NamedTuple):
    """One range of acknowledged messages, their Raft log entry, and the log's hash chain (`chain`) at it."""

    queue: int
    partition: int
    base_offset: int
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    group: int
    term: int
    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    chain: str
    digest: int
    bytes: int
    producer: int = 0
    epoch: int = 0
    sequence: int = 0


def digest_of(bodies: Iterable[bytes]) -> int:
    """The xxh3-64 of the concatenated bodies, as a signed integer."""
    unsigned = xxh3_64_intdigest(b"".join(bodies))
    return unsigned - (1 << 64) if unsigned >= 1 << 63 else unsigned


def header_line(cluster: str, **fields: int) -> str:
    return json.dumps({"format": FORMAT, "version": VERSION, "cluster": cluster, **fields}) + "\n"


def row_line(row: LedgerRow) -> str:
    return json.dumps(row._asdict()) + "\n"


class LedgerWriter:
    """Appends each row with one write and keeps no file open, so processes can share a ledger.

    Raises: InvalidArgument when the file cannot be written or holds something else.
    """

    def __init__(self, path: str | Path) -> None:
        try:
            self._path = parse_path(path).absolute()
            with self._path.open("a+b") as file:
                file.seek(0)
                first = file.readline(_HEADER_BYTES_MAX).decode("utf-8-sig", "replace")
        except (OSError, TypeError, ValueError) as error:
            raise InvalidArgument(f"cannot write the ledger {path!s:.200}: {error}") from error
        if first and not _is_header(_parse(first)):
            raise InvalidArgument(f"{path} exists and is not a UTF-8 ledger; choose another file")
        self._cluster = ""
        self._dropped = 0

    def begin(self, cluster: int) -> None:
        """Record which cluster the following rows are about."""
        self._cluster = f"{cluster:032x}"
        self._append("")

    def record(self, data: bytes, published: Published) -> None:
        """Record an encoded batch. Only a quorum acknowledgement is a promise to check."""
        if published.acks != ACKS_QUORUM:
            return
        plain, header = batch.unpacked(data, batch.read_header(data))
        row = LedgerRow(
            queue=header.queue,
            partition=header.partition,
            base_offset=published.base_offset,
            count=published.count,
            group=published.group,
            term=published.term,
            index=published.index,
            chain=published.chain.hex(),
            digest=digest_of(batch.Batch(plain, header).bodies()),
            bytes=header.body_bytes,
            producer=header.producer,
            epoch=header.epoch,
            sequence=header.sequence,
        )
        self._append(row_line(row))

    def _append(self, row: str) -> None:
        try:
            with self._path.open("a+b") as file:
                file.write((self._preamble(file, is_first=not row) + row).encode())
        except OSError as error:
            # The messages are stored, so their send must not fail: a retry would duplicate them.
            if not self._dropped:
                _log.error("cannot write the ledger", path=str(self._path), error=str(error))
            self._dropped += bool(row)
        else:
            self._dropped = 0

    def _preamble(self, file: BinaryIO, *, is_first: bool) -> str:
        """Return a header if the file is new, ends in a torn line, lacks rows or names another cluster."""
        header = header_line(self._cluster, **({"dropped": self._dropped} if self._dropped else {}))
        if not (size := file.tell()):
            return header
        file.seek(size - 1)
        if file.read(1) != b"\n":
            return f"\n{header}"
        file.seek(0)
        is_other = is_first and file.readline(_HEADER_BYTES_MAX) != header.encode()
        return header if is_other or self._dropped else ""


class LedgerReader:
    """Iterates over the rows of a ledger; its attributes are complete afterwards."""

    def __init__(self, path: str | Path) -> None:
        self.path = path
        self.clusters: set[str] = set()
        self.has_gaps = False
        """A client reported rows that it could not write."""
        self.torn_lines: list[int] = []
        """Numbers of the lines that a killed client left unfinished."""

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Yield the file's rows. Raises: Corrupted, OSError."""
        with Path(self.path).open("rb") as raw, TextIOWrapper(raw, encoding_of(raw.peek(4)), "replace") as file:
            yield from self.rows(enumerate(file, 1), is_start=True)

    def rows(self, numbered: Iterable[tuple[int, str]], *, is_start: bool) -> Iterator[dict[str, Any]]:
        """Yield the rows in numbered lines, which may be only a part of the ledger.

        Lines with the number 0 follow that part. They only help to tell whether its last line is torn.
        """
        lines = ((n, text) for n, line in numbered if (text := line.lstrip("\ufeff").lstrip()))
        start, first = next(lines, (int(is_start), ""))
        if is_start and not _is_header(_parse(first)):
            raise Corrupted(f"{self.path} is not a ledger: its first line (line {start}) does not say {FORMAT!r}")
        for (number, line), (_, following) in pairwise(chain([(start, first)], lines, [(0, "")])):
            if not number:
                return
            value = _parse(line)
            if value is None:
                ends_run = not line.endswith("\n") or _is_header(_parse(following))
                if not ends_run or not line.startswith("{") or "}" in line:
                    raise Corrupted(f"line {number} of the ledger {self.path} is not a JSON object")
                self.torn_lines.append(number)
            elif not _is_header(value):
                yield value
            elif value.get("version") != VERSION:
                raise Corrupted(f"{self.path} is a ledger of another version than {VERSION}")
            else:
                self.has_gaps |= bool(value.get("dropped"))
                self.clusters |= {str(value.get("cluster") or "").lower()} - {""}


def _parse(line: str) -> dict[str, Any] | None:
    try:
        value = json.loads(line)
    except ValueError, RecursionError:
        return None
    return value if isinstance(value, dict) else None


def _is_header(value: dict[str, Any] | None) -> bool:
    return value is not None and value.get("format") == FORMAT
