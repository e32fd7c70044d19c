"""A backup repository: the files that `raftq backup` keeps in a directory or bucket.

objects/DIGEST   immutable, and shared between backups
backups/ID       a manifest; written last, so a backup without one does not exist
damaged/DIGEST   empty; `verify` found that object damaged or missing, so no backup may reuse it; a file
                 with content is a mark that was cleared without the permission to delete
locks/KIND-N     the time at which a `create` or a `prune` was last known to run

Files with other names are not raftq's, and are left alone.
"""

import errno
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from typing import Final, Literal

from raftq.base.limits import KIB
from raftq.copies.backup import manifest as manifests
from raftq.copies.backup.locks import StoreLock
from raftq.copies.backup.manifest import Manifest
from raftq.copies.backup.store import Decoded, Store, delete_or_replace, read_checked
from raftq.errors import Corrupted, InvalidArgument

_ID: Final = re.compile(r"\d{8}T\d{6}\.\d{6}Z")
_OBJECT: Final = re.compile(r"[0-9a-f]{64}|\.\w{8}")
"""The latter is what an interrupted write leaves in a directory."""
_DIGEST_CHARACTERS: Final = 64
_CORRECTED_BYTES_MAX: Final = 32 * KIB
"""The search for a flipped bit is quadratic, and hashes 4 GiB for a file of this size."""

LockKind = Literal["create", "prune"]


