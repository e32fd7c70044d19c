"""Writes and reads a whole ledger file: a client's record of its messages, which audits compare with the Raft logs.

`raftq.client.ledger` defines the format.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

from raftq.client.ledger import FORMAT, NO_GROUP, VERSION, LedgerReader, LedgerRow, digest_of, header_line, row_line
from raftq.errors import Corrupted

__all__ = ["FORMAT", "NO_GROUP", "VERSION", "LedgerRow", "digest_of", "read_ledger", "write_ledger"]


def write_ledger(path: Path, rows: Iterable[LedgerRow], *, cluster: str = "") -> int:
    """Replace the file at `path` with `rows`; return their number. `cluster` is the cluster's id."""
    count = 0
    with path.open("w", encoding="ascii") as file:
        file.write(header_line(cluster))
        for row in rows:
            file.write(row_line(row))
            count += 1
    return count


def read_ledger(path: Path) -> Iterator[LedgerRow]:
    """The rows of the ledger at `path`.

    Raises: Corrupted, OSError.
    """
    for number, fields in enumerate(LedgerReader(path), 1):
        try:
            yield LedgerRow(**fields)
        except TypeError as error:
            raise Corrupted(f"row {number} of the ledger {path} is invalid: {error}") from error
