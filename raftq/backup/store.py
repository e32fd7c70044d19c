"""Where backups are kept; `raftq.env.stores.open_store` opens one. S3 has no rename, so nor has this."""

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
