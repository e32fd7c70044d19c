"""The real disk: one data directory, with positional reads and writes and background syncs.

Rules

1. Reads and writes use the page cache on the loop's thread. Syncs, zero-filling and freeing large
   files run in the background. Syncs use Linux AIO where it works, else threads (`sync_method`).
2. At most one sync is outstanding per file. Closing the file meanwhile is deferred until the sync
   has returned, and its completion is still delivered.
3. A large file is freed in small steps with pauses, because freeing blocks the disk and delays syncs.
   A file that is still open or linked elsewhere stays intact, and is freed with its last reference.
   Until it is empty, a file keeps a name. The kernel frees a killed process's unlinked files before it
   closes its sockets, which would delay failover.
4. `unlock` waits for the background work, except `try_write`, and stops it. The disk must not be used afterwards.
5. Files that root creates are given to the owner of the data directory.
6. Inside `retrying_reads`, a failed read is repeated, which blocks. That is for a node that serves nobody yet.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
import pathlib
import secrets
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Literal, TypeVar

from raftq.base.env import Buffer, File, NotOpenedError
from raftq.base.env.background_io import AioSync, AioUnavailableError, DiskThreads, Done, Work
from raftq.base.env.clock import monotonic_seconds
from raftq.base.env.local_files import owner_of
from raftq.base.env.process import DescriptorReserve
from raftq.base.env.threads import Promise, RealThread, close_descriptor
from raftq.base.limits import IOV_MAX, KIB, MIB
from raftq.errors import InvalidArgument

SyncMethod = Literal["aio", "threads"]

SYNC_THREADS_MAX = 4
"""Concurrent syncs without AIO. On one disk they share its journal anyway."""

ZEROS_STEP_BYTES = 1 * MIB
ZEROS_SYNC_BYTES = 8 * MIB
"""Zeros are synced in portions, because one long sync would delay the logs' syncs."""

FREED_STEP_BYTES = 1 * MIB
FREED_PAUSE_FACTOR = 3
"""After each step, pause for this multiple of the step's duration."""

FREED_WAITING_BYTES_MAX = 2 * 1024 * MIB
FREED_LOW_SPACE_BYTES = 2 * 1024 * MIB
"""There are no pauses while more than this waits to be freed, or the disk has less free space."""

DISCARDED_PREFIX = "discarded-"
"""Files in the root that wait to be freed. `names` omits them."""

_TRIAL_NAME = f"{DISCARDED_PREFIX}{0:016x}"
"""The file of `try_write`. With this prefix, a start removes one that a crash has left in the root."""
_TRIAL_BYTES = 4 * KIB

_ZEROS = bytes(ZEROS_STEP_BYTES)

_NO_FALLOCATE = frozenset({errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.ENOSYS})
"""How file systems say that they cannot reserve space."""

_LASTING_ERRORS = (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError)
_READ_PAUSE_SECONDS = 0.05

_Result = TypeVar("_Result")


class _ReadRetries:
    """The time for which one disk's failed reads may still be repeated, all together."""

    def __init__(self) -> None:
        self.seconds_left = 0.0

    def call(self, read: Callable[[], _Result]) -> _Result:
        try:
            return read()
        except OSError as error:
            return self.repeat(read, error)

    def repeat(self, read: Callable[[], _Result], error: OSError) -> _Result:
        """Repeat a read that has failed with `error`. Raises: OSError once the time is used up."""
        while self.seconds_left > 0 and not isinstance(error, _LASTING_ERRORS):
            begun = monotonic_seconds()
            time.sleep(_READ_PAUSE_SECONDS)
            try:
                return read()
            except OSError as again:
                error = again
            finally:
                self.seconds_left -= monotonic_seconds() - begun
        raise error


def sync_data(fd: int) -> None:
    """Make a file's data durable.

    Raises: OSError.
    """
    if not _full_fsync(fd):
        getattr(os, "fdatasync", os.fsync)(fd)


