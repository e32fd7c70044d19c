"""A lock file in a directory or bucket, which keeps conflicting backup or archive commands apart.

The file has the time of the last renewal, and the lock expires unless it is renewed.

Credentials that may not delete files free a lock by emptying its file.
"""

import errno
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftq.base.limits import SECOND
from raftq.copies.backup.store import Store, delete_or_replace
from raftq.errors import Busy, ConnectionFailed, InvalidArgument, RaftqError, StorageFull

LOCK_US: Final = 600 * SECOND
"""A lock that has not been renewed for this long is ignored."""
_NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_PAUSE_FACTOR: Final = 4
"""A refusal can take many retries, so the next write waits this many times as long as it took."""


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
