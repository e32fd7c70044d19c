"""Where backups are kept; `raftq.env.stores.open_store` opens one. S3 has no rename, so nor has this."""

from collections.abc import Sequence
from typing import Protocol


class Store(Protocol):
    """Files named "FOLDER/NAME". Methods block, are safe for threads, and raise OSError or RaftqError."""

    is_private: bool
    """Whether only its owner can read what is written."""

    def sizes(self, folder: str) -> dict[str, int]:
        """The bytes of each file in a folder, by its name there."""
        ...

    def names(self, folder: str) -> list[str]:
        """The names in a folder, sorted and without the folder; none if it does not exist."""
        ...

    def read(self, name: str) -> bytes:
        """Raises: FileNotFoundError."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file, atomically and durably."""
        ...

    def delete(self, name: str) -> None:
        """Does nothing if there is no such file."""
        ...

    def delete_all(self, names: Sequence[str]) -> None:
        """As `delete` for each, in any order and with fewer requests."""
        ...
