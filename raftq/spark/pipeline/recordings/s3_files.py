"""Lets `raftq export` use S3 like a directory, and has the lock that keeps two runs from writing there at once."""

import fcntl
import io
import re
import secrets
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO, Final

from raftq.base.env.clock import RealClock
from raftq.base.env.threads import RealThread
from raftq.base.limits import MIB
from raftq.copies.backup.store import StoreLock, delete_or_replace
from raftq.copies.stores.s3_store import ObjectReader, S3Store
from raftq.errors import Busy, RaftqError

LOCKS: Final = "_raftq_locks"
"""Parquet readers skip a name that begins with an underscore."""
_LOCK_NAME: Final = re.compile(r"export-[0-9a-f]{32}")
_RENEW_SECONDS: Final = 30
_READ_BYTES: Final = 4 * MIB


@dataclass(frozen=True, order=True)
class S3Path:
    """What an export needs of a `Path`. A listing sets `size`, and `locked` sets `lock`."""

    store: S3Store = field(compare=False)
    key: str = ""
    size: int = field(default=0, compare=False)
    lock: str = field(default="", compare=False)

    def __str__(self) -> str:
        return f"{self.store}/{self.key}".removesuffix("/")

    def __truediv__(self, name: str) -> "S3Path":
        return replace(self, key=f"{self.key}/{name}".removeprefix("/"))

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    def read_bytes(self) -> bytes:
        return self.store.read(self.key)

    def exists(self) -> bool:
        try:
            self.read_bytes()
        except FileNotFoundError:
            return False
        return True

    def glob(self, pattern: str) -> Iterator["S3Path"]:
        for name, size in self.store.walk(self.key):
            if name.count("/") == pattern.count("/") and Path(name).match(pattern):
                yield replace(self / name, size=size)

    def open(self) -> IO[bytes]:
        """Open the object for reading, which fetches ranges of it as needed."""
        return io.BufferedReader(ObjectReader(self.store, self.key, self.size), _READ_BYTES)

    def upload(self, data: bytes | IO[bytes]) -> None:
        """Write the object. Raises Busy if the lock is gone, because another run may have written these messages."""
        self.check_lock()
        self.store.write(self.key, data)

    def unlink(self) -> None:
        """Delete the object. Raises Busy if the lock is gone, because the file may then be another run's."""
        self.check_lock()
        self.store.delete(self.key)

    def check_lock(self) -> None:
        if not S3Path(self.store, self.lock).exists():
            raise Busy(f"this export has lost its lock on {self.store}; repeat it")


@contextmanager
def locked(root: S3Path, warn: Callable[[str], None]) -> Iterator[S3Path]:
    """Lock an export, and yield `root` in a form that can write. Raises Busy if another run has the lock.

    The lock of a killed run expires. Each run also holds a lock on a local file, so that the next
    run on the same machine need not wait for that.
    """
    store, name, ended = root.store, f"export-{secrets.token_hex(16)}", threading.Event()
    _remove_abandoned(store)
    now = RealClock().wall
    lock = StoreLock(store, f"{LOCKS}/{name}", excludes="export", command="export", now=now, warn=warn)
    root = replace(root, lock=lock.name)

    def keep_renewing() -> None:
        while not ended.wait(_RENEW_SECONDS):
            with suppress(RaftqError, OSError):  # The next upload notices a lost lock.
                root.check_lock()
                lock.renew()

    with _local_file(name).open("x") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            lock.renew()
            RealThread(keep_renewing, name="raftq-export-lock")
            yield root
        finally:
            ended.set()
            if lock.release():
                _local_file(name).unlink(missing_ok=True)


def _local_file(name: str) -> Path:
    return Path(tempfile.gettempdir()) / f"raftq-{name}.lock"


def _remove_abandoned(store: S3Store) -> None:
    for name in filter(_LOCK_NAME.fullmatch, store.names(LOCKS)):
        try:
            with _local_file(name).open() as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:  # It is running, or ran on another machine.
            continue
        delete_or_replace(store, f"{LOCKS}/{name}", b"")
        with suppress(OSError):
            _local_file(name).unlink()
