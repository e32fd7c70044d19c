"""Finds replica directories and opens their files read-only, for tools that run without a node.

It uses the local file system directly, not an `env.Disk`.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Protocol

from raftq.base.text.parsing import LOST_AND_FOUND
from raftq.errors import InvalidArgument
from raftq.log.storage.segment import ReadableFile

GROUP_PREFIX: Final = "group-"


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
