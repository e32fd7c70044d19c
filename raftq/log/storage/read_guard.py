"""Keeps a read error from being taken for damage while a log is opened.

Recovery treats what it cannot read like corrupted bytes. At the end of a log, those mean a torn write or lost
durable state, and it would cut off acknowledged entries or never vote again because of a passing error.
So a node opens its logs through a `ReadGuard`, which has two modes:

    strict     The first read error ends the recovery, as a crash at that point would.
    tolerant   Unreadable blocks count as corruption, which peers can repair. This is for errors that have lasted.
               The recovery still ends before it writes, if such a block may hold the end of the log.
"""

import errno
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Any, Final, NamedTuple, cast

from raftq.base.env import Buffer, Disk, File
from raftq.log.storage.segment import BLOCK_BYTES, is_segment, is_spare, sequence_of
from raftq.log.storage.walk import SegmentWalk

_TOLERATED_MAX: Final = 20_000
"""More failed reads than a whole segment has blocks. Beyond that, the disk has failed, and not a file."""

_SHORTAGES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""These errors say nothing about the file, however long they last."""


class FailedRead(NamedTuple):
    """A read that has failed. One of no bytes stands for opening the file."""

    path: str
    position: int
    length: int
    error: OSError

    def fails_again(self, disk: Disk) -> bool:
        try:
            with suppress(FileNotFoundError), closing(disk.open(self.path)) as file:
                file.read(self.position, self.length)
        except OSError:
            return True
        return False


class UnreadableLogError(OSError):
    """A log was not opened, because of this read error."""

    def __init__(self, read: FailedRead) -> None:
        super().__init__(read.error.errno, f"{read.path} cannot be read: {read.error.strerror}")
        self.read = read


class _RecoveryAbortedError(Exception):
    """Unwinds a recovery. It is no OSError, which the readers of files would handle."""


class ReadGuard:
    """Watches the reads through `disk` during a `with` block, which may raise UnreadableLogError."""

    def __init__(self, disk: Disk, *, is_tolerant: bool) -> None:
        self._disk = disk
        self._is_tolerant = is_tolerant
        self._is_watching = True
        self._opened: list[File] = []
        self.failures: list[FailedRead] = []
        self.disk = cast("Disk", _GuardedDisk(disk, self._open))

    def __enter__(self) -> "ReadGuard":
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._is_watching = False
        opened, self._opened = self._opened, []
        if isinstance(error, _RecoveryAbortedError):
            for file in opened:
                file.close()
            raise UnreadableLogError(self.failures[-1]) from None

    def _open(self, path: str, create: bool) -> File:
        if not self._is_watching:
            return self._disk.open(path, create=create)
        try:
            file = self._disk.open(path, create=create)
        except OSError as error:
            if not create and not isinstance(error, FileNotFoundError):
                self._failed(FailedRead(path, 0, 0, error))
            raise
        self._opened.append(file)
        return _GuardedFile(file, self._failed)

    def _failed(self, read: FailedRead) -> None:
        if not self._is_watching:
            return
        self.failures.append(read)
        may_be_damage = read.error.errno not in _SHORTAGES and len(self.failures) <= _TOLERATED_MAX
        if not (self._is_tolerant and may_be_damage):
            raise _RecoveryAbortedError

    def check_end(self, walk: SegmentWalk) -> None:
        """End the recovery if a failed read may have hidden the log's last writes.

        Recovery continues the log from the last unit that it knows to be synced, which supersedes all
        after that for good. A segment's header says which data it has superseded, and is needed too.
        """
        if not self.failures:
            return
        if walk.amnesia or walk.durable is None:
            raise _RecoveryAbortedError
        sequence, last = walk.durable
        for read in self.failures:
            name = read.path.rpartition("/")[2]
            # The scanner repeats a longer read in blocks, which tell where the error is.
            is_in_log = (is_segment(name) or is_spare(name)) and read.length <= BLOCK_BYTES
            stop = (sequence_of(name) or 0, read.position + read.length)
            if is_in_log and (read.position == 0 or stop > (sequence, last.end)):
                self.failures.append(read)  # The last one is reported.
                raise _RecoveryAbortedError


class _GuardedDisk:
    """A disk whose files are opened by a guard."""

    def __init__(self, disk: Disk, open_file: Callable[[str, bool], File]) -> None:
        self._disk = disk
        self._open_file = open_file

    def open(self, path: str, *, create: bool = False) -> File:
        return self._open_file(path, create)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)


class _GuardedFile:
    """A file that reports its read errors before it raises them."""

    def __init__(self, file: File, failed: Callable[[FailedRead], None]) -> None:
        self._file = file
        self._failed = failed

    @property
    def path(self) -> str:
        return self._file.path

    def read(self, position: int, length: int) -> bytes:
        try:
            return self._file.read(position, length)
        except OSError as error:
            self._failed(FailedRead(self.path, position, length, error))
            raise

    def size(self) -> int:
        try:
            return self._file.size()
        except OSError as error:
            self._failed(FailedRead(self.path, 0, 0, error))
            raise

    def write(self, position: int, vectors: Sequence[Buffer]) -> None:
        self._file.write(position, vectors)

    def sync(self, done: Callable[[OSError | None], None]) -> None:
        self._file.sync(done)

    def sync_now(self) -> None:
        self._file.sync_now()

    def drop_cache(self, stop: int) -> None:
        self._file.drop_cache(stop)

    def close(self) -> None:
        self._file.close()
