"""The simulated disk: an in-memory data directory that loses what a real disk may lose.

Written data is in the page cache, where `read` sees it, and becomes durable when it is synced.
`file.py` tracks both states.

    kill()         The process dies and the page cache survives. Open files become unusable,
                   completions never fire, and an interrupted `write` has written a prefix.
    power_loss()   The machine dies. Any subset of the 512-byte sectors of unsynced writes survives,
                   as does any subset of unsynced creates, renames and removes. A file whose size
                   was not synced has any of the sizes that it had since the last sync.

Rules

1. The surviving data is drawn from `entropy`, in one of four modes: nothing, everything, random
   whole writes, or random sectors. An older version of a sector may also survive.
2. A failed sync marks its pages clean: later syncs do not cover them, and a power loss drops them.
3. Every modifying operation is counted. Operation number `crash_at` raises `SimulatedCrash`, and
   the caller then chooses between `kill` and `power_loss`.
4. Completions are scheduled through `call_later`, which the simulator's loop or a test provides.
"""

import errno
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftq.base.env import Buffer, Entropy
from raftq.base.ids import Micros
from raftq.errors import InvalidArgument
from raftq.sim.environment.entropy import SimEntropy
from raftq.sim.environment.file import SECTOR_BYTES, Inode, finish_sync

UNLIMITED_BYTES = 1 << 50
SYNC_US = Micros(500)
PREPARE_US = Micros(2_000)
TRIAL_PATH = "discarded-trial"

Done = Callable[[OSError | None], None]
CallLater = Callable[[Micros, Callable[[], None]], object]


def _ignore(*_arguments: object) -> None:
    """The default of a disk's hooks."""


class SimulatedCrash(BaseException):
    """Raised at operation `crash_at`. It is a BaseException, so that no error handler catches it."""


class SimFile:
    """An open file. It becomes unusable when its process dies."""

    __slots__ = ("_closed", "_disk", "_epoch", "_inode", "_syncing", "path")

    def __init__(self, disk: "SimDisk", path: str, inode: Inode, epoch: int) -> None:
        self._disk = disk
        self.path = path
        self._inode = inode
        self._epoch = epoch
        self._syncing = False
        self._closed = False

    def _check(self) -> None:
        assert not self._closed, f"{self.path} is used after close"
        assert self._epoch == self._disk.epoch, f"{self.path} was opened before the crash"

    def write(self, position: int, vectors: Sequence[Buffer]) -> None:
        self._check()
        length = sum(map(len, vectors))
        disk, inode = self._disk, self._inode
        disk.check_writable(self.path)
        if disk.step("write", self.path):
            self._write_part(position, vectors, disk.entropy.below(length + 1) if length else 0)
            raise SimulatedCrash
        growth = position + length - inode.size
        if growth > 0:
            free = disk.free_bytes()
            if growth > free:
                self._write_part(position, vectors, max(0, length - growth + free))
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self.path)
            disk.used_bytes += growth
        if length:
            inode.put(position, vectors, length)

    def _write_part(self, position: int, vectors: Sequence[Buffer], length: int) -> None:
        if length:
            growth = position + length - self._inode.size
            self._disk.used_bytes += max(0, growth)
            self._inode.put(position, [b"".join(vectors)[:length]], length)

    def sync(self, done: Done) -> None:
        self._check()
        assert not self._syncing, "at most one sync may be outstanding per file"
        disk, inode = self._disk, self._inode
        disk.cut("sync", self.path)
        self._syncing = True
        covered = list(inode.writes)

        def complete() -> None:
            if self._epoch != disk.epoch:
                return
            disk.cut("synced", self.path)
            self._syncing = False
            disk.syncs += 1
            error = disk.sync_error(self.path)
            finish_sync(inode, covered, error)
            done(error)

        disk.call_later(disk.sync_delay_of(self.path), complete)

    def sync_now(self) -> None:
        self._check()
        assert not self._syncing, "of two concurrent syncs, only one may report the error"
        self._disk.cut("sync_now", self.path)
        self._disk.syncs += 1
        self._disk.block()
        error = self._disk.sync_error(self.path)
        finish_sync(self._inode, list(self._inode.writes), error)
        if error is not None:
            raise error

    def drop_cache(self, stop: int) -> None:
        self._check()
        assert 0 < stop <= self._inode.size, "only what has been written is cached"

    def read(self, position: int, length: int) -> bytes:
        self._check()
        inode = self._inode
        if self._disk.unreadable and any(part in self.path for part in self._disk.unreadable):
            raise OSError(errno.EIO, os.strerror(errno.EIO), self.path)
        stop = min(position + length, inode.size)
        if stop <= position:
            return b""
        data = bytes(inode.data[position:stop])
        missing = stop - position - len(data)
        return data + bytes(missing) if missing else data

    def size(self) -> int:
        self._check()
        return self._inode.size

    def close(self) -> None:
        self._closed = True


