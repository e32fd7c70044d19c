"""Where backups are kept. The interface has no rename, so that an object store can implement it."""

from typing import Protocol


class Store(Protocol):
    """Files named "FOLDER/NAME". All methods raise OSError."""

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
