"""Preallocates the next segment in the background, so that appends do not grow a file.

`LogWriter` takes that file, the *spare*, when it rolls. A spare's name is durable before it is used. Its
rename to a segment need not be, because recovery treats a spare with a valid header as a segment. The running
log's segment numbers are assigned here and never reused, even after a failed preparation.
"""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from raftq.base.env import Disk, NotOpenedError
from raftq.log.storage.segment import segment_name, spare_name


class _SpareState(Enum):
    NONE = 0
    PREPARING = 1
    READY = 2
    FAILED = 3


class PreparedSegment(NamedTuple):
    """A file that may become the next segment."""

    sequence: int
    segment_bytes: int


class SpareSegment:
    """At most one prepared segment of one group. `settled` is called when a preparation ends."""

    def __init__(self, disk: Disk, directory: str, *, last_sequence: int, settled: Callable[[], None]) -> None:
        self._disk = disk
        self._directory = directory
        self._settled = settled
        self._state = _SpareState.NONE
        self._sequence = last_sequence
        self._segment_bytes = 0
        self._closed = False
        self.error: OSError | None = None
        """Why the last preparation failed."""

    @property
    def is_wanted(self) -> bool:
        """Whether no spare is ready or being prepared."""
        return self._state is _SpareState.NONE or self._state is _SpareState.FAILED

    @property
    def has_failed(self) -> bool:
        return self._state is _SpareState.FAILED

    def prepare(self, segment_bytes: int, *, written: bool) -> None:
        """Start preparing a spare. `written` is passed on to `Disk.prepare`."""
        assert self.is_wanted
        self._state = _SpareState.PREPARING
        self._sequence += 1
        self._segment_bytes = segment_bytes
        path = f"{self._directory}/{spare_name(self._sequence)}"
        self._disk.prepare(path, segment_bytes, self._prepared, written=written)

    def _prepared(self, error: OSError | None) -> None:
        if error is None and not self._closed:
            self._disk.in_background(lambda: self._disk.sync_directory(self._directory), self._named)
        else:
            self._named(error)

    def _named(self, error: OSError | None) -> None:
        if self._closed:
            return
        self.error = error
        self._state = _SpareState.READY if error is None else _SpareState.FAILED
        self._settled()

    def take(self) -> PreparedSegment | None:
        """Rename the spare to a segment and return it; None if none is ready."""
        if self._state is not _SpareState.READY:
            return None
        directory, sequence = self._directory, self._sequence
        self._disk.rename(f"{directory}/{spare_name(sequence)}", f"{directory}/{segment_name(sequence)}")
        self._state = _SpareState.NONE
        return PreparedSegment(sequence, self._segment_bytes)

    def discard_above(self, segment_bytes: int) -> None:
        """Delete the spare if it is larger than `segment_bytes`.

        Raises: OSError.
        """
        if self._state is _SpareState.READY and self._segment_bytes > segment_bytes:
            self._state = _SpareState.NONE
            self._disk.discard(f"{self._directory}/{spare_name(self._sequence)}")

    def make_now(self, segment_bytes: int) -> PreparedSegment:
        """Create an empty segment, for when no spare could be prepared. Blocks.

        Raises: OSError.
        """
        self._sequence += 1
        path = f"{self._directory}/{segment_name(self._sequence)}"
        try:
            self._disk.open(path, create=True).close()
        except OSError as error:
            raise NotOpenedError(error.errno, error.strerror, path) from error
        self._disk.sync_directory(self._directory)
        self._state = _SpareState.NONE
        return PreparedSegment(self._sequence, segment_bytes)

    def close(self) -> None:
        """Ignore any preparation in progress. The next recovery deletes its file."""
        self._closed = True