@dataclass(slots=True)
class _Stall:
    """The next `times` syncs of matching paths take `delay` longer."""

    path_contains: str
    times: int
    delay: Micros


class SimDisk:
    """One data directory. It outlives its processes, which `kill` and `power_loss` end."""

    def __init__(
        self,
        call_later: CallLater,
        entropy: Entropy,
        *,
        capacity_bytes: int = UNLIMITED_BYTES,
        sync_delay: Micros = SYNC_US,
        prepare_delay: Micros = PREPARE_US,
    ) -> None:
        self.call_later = call_later
        self.entropy = entropy
        self.capacity_bytes = capacity_bytes
        self.sync_delay = sync_delay
        self.prepare_delay = prepare_delay
        self.used_bytes = 0
        self.syncs = 0
        self.epoch = 0
        self.operations = 0
        self.crash_at = 0
        """The number of the operation that raises `SimulatedCrash`; 0 for none."""
        self.on_operation: Callable[[int, str, str], None] | None = None
        self.on_removal: Callable[[str], None] = _ignore
        """Called with the path of a removed file. A power loss may keep the removal from then on."""
        self.on_rename: Callable[[str, str], None] = _ignore
        """Called with the old and the new path when a rename becomes durable."""
        self.on_damage: Callable[[str], None] = _ignore
        """Called with a file's path before a fault damages it, and with "" before all are lost."""
        self.unreadable: set[str] = set()
        """Reads of paths that contain one of these fail with EIO."""
        self.is_read_only = False
        """Writing and creating files fails with EROFS."""
        self.has_inodes = True
        """Without any, creating a file fails with ENOSPC."""
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._changes: list[tuple[str, str, str, Inode]] = []
        self._directories = {""}
        self.stalled_us = 0
        """The total delay that stalls have added, counted when a sync begins."""
        self._stalls: list[_Stall] = []
        self._slow_us = 0
        self._block: Callable[[int], None] | None = None
        self._failing_syncs: dict[str, int] = {}
        self._locked = False

    # --- Crash points -------------------------------------------------------------------------

    def step(self, kind: str, path: str) -> bool:
        """Count one operation. Return whether the crash is due at it."""
        self.operations += 1
        if self.on_operation is not None:
            self.on_operation(self.operations, kind, path)
        return self.operations == self.crash_at

    def cut(self, kind: str, path: str) -> None:
        """Count one operation, and raise `SimulatedCrash` if the crash is due at it."""
        if self.step(kind, path):
            raise SimulatedCrash

    # --- The Disk interface -------------------------------------------------------------------

    def open(self, path: str, *, create: bool = False) -> SimFile:
        if create:
            if path in self._names:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            self._check_parent(path)
            if error := self._creation_error(path):
                raise error
            self.cut("create", path)
            self._create(path)
        return SimFile(self, path, self._inode(path), self.epoch)

    def prepare(self, path: str, size: int, done: Done, *, written: bool) -> None:
        """Create a file of `size` zeros in the background.

        `written` is ignored: the file reads as zeros either way, and size costs no time here.
        """
        del written
        assert path not in self._names, f"{path} exists"
        self._check_parent(path)
        if error := self._creation_error(path):
            self.call_later(self.prepare_delay, lambda: done(error))
            return
        self.cut("prepare", path)
        inode = self._create(path)
        inode.preparing = size
        epoch = self.epoch

        def complete() -> None:
            if epoch != self.epoch:
                return
            self.cut("prepared", path)
            inode.preparing = 0
            if size > self.free_bytes():
                del self._names[path]
                self._changes.append(("remove", path, "", inode))
                done(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path))
                return
            self.used_bytes += size
            inode.size = inode.durable_size = size
            done(None)

        self.call_later(Micros(self.prepare_delay + self._slow_us), complete)

    def names(self, directory: str) -> list[str]:
        prefix = f"{directory}/" if directory else ""
        paths = [*self._names, *self._directories]
        below = {path[len(prefix) :].partition("/")[0] for path in paths if path.startswith(prefix)}
        return sorted(name for name in below if name)

    def make_directory(self, path: str) -> None:
        self.cut("make_directory", path)
        parts = path.split("/")
        for count in range(1, len(parts) + 1):
            self._directories.add("/".join(parts[:count]))

    def rename(self, old: str, new: str) -> None:
        if old in self._directories:
            self._move(old, new)
            return
        inode = self._inode(old)
        self.cut("rename", new)
        replaced = self._names.get(new)
        if replaced is not None:
            self.used_bytes -= replaced.size
        del self._names[old]
        self._names[new] = inode
        self._changes.append(("rename", old, new, inode))

    def _move(self, old: str, new: str) -> None:
        """Rename a directory. This is durable at once, which is more lenient than a real disk."""
        unsynced = [path for _, path, _, _ in self._changes if path.startswith(f"{old}/")]
        assert not unsynced, f"{unsynced} must be durable before {old} is moved"
        assert not self.names(new), f"{new} exists"
        self.cut("rename", new)
        for names in (self._names, self._durable_names):
            for path in [path for path in names if path.startswith(f"{old}/")]:
                names[f"{new}{path[len(old) :]}"] = names.pop(path)
        self._directories.discard(old)
        self._directories.add(new)
        self.on_rename(old, new)

    def remove(self, path: str) -> None:
        if path in self._directories:
            self.cut("remove", path)
            assert not self.names(path), f"directory {path} is not empty"
            self._directories.discard(path)
            return
        inode = self._inode(path)
        self.cut("remove", path)
        del self._names[path]
        self.used_bytes -= inode.size
        self._changes.append(("remove", path, "", inode))
        self.on_removal(path)

    discard = remove

    def after_discards(self, done: Done) -> None:
        done(None)

    def sync_directory(self, path: str) -> None:
        self.cut("sync_directory", path)
        self.block()
        left = []
        for change in self._changes:
            if change[1].rpartition("/")[0] == path:
                self._make_durable(change)
            else:
                left.append(change)
        self._changes = left

    def in_background(self, work: Callable[[], object], done: Done) -> None:
        """Run `work` in one step, after the time of one sync. Call `done` after the time of its other syncs."""
        epoch = self.epoch

        def run() -> None:
            if epoch != self.epoch:
                return
            waits: list[int] = []
            block, self._block = self._block, waits.append
            error = None
            try:
                work()
            except OSError as failure:
                error = failure
            finally:
                self._block = block
            self.call_later(Micros(sum(waits[1:])), lambda: complete(error))

        def complete(error: OSError | None) -> None:
            if epoch == self.epoch:
                done(error)

        self.call_later(Micros(self.sync_delay + self._slow_us), run)

    def try_write(self, done: Done) -> None:
        epoch = self.epoch

        def end(error: OSError | None) -> None:
            if TRIAL_PATH in self._names:
                self.remove(TRIAL_PATH)
            done(error)

        def begin() -> None:
            if epoch != self.epoch:
                return
            try:
                if TRIAL_PATH in self._names:
                    self.remove(TRIAL_PATH)
                file = self.open(TRIAL_PATH, create=True)
                file.write(0, [bytes(SECTOR_BYTES)])
            except OSError as error:
                end(error)
            else:
                file.sync(end)

        self.call_later(Micros(0), begin)

    def free_bytes(self) -> int:
        return max(0, self.capacity_bytes - self.used_bytes)

    def lock(self) -> None:
        if self._locked:
            raise InvalidArgument("the data directory is in use by another simulated process")
        self._locked = True

    def unlock(self) -> None:
        self._locked = False

    def _inode(self, path: str) -> Inode:
        inode = self._names.get(path)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return inode

    def _check_parent(self, path: str) -> None:
        if path.rpartition("/")[0] not in self._directories:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)

    def check_writable(self, path: str) -> None:
        if self.is_read_only:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)

    def _creation_error(self, path: str) -> OSError | None:
        if self.has_inodes and not self.is_read_only:
            return None
        code = errno.EROFS if self.is_read_only else errno.ENOSPC
        return OSError(code, os.strerror(code), path)

    def _create(self, path: str) -> Inode:
        inode = Inode()
        self._names[path] = inode
        self._changes.append(("create", path, "", inode))
        return inode

    def _make_durable(self, change: tuple[str, str, str, Inode]) -> None:
        kind, path, new, inode = change
        durable = self._durable_names
        if kind == "create":
            durable[path] = inode
        elif durable.get(path) is inode:
            del durable[path]
        if kind == "rename":
            durable[new] = inode
            self.on_rename(path, new)

    def copy(self, *, is_wanted: Callable[[str], bool], keeps_unsynced: Callable[[str], bool]) -> "SimDisk":
        """A separate disk with the wanted files, on which background work never completes.

        It has what a power loss could leave. Every removal has happened, and of all else that
        is not synced, only the files survive for which `keeps_unsynced` is true.
        """
        files = dict(self._durable_names)
        for kind, path, _, inode in self._changes:
            if kind == "remove" and files.get(path) is inode:
                del files[path]
        copy = SimDisk(_ignore, SimEntropy(0))
        for path in filter(is_wanted, files | self._names):
            with_unsynced = keeps_unsynced(path)
            if original := (self._names if with_unsynced else files).get(path):
                copy._names[path] = original.copy(with_unsynced=with_unsynced)
        copy._durable_names = dict(copy._names)
        copy._directories = set(self._directories)
        return copy

    # --- Crashes ------------------------------------------------------------------------------

    def kill(self) -> None:
        """The process dies; the machine and its page cache survive."""
        self._end_process()
        for inode in self._names.values():
            if inode.preparing:
                inode.size = self.entropy.below(inode.preparing + 1)
                inode.preparing = 0
                self.used_bytes += inode.size

    def power_loss(self) -> None:
        """The machine dies; any part of the unsynced data may be lost."""
        self._end_process()
        entropy = self.entropy
        mode = entropy.below(3)
        for change in self._changes:
            if mode == 1 or (mode == 2 and entropy.below(2)):
                self._make_durable(change)
        self._changes.clear()
        self._names = dict(sorted(self._durable_names.items()))
        for inode in self._names.values():
            inode.lose(entropy)
        self.used_bytes = sum(inode.size for inode in self._names.values())

    def _end_process(self) -> None:
        self.epoch += 1
        self.crash_at = 0
        self._locked = False

    # --- Faults -------------------------------------------------------------------------------

    def fail_syncs(self, times: int, *, path_contains: str = "") -> None:
        """Fail the next `times` syncs of matching paths with EIO, as they complete; -1 fails all."""
        self._failing_syncs[path_contains] = times

    def stall(self, delay: Micros, *, times: int = 1, path_contains: str = "") -> None:
        """The next `times` syncs of matching paths take `delay` longer."""
        self._stalls.append(_Stall(path_contains, times, delay))

    def slow_down(self, delay: Micros, block: Callable[[int], None]) -> None:
        """Every sync takes `delay` longer. One that the event loop waits for calls `block(delay)`."""
        self._slow_us, self._block = delay, block

    def block(self) -> None:
        if self._block is not None and self._slow_us:
            self._block(self._slow_us)

    def end_stalls(self) -> None:
        """Syncs that begin from now on take their usual time."""
        self._stalls.clear()

    def sync_error(self, path: str) -> OSError | None:
        for part, times in self._failing_syncs.items():
            if times and part in path:
                self._failing_syncs[part] = times - 1 if times > 0 else times
                return OSError(errno.EIO, os.strerror(errno.EIO), path)
        return None

    def sync_delay_of(self, path: str) -> Micros:
        for stall in self._stalls:
            if stall.path_contains in path:
                self.stalled_us += stall.delay
                stall.times -= 1
                if not stall.times:
                    self._stalls.remove(stall)
                return Micros(self.sync_delay + self._slow_us + stall.delay)
        return Micros(self.sync_delay + self._slow_us)

    # --- Corruption, both on disk and in the page cache ---------------------------------------

    def contents(self, path: str) -> bytes:
        """All bytes of a file, as a reader would see them."""
        inode = self._inode(path)
        return bytes(inode.data) + bytes(inode.size - len(inode.data))

    def paths(self) -> list[str]:
        return sorted(self._names)

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        """Change bytes underneath the file system, as corruption or a misdirected write does."""
        inode = self._inode(path)
        self.on_damage(path)
        assert position + len(data) <= inode.size, "damage does not lengthen a file"
        missing = position + len(data) - len(inode.data)
        if missing > 0:
            inode.data.extend(bytes(missing))
        inode.data[position : position + len(data)] = data

    def flip_bit(self, path: str, position: int, bit: int = 0) -> None:
        byte = self.contents(path)[position]
        self.overwrite(path, position, bytes([byte ^ 1 << bit]))

    def zero(self, path: str, start: int, stop: int) -> None:
        self.overwrite(path, start, bytes(stop - start))

    def lose_sector(self, path: str, sector: int, *, keep_bytes: int = 0) -> None:
        """Simulate a lost write: zero the sector except for its first `keep_bytes` bytes."""
        start = sector * SECTOR_BYTES
        stop = min(start + SECTOR_BYTES, self._inode(path).size)
        self.zero(path, start + keep_bytes, stop)

    def misdirect_sector(self, path: str, source: int, target: int) -> None:
        """Simulate a misdirected write: copy sector `source` over sector `target`."""
        data = self.contents(path)[source * SECTOR_BYTES : (source + 1) * SECTOR_BYTES]
        self.overwrite(path, target * SECTOR_BYTES, data)

    def truncate(self, path: str, size: int) -> None:
        inode = self._inode(path)
        self.on_damage(path)
        self.used_bytes -= inode.size - size
        inode.size = inode.durable_size = size
        del inode.data[size:]

    def lose_all(self) -> None:
        """The disk is replaced by an empty one."""
        self.on_damage("")
        for path in self.paths():
            self.lose_file(path)
        self._directories &= {""}
        # Otherwise a power loss could bring back a file whose removal was not synced.
        self._changes.clear()
        self._durable_names.clear()

    def lose_file(self, path: str) -> None:
        """Delete a file durably."""
        self.on_damage(path)
        inode = self._names.pop(path)
        self.used_bytes -= inode.size
        self._changes = [change for change in self._changes if change[3] is not inode]
        for name in [name for name, other in self._durable_names.items() if other is inode]:
            del self._durable_names[name]
