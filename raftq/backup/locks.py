"""A lock in a store, which expires unless it is renewed. Its file has the time of the last renewal.

Credentials that may not delete release a lock by emptying its file.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftq.backup.store import Store, delete_or_replace
from raftq.errors import Busy, InvalidArgument, RaftqError
from raftq.limits import SECOND

LOCK_MICROS: Final = 600 * SECOND
"""A lock that has not been renewed for this long is ignored."""
_MINUTES: Final = LOCK_MICROS // SECOND // 60


class Lock:
    """Each side writes its lock before it looks for the other's, so they never both proceed.

    Args:
        store: Where it is kept.
        name: Its own file, "FOLDER/KIND-N".
        excludes: The kind of the locks that it conflicts with.
        command: What holds those, for the error.
        now: The wall clock.
        warn: Told if the lock's file stays behind.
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
    ) -> None:
        self.name = name
        self._store = store
        self._excludes = excludes
        self._command = command
        self._now = now
        self._warn = warn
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
        others = [each for each in locks if each != own and each.startswith(self._excludes)]
        sizes = self._store.sizes(folder) if others else {}
        for each in others:
            if sizes.get(each) and self._is_live(name := f"{folder}/{each}"):
                raise Busy(
                    f"`raftq {self._command}` is running on {self._store}. If it was killed, wait "
                    f"{_MINUTES} minutes, or delete {name}"
                )
        with suppress(RaftqError, OSError):  # They block nothing.
            for each in others:
                self._store.delete(f"{folder}/{each}")

    def confirm(self) -> None:
        """As `renew`, for work that relies on what it has read. Raises: Busy if the lock lapsed."""
        self.renew()
        if self.has_lapsed:
            raise Busy(f"the lock on {self._store} expired while the command ran; repeat it")

    def abandon(self) -> None:
        """Leave the lock to expire, because a write that it protects may still arrive."""
        self._is_abandoned = True

    def release(self) -> bool:
        """Returns whether the others can proceed at once. If not, the lock expires."""
        reason = "a write that it protects may still arrive"
        if not self._is_abandoned:
            self._is_released = True
            try:
                if not delete_or_replace(self._store, self.name, b""):
                    self._warn(
                        f"the lock {self._store}/{self.name} stays behind, because these "
                        "credentials may not delete it. It is released, and blocks nothing"
                    )
            except (RaftqError, OSError) as error:
                reason = str(error)
            else:
                return True
        if self._renewed_at is not None:
            self._warn(
                f"the lock {self._store}/{self.name} stays behind, and blocks `raftq "
                f"{self._command}` for up to {_MINUTES} minutes: {reason}"
            )
        return False

    def _is_live(self, name: str) -> bool:
        try:
            text = self._store.read(name).strip()
        except FileNotFoundError:
            return False
        return text.isdigit() and self._now() - int(text) < LOCK_MICROS
