"""The interface of a store: the directory or S3 bucket that has backups or a log archive.

`raftq.copies.stores.opening.open_store` opens one. The interface has no rename, because S3 has none.

A lock file in a store keeps conflicting backup or archive commands apart.
The file has the time of the last renewal, and the lock expires unless it is renewed.

Credentials that may not delete files free a lock by emptying its file.
"""

import errno
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Protocol, TypeVar

from raftq.base.limits import SECOND
from raftq.errors import AccessDenied, Busy, ConnectionFailed, Corrupted, InvalidArgument, RaftqError, StorageFull

Decoded = TypeVar("Decoded")

LOCK_US: Final = 600 * SECOND
"""A lock that has not been renewed for this long is ignored."""
_NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_PAUSE_FACTOR: Final = 4
"""A refusal can take many retries, so the next write waits this many times as long as it took."""


class Store(Protocol):
    """Files named "FOLDER/NAME". Methods block, are safe for threads, and raise OSError or RaftqError.

    A file is missing, and a listing complete, only if the store clearly says so. Any other response
    raises an error that is not FileNotFoundError.
    """

    is_private: bool
    """Whether only its owner can read what is written."""

    def walk(self) -> Iterator[tuple[str, int]]:
        """The name and the bytes of every file, at any depth."""
        ...

    def sizes(self, folder: str) -> dict[str, int]:
        """The bytes of each file in a folder, by its name there."""
        ...

    def versions(self, folder: str) -> dict[str, str]:
        """For each file in a folder, a text that changes whenever the file is written."""
        ...

    def names(self, folder: str) -> list[str]:
        """The names in a folder, sorted and without the folder; none if it does not exist."""
        ...

    def read(self, name: str) -> bytes:
        """Return a file's bytes. Raises: FileNotFoundError."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file, atomically and durably."""
        ...

    def create(self, name: str, data: bytes) -> None:
        """Write a file that does not exist yet, atomically and durably. It never replaces one.

        A retry is harmless: if the file exists with the same bytes, this returns normally.

        Raises: FileExistsError if the file exists with other bytes.
        """
        ...

    def delete(self, name: str) -> None:
        """Does nothing if there is no such file."""
        ...

    def delete_all(self, names: Sequence[str]) -> None:
        """As `delete` for each, in any order and with fewer requests."""
        ...


def read_checked(store: Store, name: str, decode: Callable[[bytes], Decoded]) -> Decoded:
    """Read and decode a file. Corrupted from `decode` counts only if two reads return the same bytes.

    Otherwise one bad transfer would mark an intact object, or let a prune drop a needed backup.
    """
    first = store.read(name)
    with suppress(Corrupted):
        return decode(first)
    second = store.read(name)
    try:
        return decode(second)
    except Corrupted:
        if second == first:
            raise
    raise ConnectionFailed(
        f"{store} returns other bytes for {name} each time; check the way to the store", reason="store_unreachable"
    )


def delete_or_replace(store: Store, name: str, data: bytes) -> bool:
    """Delete a file or, with credentials that may not delete, overwrite it with `data`.

    Return whether it is gone.
    """
    try:
        store.delete(name)
    except AccessDenied, InvalidArgument:
        store.write(name, data)
        return False
    return True