def drop_cache(fd: int, stop: int) -> None:
    """Advise the kernel to free the clean cached pages before `stop`. macOS takes no such advice."""
    assert stop > 0, "a length of 0 would mean the whole file"
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):  # Nothing depends on it.
            os.posix_fadvise(fd, 0, stop, os.POSIX_FADV_DONTNEED)


def _full_fsync(fd: int) -> bool:
    """Flush through the drive's cache, which fsync does not do on macOS; False if unsupported."""
    command = getattr(fcntl, "F_FULLFSYNC", None)
    if command is None:
        return False
    try:
        fcntl.fcntl(fd, command)
    except OSError as error:
        # After an I/O error, a second sync could report success for data that was lost.
        if error.errno not in {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL}:
            raise
        return False
    return True


class RealFile:
    """One open descriptor. `sync_with` starts a sync and reports its result."""

    __slots__ = ("_close_with", "_closing", "_fd", "_path", "_retries", "_sync_with", "_syncing")

    def __init__(
        self,
        path: str,
        fd: int,
        sync_with: Callable[[int, Done], None],
        close_with: Callable[[int], None],
        retries: _ReadRetries,
    ) -> None:
        self._retries = retries
        self._close_with = close_with
        self._path = path
        self._fd = fd
        self._sync_with = sync_with
        self._syncing: Done | None = None
        self._closing = False

    @property
    def path(self) -> str:
        return self._path

    def write(self, position: int, vectors: Sequence[Buffer]) -> None:
        assert not self._closing, "written after close"
        if len(vectors) <= IOV_MAX:
            length = sum(map(len, vectors))
            written = os.pwritev(self._fd, vectors, position) if length else 0
            if written != length:
                self._write_rest(position, vectors, written)
            return
        for first in range(0, len(vectors), IOV_MAX):
            part = vectors[first : first + IOV_MAX]
            self.write(position, part)
            position += sum(map(len, part))

    def _write_rest(self, position: int, vectors: Sequence[Buffer], written: int) -> None:
        """Finish a short write: the disk is nearly full, or the vectors exceed 2 GiB."""
        rest = memoryview(b"".join(vectors))
        while written < len(rest):
            count = os.pwrite(self._fd, rest[written:], position + written)
            if count == 0:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._path)
            written += count

    def sync(self, done: Done) -> None:
        assert not self._closing, "synced after close"
        assert self._syncing is None, "at most one sync may be outstanding per file"
        self._syncing = done
        self._sync_with(self._fd, self._synced)

    def _synced(self, error: OSError | None) -> None:
        done = self._syncing
        assert done is not None, "a completion without an outstanding sync"
        self._syncing = None
        if self._closing:
            self._close_with(self._fd)
        done(error)

    def sync_now(self) -> None:
        assert not self._closing, "synced after close"
        sync_data(self._fd)

    def drop_cache(self, stop: int) -> None:
        assert not self._closing, "advised after close"
        drop_cache(self._fd, stop)

    def read(self, position: int, length: int) -> bytes:
        assert not self._closing, "read after close"
        try:
            data = os.pread(self._fd, length, position)
        except OSError as error:
            data = self._retries.repeat(partial(os.pread, self._fd, length, position), error)
        if len(data) == length or not data:
            return data
        parts = [data]
        count = len(data)
        while count < length and data:
            data = self._retries.call(partial(os.pread, self._fd, length - count, position + count))
            parts.append(data)
            count += len(data)
        return b"".join(parts)

    def size(self) -> int:
        return self._retries.call(partial(os.fstat, self._fd)).st_size

    def close(self) -> None:
        """Close the file, after any outstanding sync has returned. Idempotent."""
        if self._closing:
            return
        self._closing = True
        if self._syncing is None:
            self._close_with(self._fd)


