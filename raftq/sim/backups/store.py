"""The simulator's backup store: a `raftq.copies.backup.store.Store` in memory, which can run out of space."""

import errno
from collections.abc import Iterator, Sequence
from zlib import crc32


class MemoryStore:
    """Keeps files in a dict. Writes fail with ENOSPC while it has at least `files_max` files."""

    is_private = True

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.files_max: int | None = None

    def __str__(self) -> str:
        return "the store"

    def walk(self) -> Iterator[tuple[str, int]]:
        return iter([(name, len(data)) for name, data in self.files.items()])

    def sizes(self, folder: str) -> dict[str, int]:
        return {name: len(self.files[f"{folder}/{name}"]) for name in self.names(folder)}

    def versions(self, folder: str) -> dict[str, str]:
        return {name: str(crc32(self.files[f"{folder}/{name}"])) for name in self.names(folder)}

    def names(self, folder: str) -> list[str]:
        prefix = f"{folder}/"
        return sorted(name.removeprefix(prefix) for name in self.files if name.startswith(prefix))

    def read(self, name: str) -> bytes:
        if name not in self.files:
            raise FileNotFoundError(name)
        return self.files[name]

    def write(self, name: str, data: bytes) -> None:
        if self.files_max is not None and len(self.files) >= self.files_max:
            raise OSError(errno.ENOSPC, "No space left on device", name)
        self.files[name] = bytes(data)

    def create(self, name: str, data: bytes) -> None:
        if name not in self.files:
            self.write(name, data)
        elif self.files[name] != data:
            raise FileExistsError(errno.EEXIST, "File exists with other contents", name)

    def delete(self, name: str) -> None:
        self.files.pop(name, None)

    def delete_all(self, names: Sequence[str]) -> None:
        for name in names:
            self.delete(name)