class StoreLock:
    """One command's lock. Each side writes its own before it looks for the other's, so they never both proceed.

    Args:
        store: Where it is kept.
        name: Its own file, "FOLDER/KIND-N".
        excludes: The kind of the locks that it conflicts with.
        command: What holds those, for the error.
        now: The wall clock.
        warn: Told if the lock's file stays behind.
        micros: How long it and the locks that it excludes last without a renewal.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        *,
        excludes: str,
        command: str,
        now: Callable[[], int],
        warn: Callable[[str], None],
        micros: int = LOCK_US,
    ) -> None:
        self._us = micros
        self._minutes = micros // SECOND // 60
        self.name = name
        self._store = store
        self._excludes = excludes
        self._command = command
        self._now = now
        self._warn = warn
        self._renewed_at: int | None = None
        self._next_write_at = 0
        self._is_freed = False
        self._is_abandoned = False
        self.has_lapsed = False
        """Whether another command may have run since the lock was taken."""

    def renew(self) -> None:
        """Take or renew the lock. Raises: Busy, and what the store raises."""
        now = self._now()
        self._store.write(self.name, b"%d" % now)
        if self._is_freed:  # By another thread, during the write.
            self.release()
            return
        if self._renewed_at is not None and self._now() - self._renewed_at >= self._us:
            self.has_lapsed = True
        self._renewed_at = now
        if not self.check_others():
            raise InvalidArgument(
                f"{self._store} does not list {self.name}, which was just written; raftq needs a "
                "store whose listings are consistent"
            )

    def check_others(self) -> bool:
        """Raise Busy if a conflicting lock is valid, and delete expired ones. Return whether ours is listed."""
        folder, _, own = self.name.partition("/")
        locks = self._store.names(folder)
        others = [each for each in locks if each != own and each.startswith(self._excludes)]
        sizes = self._store.sizes(folder) if others else {}
        expired = []
        for each in others:
            name = f"{folder}/{each}"
            text = self._text(name) if sizes.get(each) else b""
            if text.isdigit() and self._now() - int(text) < self._us:
                raise self.conflict(name, ahead_us=max(int(text) - self._now(), 0))
            if text.isdigit() or not text:  # Any other file is not a lock.
                expired.append(name)
        with suppress(RaftqError, OSError):  # They block nothing.
            for name in expired:
                self._store.delete(name)
        return own in locks

    def conflict(self, name: str, *, ahead_us: int = 0) -> Busy:
        """The error for another lock that is held, and whose time is that far ahead of this clock."""
        minutes = (self._us + ahead_us) // SECOND // 60
        return Busy(
            f"`raftq {self._command}` is running on {self._store}. If it was killed, wait "
            f"{minutes:,} minutes, or delete {name}"
        )

    def confirm(self) -> bool:
        """Renew the lock, for work that frees space in a possibly full store and relies on what it has read.

        Returns False if there is no space for the lock. No other command is running then, but one
        can start as soon as there is space. Some S3 servers report a lack of space only as an internal
        error, so a failed write counts as one if the store can still be listed.

        Raises: Busy, also if the lock has lapsed.
        """
        if (began := self._now()) < self._next_write_at:
            self.check_others()
            return False
        try:
            self.renew()
        except (StorageFull, OSError) as error:
            if not (isinstance(error, (StorageFull, ConnectionFailed)) or error.errno in _NO_SPACE):
                raise
            ended = self._now()
            self._next_write_at = ended + _PAUSE_FACTOR * (ended - began)
            self.check_others()
            return False
        if self.has_lapsed:
            raise Busy(f"the lock on {self._store} expired while the command ran; repeat it")
        return True

    def abandon(self) -> None:
        """Leave the lock to expire, because a write that it protects may still arrive."""
        self._is_abandoned = True

    def release(self) -> bool:
        """Free the lock. Returns whether the others can proceed at once. If not, the lock expires."""
        reason = "a write that it protects may still arrive"
        if not self._is_abandoned:
            self._is_freed = True
            try:
                if not delete_or_replace(self._store, self.name, b""):
                    self._warn(
                        f"the lock {self._store}/{self.name} stays behind, because these "
                        "credentials may not delete it. It is freed, and blocks nothing"
                    )
            except (RaftqError, OSError) as error:
                reason = str(error)
            else:
                return True
        if self._renewed_at is not None:
            self._warn(
                f"the lock {self._store}/{self.name} stays behind, and blocks `raftq "
                f"{self._command}` for up to {self._minutes} minutes: {reason}"
            )
        return False

    def _text(self, name: str) -> bytes:
        try:
            return self._store.read(name).strip()
        except FileNotFoundError:
            return b""
