"""The layout of a store.

objects/DIGEST   immutable, and shared between backups
backups/ID       a manifest; written last, so a backup without one does not exist
locks/KIND-N     the time at which a `create` or a `prune` was last known to run
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from typing import Final, Literal

from raftq.backup import manifest as manifests
from raftq.backup.manifest import Manifest
from raftq.backup.store import Store
from raftq.errors import Busy, Corrupted, InvalidArgument
from raftq.limits import SECOND

LOCK_MICROS: Final = 600 * SECOND
"""A lock that has not been renewed for this long is ignored."""


class Repository:
    """All methods raise OSError."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.written_bytes = 0

    def put(self, data: bytes) -> str:
        """Store an object, and return its name. That also repairs a damaged copy."""
        digest = sha256(data).hexdigest()
        self.store.write(f"objects/{digest}", data)
        self.written_bytes += len(data)
        return digest

    def get(self, digest: str) -> bytes:
        """Raises: Corrupted."""
        try:
            data = self.store.read(f"objects/{digest}")
        except FileNotFoundError:
            raise Corrupted(f"objects/{digest} is missing") from None
        if sha256(data).hexdigest() != digest:
            raise Corrupted(f"objects/{digest} does not match its checksum")
        return data

    def objects(self) -> set[str]:
        return set(self.store.names("objects"))

    def check_present(self, manifest: Manifest) -> None:
        """Raises: Corrupted if one of its objects is missing."""
        if missing := set(manifest.objects()) - self.objects():
            raise Corrupted(f"backup {manifest.name} lacks objects/{min(missing)}")

    def backups(self) -> list[str]:
        """The ids of the complete backups, oldest first."""
        return [name for name in self.store.names("backups") if not name.startswith(".")]

    def manifest(self, name: str | None = None) -> Manifest:
        """By default the newest. Raises: InvalidArgument, Corrupted, UnsupportedVersion."""
        if not (names := self.backups()):
            raise InvalidArgument(f"{self.store} has no complete backup")
        if (name := name or names[-1]) not in names:
            raise InvalidArgument(f"{self.store} has no backup {name!r}; see `raftq backup list`")
        return manifests.decode(name, self.store.read(f"backups/{name}"))

    def commit(self, manifest: Manifest) -> None:
        """Raises: Corrupted."""
        self.check_present(manifest)
        self.store.write(f"backups/{manifest.name}", manifests.encode(manifest))

    @contextmanager
    def locked(
        self, kind: Literal["create", "prune"], now: Callable[[], int], run: int
    ) -> Iterator[Callable[[], None]]:
        """Exclude the other kind, and yield a function that renews the lock. Both raise Busy.

        Each side writes its lock before it looks for the other's, so they never both proceed.
        `run` is a random number.
        """
        name, other = f"locks/{kind}-{run:x}", "prune" if kind == "create" else "create"

        def renew() -> None:
            self.store.write(name, b"%d" % now())
            for each in self.store.names("locks"):
                if each.startswith(other) and self._is_live(f"locks/{each}", now()):
                    raise Busy(
                        f"`raftq backup {other}` is running on {self.store}. If it was killed, wait "
                        f"{LOCK_MICROS // SECOND // 60} minutes, or delete locks/{each}"
                    )

        try:
            renew()
            yield renew
        finally:
            with suppress(OSError):
                self.store.delete(name)

    def _is_live(self, lock: str, now: int) -> bool:
        """Deletes an expired lock."""
        with suppress(FileNotFoundError, ValueError):
            if now - int(self.store.read(lock)) < LOCK_MICROS:
                return True
        self.store.delete(lock)
        return False
