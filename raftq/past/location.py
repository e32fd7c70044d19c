"""Read-only access to a directory, on the local file system or served by a running node.

Scans and replays take a `Location`, so the same code reads both kinds. A location can be pickled,
because Spark sends it to its executors.
"""

from contextlib import closing
from pathlib import Path
from typing import NamedTuple, Protocol

from raftq.log.storage import small_file
from raftq.log.storage.file_access import OfflineFile, PlainFile


class RemoteDirectory(Protocol):
    """A directory on another machine. It can be pickled, and its `str` holds no secret."""

    def __truediv__(self, name: str) -> "Location": ...

    def names(self) -> list[str]: ...

    def open(self, name: str) -> OfflineFile: ...


Location = Path | RemoteDirectory


def list_names(directory: Location) -> list[str]:
    """The sorted names of a directory's files and subdirectories."""
    if isinstance(directory, Path):
        return sorted(entry.name for entry in directory.iterdir())
    return directory.names()


def open_file(directory: Location, name: str) -> OfflineFile:
    """Open a file for reading. Raises: OSError."""
    if isinstance(directory, Path):
        return PlainFile(directory / name)
    return directory.open(name)


def read_small_file(directory: Location, name: str) -> bytes:
    """The payload of a checksummed file in the format of `storage.small_file`. Raises: Corrupted, OSError."""
    with closing(open_file(directory, name)) as file:
        return small_file.decode(file.read(0, file.size()), file.path)


class MemoryFile(NamedTuple):
    """Bytes that are read like a file."""

    data: bytes
    path: str

    def read(self, position: int, length: int) -> bytes:
        return self.data[position : position + length]

    def size(self) -> int:
        return len(self.data)

    def close(self) -> None:
        pass


class CachedDirectory:
    """A directory with some of its files copied into memory.

    A running node may delete a file between a scan and the replay that needs it. The files in `names`
    stay readable after that, except those that are longer than `max_bytes`. The method `names` still
    lists what the real directory has now.
    """

    def __init__(self, directory: Location, names: list[str], max_bytes: int) -> None:
        self._directory = directory
        self._cached: dict[str, MemoryFile] = {}
        for name in names:
            with closing(open_file(directory, name)) as file:
                if file.size() <= max_bytes:
                    self._cached[name] = MemoryFile(file.read(0, file.size()), file.path)

    def __repr__(self) -> str:
        return str(self._directory)

    def __truediv__(self, name: str) -> Location:
        return self._directory / name

    def names(self) -> list[str]:
        return list_names(self._directory)

    def open(self, name: str) -> OfflineFile:
        if name in self._cached:
            return self._cached[name]
        return open_file(self._directory, name)