class BackupRepository:
    """Reads and writes a store's backups.

    Methods block, are safe for threads, and raise what the store raises.
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self.written_bytes = 0
        """Counted by `Uploads`."""
        self.warnings: list[str] = []
        """Warnings about lock files that could not be removed, and about the marks that `create` found."""
        self.marked: list[str] = []
        """The files that `verify` had marked when the last `create` began, and the manifests that it passed over."""
        self._uncorrectable: set[str] = set()
        self.corrected: dict[str, bytes] = {}
        """The right bytes of the files in which a read has corrected a bit, by their names."""

    def get(self, digest: str, *, corrects: bool = False) -> bytes:
        """Read an object and verify its checksum. With `corrects`, one flipped bit in a small one does no harm.

        Raises: Corrupted.
        """
        name = f"objects/{digest}"
        with _as_damage(name):
            return self._read(name, partial(_matching, digest), corrects=corrects)

    def get_unverified(self, digest: str) -> bytes:
        """Read a damaged object. Raises: Corrupted if nothing of it can be read."""
        name = f"objects/{digest}"
        with _as_damage(name):
            return self.store.read(name)

    def _read(self, name: str, decode: Callable[[bytes], Decoded], *, corrects: bool) -> Decoded:
        if corrects and name in self.corrected:
            return decode(self.corrected[name])
        try:
            return read_checked(self.store, name, decode)
        except Corrupted:
            if not corrects or name in self._uncorrectable:
                raise
            data = _with_bit_corrected(name, self.store.read(name))
            if data is None:
                self._uncorrectable.add(name)
                raise
        self.corrected[name] = data
        return decode(data)

    def sizes(self) -> dict[str, int]:
        """Return the size of every object, by its name."""
        found = self.store.sizes("objects")
        return {name: size for name, size in found.items() if _OBJECT.fullmatch(name)}

    def objects(self) -> set[str]:
        return set(self.sizes())

    def damaged(self) -> set[str]:
        """The objects that `verify` has marked."""
        marks = self.store.sizes("damaged")
        return {name for name, size in marks.items() if _OBJECT.fullmatch(name) and not size}

    def unmark(self, digest: str) -> None:
        """Clear the damage mark of an object that is intact again."""
        delete_or_replace(self.store, f"damaged/{digest}", b"repaired")

    def backups(self) -> list[str]:
        """The ids of the complete backups, oldest first."""
        return list(filter(_ID.fullmatch, self.store.names("backups")))

    def manifest(self, name: str | None = None, *, corrects: bool = False) -> Manifest:
        """Read a backup's manifest, by default the newest. `corrects` is as for `get`.

        Raises: InvalidArgument, Corrupted, UnsupportedVersion.
        """
        if name and _ID.fullmatch(name):
            path = f"backups/{name}"
            with _as_damage(path), suppress(FileNotFoundError):
                return self._read(path, partial(manifests.decode, name), corrects=corrects)
        if not (names := self.backups()):
            raise InvalidArgument(f"{self.store} has no complete backup")
        if name:
            raise InvalidArgument(f"{self.store} has no backup {name!r}; see `raftq backup list`")
        return self.manifest(names[-1], corrects=corrects)

    def commit(self, manifest: Manifest) -> None:
        """Write the manifest, which makes the backup exist.

        Raises: Corrupted if one of its objects is missing, of the wrong size or marked as damaged.
        """
        check_present(manifest, self.sizes())
        check_unmarked(manifest, self.damaged())
        self.store.write(f"backups/{manifest.name}", manifests.encode(manifest))

    def lock(self, kind: LockKind, now: Callable[[], int], run: int) -> StoreLock:
        """A lock that excludes the other kind, and is yet to be taken. `run` is a random number."""
        other = "prune" if kind == "create" else "create"
        name = f"locks/{kind}-{run:x}"
        command, warn = f"backup {other}", self.warnings.append
        return StoreLock(self.store, name, excludes=other, command=command, now=now, warn=warn)

    @contextmanager
    def locked(self, kind: LockKind, now: Callable[[], int], run: int) -> Iterator[StoreLock]:
        """Hold the lock, for work that calls `StoreLock.confirm` before each step. Raises: Busy."""
        lock = self.lock(kind, now, run)
        try:
            lock.confirm()
            yield lock
        finally:
            lock.release()


@contextmanager
def _as_damage(name: str) -> Iterator[None]:
    """Raise Corrupted if the block finds the file missing, or on a bad sector."""
    try:
        yield
    except FileNotFoundError:
        raise Corrupted(f"{name} is missing") from None
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise Corrupted(f"{name} cannot be read: {error.strerror}") from None


def _with_bit_corrected(name: str, damaged: bytes) -> bytes | None:
    """The object or manifest with the one bit flipped that makes its SHA-256 match; None if none is found."""
    if len(damaged) > _CORRECTED_BYTES_MAX:
        return None
    folder, _, digest = name.partition("/")
    if folder == "objects":
        return _matching_neighbour(damaged, digest.encode())
    body = damaged[_DIGEST_CHARACTERS + 1 :]
    line = sha256(body).hexdigest().encode() + b"\n"
    if (int.from_bytes(line) ^ int.from_bytes(damaged[: len(line)])).bit_count() == 1:
        return line + body
    found = _matching_neighbour(body, damaged[:_DIGEST_CHARACTERS])
    return found and damaged[: len(line)] + found


def _matching_neighbour(damaged: bytes, digest: bytes) -> bytes | None:
    """Try each bit of the data against a SHA-256 in hexadecimal."""
    before = sha256()
    for position, byte in enumerate(damaged):
        after = memoryview(damaged)[position + 1 :]
        for bit in range(8):
            flipped = bytes([byte ^ (1 << bit)])
            attempt = before.copy()
            attempt.update(flipped)
            attempt.update(after)
            if attempt.hexdigest().encode() == digest:
                return damaged[:position] + flipped + after
        before.update(bytes([byte]))
    return None


def _matching(digest: str, data: bytes) -> bytes:
    if sha256(data).hexdigest() != digest:
        raise Corrupted(f"objects/{digest} does not match its checksum")
    return data


def check_present(manifest: Manifest, sizes: Mapping[str, int]) -> None:
    """Raise Corrupted if one of the backup's objects is missing, or has the wrong size."""
    if missing := {digest for digest in manifest.objects() if digest not in sizes}:
        raise Corrupted(f"backup {manifest.name} lacks objects/{min(missing)}")
    for partition in (each for queue in manifest.queues for each in queue.partitions):
        wrong = [each.digest for each in partition.pieces if sizes[each.digest] != each.size]
        if sum(sizes[digest] for digest in partition.state) != partition.state_bytes:
            wrong += partition.state
        if wrong:
            raise Corrupted(f"objects/{wrong[0]} of backup {manifest.name} has the wrong size")


def check_unmarked(manifest: Manifest, damaged: set[str]) -> None:
    """Raise Corrupted if one of the backup's objects is marked as damaged."""
    if marked := damaged.intersection(manifest.objects()):
        raise Corrupted(f"objects/{min(marked)} of backup {manifest.name} is damaged; run `raftq backup create`")