class RealDisk:
    """The data directory `root`, created if missing. Tests can force a `sync_method`."""

    def __init__(self, root: str, *, sync_method: SyncMethod | None = None) -> None:
        self._root = pathlib.Path(root).resolve()
        self._lock_fd: int | None = None
        self._stopping: Promise[None] = Promise()
        self._is_unlocking = False
        self._reserve = DescriptorReserve()
        self._retries = _ReadRetries()
        self._free_bytes: int | None = None
        # A volume may be root's, with the node's files in it. A new directory follows its parent.
        nearest = next(each for each in (self._root, *self._root.parents) if each.exists())
        self._owner = owner_of(nearest, self._root / "node")
        self.make_directory("")
        self._preparers = DiskThreads(name="raftq-prepare", threads_max=1)
        self._freers = DiskThreads(name="raftq-free", threads_max=1)
        self._to_free_bytes = 0
        self._threads = DiskThreads(name="raftq-sync", threads_max=SYNC_THREADS_MAX)
        self._aio = None if sync_method == "threads" else _probed_aio(self._root)
        assert self._aio is not None or sync_method != "aio", "Linux AIO does not work here"
        self._sync_with = self._sync_by_thread if self._aio is None else self._aio.sync

    @property
    def sync_method(self) -> SyncMethod:
        """How syncs are awaited."""
        return "threads" if self._aio is None else "aio"

    def open(self, path: str, *, create: bool = False) -> File:
        opening = self._create if create else os.open
        attempt = partial(self._reserve.call, partial(opening, self._full(path), os.O_RDWR | os.O_CLOEXEC))
        fd: int = attempt() if create else self._retries.call(attempt)
        return RealFile(path, fd, self._sync_with, self._reserve.close, self._retries)

    @contextlib.contextmanager
    def retrying_reads(self, seconds: float) -> Iterator[None]:
        """Repeat failed reads inside this block, for up to `seconds` in all (rule 6)."""
        self._retries.seconds_left = seconds
        try:
            yield
        finally:
            self._retries.seconds_left = 0.0

    def _create(self, full: pathlib.Path, flags: int) -> int:
        fd = os.open(full, flags | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            self._owner.take(fd)
        except OSError:
            close_descriptor(fd)
            full.unlink()
            raise
        return fd

    def prepare(self, path: str, size: int, done: Done, *, written: bool) -> None:
        assert size > 0, "an empty file needs no preparing"
        self._preparers.submit(partial(self._make, self._full(path), size, written), done)

    def names(self, directory: str) -> list[str]:
        full = self._full(directory)
        try:
            names = self._retries.call(lambda: self._reserve.call(lambda: os.listdir(full)))  # noqa: PTH208
        except FileNotFoundError:
            return []
        return sorted(name for name in names if not name.startswith(DISCARDED_PREFIX))

    def make_directory(self, path: str) -> None:
        missing = []
        full = self._full(path)
        while not full.is_dir():
            missing.append(full)
            full = full.parent
        for full in reversed(missing):
            # Another process may create it too; the lock decides later which one uses it.
            with contextlib.suppress(FileExistsError):
                full.mkdir(mode=0o700)
                self._owner.take(full)
            self._reserve.call(partial(_sync_directory, full.parent))

    def rename(self, old: str, new: str) -> None:
        self._full(old).rename(self._full(new))

    def remove(self, path: str) -> None:
        """Remove a file, or an empty directory."""
        full = self._full(path)
        if full.is_dir():
            full.rmdir()
        else:
            full.unlink()

    def discard(self, path: str) -> None:
        full = self._full(path)
        waiting = self._root / f"{DISCARDED_PREFIX}{secrets.token_hex(8)}"
        try:
            full.rename(waiting)
        except OSError:
            # The directory may be full, or on another file system.
            full.unlink()
        else:
            self._free_later(waiting)

    def after_discards(self, done: Done) -> None:
        if self._to_free_bytes and not self._stopping.is_done:
            self._freers.submit(lambda: None, done)  # The one thread works in order.
        else:
            done(None)

    def _free_later(self, full: pathlib.Path) -> None:
        size = full.lstat().st_size
        self._to_free_bytes += size
        self._freers.submit(partial(self._free, full, size), partial(self._freed, size))

    def _free_leftovers(self) -> None:
        """Free the files that were still waiting when a process was killed."""
        for full in self._root.glob(f"{DISCARDED_PREFIX}*"):
            try:
                asyncio.get_running_loop()
            except RuntimeError:
                full.unlink()
            else:
                self._free_later(full)

    def sync_directory(self, path: str) -> None:
        if self._is_unlocking:  # Ends the background work that `unlock` waits for.
            raise OSError(errno.ECANCELED, "the data directory is being closed")
        self._reserve.call(partial(_sync_directory, self._full(path)))

    def in_background(self, work: Work, done: Done) -> None:
        if not self._stopping.is_done:
            self._threads.submit(work, done)
        else:  # From a completion that `unlock` delivers.
            done(OSError(errno.ECANCELED, "the data directory is being closed"))

    def try_write(self, done: Done) -> None:
        loop = asyncio.get_running_loop()

        def work() -> None:
            error = None
            try:
                for directory in self._volumes():
                    self._write_and_delete(directory / _TRIAL_NAME)
            except OSError as failure:
                error = failure
            with contextlib.suppress(RuntimeError):  # The loop has been closed meanwhile.
                loop.call_soon_threadsafe(done, error)

        # Not on the pools: a hung sync would take a thread from the logs, and `unlock` joins those.
        try:
            RealThread(work, name="raftq-trial")
        except RuntimeError as error:
            loop.call_soon(done, OSError(errno.EAGAIN, str(error)))

    def _volumes(self) -> list[pathlib.Path]:
        """The root, and one group's directory on each other file system that is mounted or linked there."""
        volumes = {self._root.stat().st_dev: self._root}
        for name in self.names(""):
            if name.startswith("group-") and name.removeprefix("group-").isdigit():
                with contextlib.suppress(FileNotFoundError):  # Its replica has just been dropped.
                    volumes.setdefault(self._full(name).stat().st_dev, self._full(name))
        return list(volumes.values())

    def _write_and_delete(self, full: pathlib.Path) -> None:
        full.unlink(missing_ok=True)
        fd = self._reserve.call(partial(self._create, full, os.O_WRONLY | os.O_CLOEXEC))
        try:
            # Random bytes, because a file system that compresses would store no zeros.
            os.pwrite(fd, secrets.token_bytes(_TRIAL_BYTES), 0)
            sync_data(fd)
        finally:
            self._reserve.close(fd)
            full.unlink(missing_ok=True)

    @property
    def root(self) -> pathlib.Path:
        return self._root

    def free_bytes(self) -> int:
        """The free space, or its last known value after an error. If the disk has failed, a write reports that."""
        try:
            facts = os.statvfs(self._root)
        except OSError as error:
            if self._free_bytes is not None and not isinstance(error, _LASTING_ERRORS):
                return self._free_bytes
            facts = self._retries.repeat(partial(os.statvfs, self._root), error)
        self._free_bytes = facts.f_bavail * facts.f_frsize
        return self._free_bytes

    def lock(self) -> None:
        assert self._lock_fd is None, "this disk is already locked"
        try:
            fd = self._create(self._full("lock"), os.O_RDWR | os.O_CLOEXEC)
        except FileExistsError:
            fd = os.open(self._full("lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
            close_descriptor(fd)
            if error.errno not in {errno.EWOULDBLOCK, errno.EACCES}:
                raise
            raise InvalidArgument(
                f"data directory {self._root} is in use by process {holder}; "
                "stop that process, or choose another data directory"
            ) from error
        # The process id is only a hint for error messages, and the disk may be full.
        with contextlib.suppress(OSError):
            os.ftruncate(fd, 0)
            os.pwrite(fd, f"{os.getpid()}\n".encode("ascii"), 0)
        self._lock_fd = fd
        self._reserve.acquire()
        self._free_leftovers()

    def unlock(self) -> None:
        """Stop the background work and free the lock. Idempotent."""
        self._stopping.set_result(None)
        self._reserve.free()
        self._preparers.close()
        self._freers.close()
        self._is_unlocking = True
        self._threads.close()
        self._is_unlocking = False
        if self._aio is not None:
            self._aio.close()
        if self._lock_fd is not None:
            close_descriptor(self._lock_fd)
            self._lock_fd = None

    def _full(self, path: str) -> pathlib.Path:
        assert not path.startswith("/"), "paths are relative to the data directory"
        assert ".." not in path.split("/"), "paths stay inside the data directory"
        return self._root / path

    def _sync_by_thread(self, fd: int, done: Done) -> None:
        self._threads.submit(partial(sync_data, fd), done)

    def _make(self, full: pathlib.Path, size: int, written: bool) -> None:
        """Runs on the preparing thread. Removes the file if it cannot be completed."""
        fd = self._create(full, os.O_WRONLY | os.O_CLOEXEC)
        try:
            # Reserving gives contiguous extents, and detects a full disk before any zeros are written.
            is_reserved = _reserve_space(fd, size)
            if written or not is_reserved:
                self._fill(fd, size)
            else:
                sync_data(fd)
        except OSError:
            full.unlink()
            raise
        finally:
            close_descriptor(fd)

    def _free(self, full: pathlib.Path, size: int) -> None:
        """Runs on the freeing thread. A file that cannot be shrunk is freed at once."""
        try:
            fd = os.open(full, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
            try:
                if size > FREED_STEP_BYTES and _is_last_reference(fd):
                    self._shrink(fd, size)
            finally:
                close_descriptor(fd)
        finally:
            full.unlink()

    def _shrink(self, fd: int, size: int) -> None:
        while size and not self._stopping.is_done:
            size = (size - 1) // FREED_STEP_BYTES * FREED_STEP_BYTES
            begun = monotonic_seconds()
            os.ftruncate(fd, size)
            is_keeping_up = self._to_free_bytes <= FREED_WAITING_BYTES_MAX
            if is_keeping_up and self.free_bytes() >= FREED_LOW_SPACE_BYTES:
                self._stopping.wait(FREED_PAUSE_FACTOR * (monotonic_seconds() - begun))

    def _freed(self, size: int, _: OSError | None) -> None:
        self._to_free_bytes -= size
        self._reserve.refill()

    def _fill(self, fd: int, size: int) -> None:
        position = 0
        while position < size:
            if self._stopping.is_done:
                raise OSError(errno.ECANCELED, "the data directory is being closed")
            step = min(ZEROS_STEP_BYTES, size - position)
            position += os.pwrite(fd, memoryview(_ZEROS)[:step], position)
            if position % ZEROS_SYNC_BYTES == 0 or position == size:
                begun = monotonic_seconds()
                sync_data(fd)
                # Leave the disk to the logs for as long as the sync took.
                if position < size:
                    self._stopping.wait(monotonic_seconds() - begun)


def _reserve_space(fd: int, size: int) -> bool:
    """Allocate a file's blocks without writing them; False if the system or the file system cannot."""
    if not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(fd, 0, size)
    except OSError as error:
        if error.errno not in _NO_FALLOCATE:
            raise
        return False
    return True


def _is_last_reference(fd: int) -> bool:
    """Whether a file has no other link and no other open descriptor; False if unknown.

    Only then does the kernel grant a write lease (fcntl(2)), and some file systems never do. That
    file lease is given up at once, because another open of the file would wait for it. That open also
    signals this process, with SIGURG, which is ignored, instead of SIGIO, which would kill it.
    """
    if os.fstat(fd).st_nlink > 1 or not hasattr(fcntl, "F_SETLEASE"):
        return False
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return False
    return True


def _sync_directory(full: pathlib.Path) -> None:
    try:
        fd = os.open(full, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except _LASTING_ERRORS:
        raise
    except OSError as error:
        raise NotOpenedError(error.errno, error.strerror, str(full)) from error
    try:
        if not _full_fsync(fd):
            os.fsync(fd)
    finally:
        close_descriptor(fd)


def _probed_aio(root: pathlib.Path) -> AioSync | None:
    try:
        aio = AioSync()
    except AioUnavailableError:
        return None
    try:
        aio.probe(str(root))
    except AioUnavailableError:
        aio.close()
        return None
    except OSError as error:
        aio.close()
        if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
            raise
        return None  # No space for the probe's file, but the node must still start.
    return aio
