"""A directory as a `raftq.backup.store.Store`."""

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path


class DirectoryStore:
    """A directory. Only its owner can read what is written, because a backup contains credentials.

    An interrupted write leaves a file whose name begins with a dot.
    """

    is_private = True

    def __init__(self, path: Path) -> None:
        self._path = path

    def __str__(self) -> str:
        return str(self._path)

    def names(self, folder: str) -> list[str]:
        try:
            return sorted(each.name for each in (self._path / folder).iterdir())
        except FileNotFoundError:
            return []

    def sizes(self, folder: str) -> dict[str, int]:
        return {name: stat.st_size for name, stat in self._stats(folder)}

    def versions(self, folder: str) -> dict[str, str]:
        return {name: f"{stat.st_size} {stat.st_ctime_ns}" for name, stat in self._stats(folder)}

    def _stats(self, folder: str) -> Iterator[tuple[str, os.stat_result]]:
        for name in self.names(folder):
            with suppress(FileNotFoundError):
                yield name, (self._path / folder / name).stat()

    def read(self, name: str) -> bytes:
        return (self._path / name).read_bytes()

    def write(self, name: str, data: bytes) -> None:
        path = self._path / name
        _create_directory(path.parent)
        descriptor, temporary = tempfile.mkstemp(prefix=".", dir=path.parent)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(descriptor)
            Path(temporary).replace(path)
        except BaseException as error:
            Path(temporary).unlink(missing_ok=True)
            if isinstance(error, OSError) and error.errno and not error.filename:
                error.filename = str(path)  # Or a full disk could be taken for a node's.
            raise
        _sync(path.parent)

    def delete(self, name: str) -> None:
        self.delete_all([name])

    def delete_all(self, names: Sequence[str]) -> None:
        changed = set()
        for path in (self._path / name for name in names):
            with suppress(FileNotFoundError):
                path.unlink()
                changed.add(path.parent)
        for directory in changed:
            _sync(directory)


def _create_directory(path: Path) -> None:
    if not path.is_dir():
        _create_directory(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        _sync(path.parent)


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
