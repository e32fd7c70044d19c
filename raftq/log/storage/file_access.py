"""Read-only access to a replica's files, for recovery and for tools that run without a node.

Such tools find replica directories and open their files through the local file system directly, not an `env.Disk`.
`FileCache` is an LRU cache of open files, with which they and recovery can read any number with a few descriptors.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Protocol

from raftq.base.text.parsing import LOST_AND_FOUND
from raftq.errors import InvalidArgument
from raftq.log.storage.segment import ReadableFile

GROUP_PREFIX: Final = "group-"

OPEN_FILES: Final = 4


class OfflineFile(ReadableFile, Protocol):
    """One file, open for reading."""

    def close(self) -> None: ...


OpenFile = Callable[[str], OfflineFile]
"""Opens a file by its name in the replica's directory."""


class PlainFile:
    """A file of the local file system."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = path.open("rb", buffering=0)

    @property
    def path(self) -> str:
        return str(self._path)

    def read(self, position: int, length: int) -> bytes:
        self._file.seek(position)
        parts = []
        while length > 0 and (data := self._file.read(length)):
            parts.append(data)
            length -= len(data)
        return b"".join(parts)

    def size(self) -> int:
        return self._path.stat().st_size

    def close(self) -> None:
        self._file.close()

    def __enter__(self) -> "PlainFile":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def open_directory(path: str | Path) -> tuple[list[str], OpenFile]:
    """Names and opener of a directory of the local file system."""
    directory = Path(path)
    names = sorted(entry.name for entry in directory.iterdir() if entry.is_file())
    return names, lambda name: PlainFile(directory / name)


def find_replicas(paths: Sequence[Path]) -> list[Path]:
    """The replica directories at and below the paths.

    Raises: InvalidArgument if there is none.
    """
    found: dict[Path, None] = {}
    for path in paths:
        if not path.is_dir():
            raise InvalidArgument(f"{path} is not a directory")
        for each in [path, *sorted(path.rglob(f"{GROUP_PREFIX}*"))]:
            if LOST_AND_FOUND in each.relative_to(path).parts:
                continue
            # A directory that was moved aside (group-7.forgot-...) counts only if named directly.
            is_live = each.name.removeprefix(GROUP_PREFIX).isdecimal() or each == path
            if each.name.startswith(GROUP_PREFIX) and is_live and each.is_dir():
                found[each] = None
    if not found:
        raise InvalidArgument(
            f"{', '.join(map(str, paths))}: no replica (group-N) is there; name a node's data directory"
        )
    return list(found)


class _OpenFile(ReadableFile, Protocol):
    def close(self) -> None: ...


class ReopenFailed(Exception):
    """A file could not be opened again.

    Deliberately not an OSError, which segment readers take for a bad sector. Leaving the cache's
    `with` block turns it back into the original error.
    """

    def __init__(self, error: OSError) -> None:
        super().__init__(str(error))
        self.error = error


class FileCache:
    """Keeps the most recently read files open. Use it as a context manager."""

    def __init__(self, open_file: Callable[[str], _OpenFile], capacity: int = OPEN_FILES) -> None:
        self._open_file = open_file
        self._capacity = capacity
        self._open: OrderedDict[str, _OpenFile] = OrderedDict()

    def open(self, name: str) -> "CachedFile":
        """A handle that reopens the file on demand.

        Raises: OSError.
        """
        return CachedFile(self._get, name)

    def _get(self, name: str) -> _OpenFile:
        if name not in self._open:
            if len(self._open) >= self._capacity:
                self._open.popitem(last=False)[1].close()
            self._open[name] = self._open_file(name)
        self._open.move_to_end(name)
        return self._open[name]

    def __enter__(self) -> "FileCache":
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        while self._open:
            self._open.popitem()[1].close()
        if isinstance(error, ReopenFailed):
            raise error.error from None


class CachedFile:
    """A read-only file of a `FileCache`. Update `name` after renaming the file."""

    def __init__(self, get: Callable[[str], _OpenFile], name: str) -> None:
        self._get = get
        self.name = name
        self.path = get(name).path

    def _file(self) -> _OpenFile:
        try:
            return self._get(self.name)
        except OSError as error:
            raise ReopenFailed(error) from error

    def read(self, position: int, length: int) -> bytes:
        return self._file().read(position, length)

    def size(self) -> int:
        return self._file().size()

    def close(self) -> None:
        """Does nothing: the cache owns the descriptor."""
