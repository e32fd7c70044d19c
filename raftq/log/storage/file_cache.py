"""An LRU cache of open files, so that recovery and offline tools can read any number with a few descriptors."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

from raftq.log.storage.segment import ReadableFile

OPEN_FILES: Final = 4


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
