"""Sorts the pickled items of `shuffle` by key in bounded memory, when an audit runs without Spark."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

Key = tuple[int, int, int]
"""What a shuffle groups and sorts by. Each caller gives the parts a meaning; none may be negative."""

_CACHE_KIB: Final = 16 * 1024


class ShuffleBlock(NamedTuple):
    """Some of the items of one key."""

    key: Key
    data: bytes
    """A pickled list of the items."""


class SortedBlocks:
    """Blocks in a temporary SQLite database.

    SQLite creates its file only when the cache is full, and unlinks it at once. So a small audit
    writes nothing, and a killed one leaves nothing behind.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(
            f"""
            PRAGMA cache_size = -{_CACHE_KIB};
            PRAGMA journal_mode = OFF;
            CREATE TABLE blocks (a INTEGER, b INTEGER, c INTEGER, data BLOB);
            CREATE INDEX by_key ON blocks (a, b, c);
            """
        )

    def extend(self, blocks: Iterable[ShuffleBlock]) -> None:
        """Store the blocks. Raises OSError if the temporary file cannot be written."""
        rows = ((*block.key, block.data) for block in blocks)
        with _file_errors():
            self._database.executemany("INSERT INTO blocks VALUES (?, ?, ?, ?)", rows)

    def __iter__(self) -> Iterator[ShuffleBlock]:
        """All blocks, by key. Raises: OSError."""
        with _file_errors():
            cursor = self._database.execute("SELECT a, b, c, data FROM blocks ORDER BY a, b, c")
            # `yield from` would close the cursor of an abandoned read, which fails once the
            # database is closed.
            while row := cursor.fetchone():
                a, b, c, data = row
                yield ShuffleBlock(key=(a, b, c), data=data)

    def close(self) -> None:
        self._database.close()


@contextmanager
def _file_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise OSError(
            f"the audit cannot use its temporary file: {error}; set TMPDIR to a directory with free space"
        ) from error
