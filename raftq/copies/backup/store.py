"""The interface of a store: the directory or S3 bucket that has backups or a log archive.

`raftq.copies.stores.opening.open_store` opens one. The interface has no rename, because S3 has none.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Protocol, TypeVar

from raftq.errors import AccessDenied, ConnectionFailed, Corrupted, InvalidArgument

Decoded = TypeVar("Decoded")


class Store(Protocol):
    """Files named "FOLDER/NAME". Methods block, are safe for threads, and raise OSError or RaftqError.

    A file is missing, and a listing complete, only if the store clearly says so. Any other response
    raises an error that is not FileNotFoundError.
    """

    is_private: bool
    """Whether only its owner can read what is written."""

    def walk(self) -> Iterator[tuple[str, int]]:
        """The name and the bytes of every file, at any depth."""
        ...

    def sizes(self, folder: str) -> dict[str, int]:
        """The bytes of each file in a folder, by its name there."""
        ...

    def versions(self, folder: str) -> dict[str, str]:
        """For each file in a folder, a text that changes whenever the file is written."""
        ...

    def names(self, folder: str) -> list[str]:
        """The names in a folder, sorted and without the folder; none if it does not exist."""
        ...

    def read(self, name: str) -> bytes:
        """Return a file's bytes. Raises: FileNotFoundError."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file, atomically and durably."""
        ...

    def create(self, name: str, data: bytes) -> None:
        """Write a file that does not exist yet, atomically and durably. It never replaces one.

        A retry is harmless: if the file exists with the same bytes, this returns normally.

        Raises: FileExistsError if the file exists with other bytes.
        """
        ...

    def delete(self, name: str) -> None:
        """Does nothing if there is no such file."""
        ...

    def delete_all(self, names: Sequence[str]) -> None:
        """As `delete` for each, in any order and with fewer requests."""
        ...


def read_checked(store: Store, name: str, decode: Callable[[bytes], Decoded]) -> Decoded:
    """Read and decode a file. Corrupted from `decode` counts only if two reads return the same bytes.

    Otherwise one bad transfer would mark an intact object, or let a prune drop a needed backup.
    """
    first = store.read(name)
    with suppress(Corrupted):
        return decode(first)
    second = store.read(name)
    try:
        return decode(second)
    except Corrupted:
        if second == first:
            raise
    raise ConnectionFailed(
        f"{store} returns other bytes for {name} each time; check the way to the store", reason="store_unreachable"
    )


def delete_or_replace(store: Store, name: str, data: bytes) -> bool:
    """Delete a file or, with credentials that may not delete, overwrite it with `data`.

    Return whether it is gone.
    """
    try:
        store.delete(name)
    except AccessDenied, InvalidArgument:
        store.write(name, data)
        return False
    return True
