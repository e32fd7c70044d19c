"""Uploads and downloads a backup's objects on threads, several at a time and within a memory limit."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256
from typing import Final

from raftq.base.env.offload import offload
from raftq.base.limits import MIB
from raftq.base.task_groups import start_task
from raftq.copies.backup.manifest import SavedPiece
from raftq.copies.backup.repository import BackupRepository

REQUESTS_MAX: Final = 16
BYTES_MAX: Final = 16 * MIB
"""In flight for one command. A larger object goes alone."""
THREADS: Final = REQUESTS_MAX + 8
"""What the loop's executor needs, so that the lock's renewal never waits for a transfer."""


class Transfers:
    """Runs blocking calls in the background. The first error is raised by every later call."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Future[None], int] = {}
        self._changed = asyncio.Event()
        self._error: BaseException | None = None

    async def start(self, size: int, work: Callable[[], None], then: Callable[[], None]) -> None:
        """Start `work` on a thread once `size` more bytes fit the limits.

        `then` is called on the loop afterwards.
        """

        async def run() -> None:
            await offload(work)
            then()

        await self._until(lambda: self._has_capacity(size))
        task = asyncio.ensure_future(run())
        self._running[task] = size
        task.add_done_callback(self._ended)

    async def finish(self) -> None:
        """Waits for the calls that were started before this one."""
        started = list(self._running)
        await self._until(lambda: not any(each in self._running for each in started))

    def cancel(self) -> None:
        for task in self._running:
            task.cancel()

    def _has_capacity(self, size: int) -> bool:
        sizes = self._running.values()
        return not sizes or (len(sizes) < REQUESTS_MAX and sum(sizes) + size <= BYTES_MAX)

    def _ended(self, task: asyncio.Future[None]) -> None:
        del self._running[task]
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        self._error = self._error or error
        self._changed.set()

    async def _until(self, is_ready: Callable[[], bool]) -> None:
        while self._error is None and not is_ready():
            self._changed.clear()
            await self._changed.wait()
        if self._error is not None:
            raise self._error


class Uploads(Transfers):
    """Writes objects. They are stored only once `finish` has returned."""

    def __init__(self, repository: BackupRepository, damaged: set[str]) -> None:
        super().__init__()
        self.repository = repository
        self._damaged = damaged

    async def put(self, data: bytes) -> str:
        """Start to upload an object, and return its name. A damaged copy is replaced."""
        digest = sha256(data).hexdigest()

        def count() -> None:
            self.repository.written_bytes += len(data)

        await self.start(len(data), partial(self._write, digest, data), count)
        return digest

    def _write(self, digest: str, data: bytes) -> None:
        self.repository.store.write(f"objects/{digest}", data)
        if digest in self._damaged:
            self.repository.unmark(digest)


class ReadAhead:
    """Prefetches the objects with one partition's batches. A restore copies two partitions at a time.

    `read` replaces the plain read of a piece from the repository. It runs on a thread.
    """

    def __init__(
        self,
        repository: BackupRepository,
        pieces: Sequence[SavedPiece],
        read: Callable[[SavedPiece], bytes] | None = None,
    ) -> None:
        self._read = read or (lambda piece: repository.get(piece.digest))
        self._pieces = pieces
        self._reads: dict[int, asyncio.Future[bytes]] = {}

    async def get(self, index: int) -> bytes:
        """Return the object at `index`, and start to read the next ones.

        Raises: Corrupted, and the store's errors.
        """
        earlier, self._reads, size = self._reads, {}, 0
        for at, piece in enumerate(self._pieces[index : index + REQUESTS_MAX // 2], index):
            if (size := size + piece.size) > BYTES_MAX // 2 and self._reads:
                break
            read = earlier.pop(at, None)
            self._reads[at] = read or start_task(offload(self._read, piece))
        for unused in earlier.values():
            unused.cancel()
        return await self._reads.pop(index)
