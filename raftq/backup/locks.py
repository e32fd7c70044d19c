"""A lock in a store, which expires unless it is renewed. Its file has the time of the last renewal."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftq.backup.store import Store
from raftq.errors import Busy, InvalidArgument, RaftqError
from raftq.limits import SECOND

LOCK_MICROS: Final = 600 * SECOND
"""A lock that has not been renewed for this long is ignored."""


class Lock:
    """Each side writes its lock before it looks for the other's, so they never both proceed.

    Args:
        store: Where it is kept.
        name: Its own file, "FOLDER/KIND-N".
        excludes: The kind of the locks that it conflicts with.
        command: What holds those, for the error.
        now: The wall clock.
    """

    def __init__(
        self, store: Store, name: str, *, excludes: str, command: str, now: Callable[[], int]
    ) -> None:
        self.name = name
        self._store = store
        self._excludes = excludes
        self._command = command
        self._now = now
        self._renewed_at: int | None = None
        self._is_released = False
        self._is_abandoned = False
        self.has_lapsed = False
        """Whether another command may have run since the lock was taken."""

    def renew(self) -> None:
        """Take or renew the lock. Raises: Busy, and what the store raises."""
        now, (folder, _, own) = self._now(), self.name.partition("/")
        self._store.write(self.name, b"%d" % now)
        if self._is_released:  # By another thread, during the write.
            self.release()
            return
        if self._renewed_at is not None and self._now() - self._renewed_at >= LOCK_MICROS:
            self.has_lapsed = True
        self._renewed_at = now
        locks = self._store.names(folder)
        if own not in locks:
            raise InvalidArgument(
                f"{self._store} does not list {self.name}, which was just written; raftq needs a "
                "store whose listings are consistent"
            )
        for each in locks:
            name = f"{folder}/{each}"
            if each != own and each.startswith(self._excludes) and self._is_live(name):
                raise Busy(
                    f"`raftq {self._command}` is running on {self._store}. If it was killed, wait "
                    f"{LOCK_MICROS // SECOND // 60} minutes, or delete {name}"
                )

    def confirm(self) -> None:
        """As `renew`, for work that relies on what it has read. Raises: Busy if the lock lapsed."""
        self.renew()
        if self.has_lapsed:
            raise Busy(f"the lock on {self._store} expired while the command ran; repeat it")

    def abandon(self) -> None:
        """Leave the lock to expire, because a write that it protects may still arrive."""
        self._is_abandoned = True

    def release(self) -> bool:
        """Returns whether its file was deleted. If not, it expires."""
        if self._is_abandoned:
            return False
        self._is_released = True
        try:
            self._store.delete(self.name)
        except (RaftqError, OSError):
            return False
        return True

    def _is_live(self, name: str) -> bool:
        """Deletes an expired lock."""
        with suppress(FileNotFoundError):
            text = self._store.read(name).strip()
            if text.isdigit() and self._now() - int(text) < LOCK_MICROS:
                return True
        self._store.delete(name)
        return False
