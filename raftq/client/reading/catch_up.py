"""Finishes a full read of a log with retention by key (`keep_last`), by fetching what was appended meanwhile.

A full read, or pass, must see every key. If it meets removed offsets, it must read on to where the log ended
when they were listed, because the messages that have superseded them may be anywhere below that. On its way it
can meet further removed offsets. Reaching an end that has moved on meanwhile is a *lap*. At the pace of a slow
application the laps would never stop. So `CatchUp` fetches them all into a spool, a buffer that overflows to a
temporary file, and only then returns them. It works in stretches, each the content of one response.

Rules:

1. The caller waits for the fetching. A background task would starve while the application blocks the event loop.
2. A spooled stretch keeps its own list of removed offsets. Applying a later one would need another lap.
3. Each lap requests larger responses, so that a long round trip does not keep the pass behind the writers.
4. After `_LAPS_MAX` laps the spool is emptied before the catch-up goes on. Otherwise a connection that is
   slower than the writers would fill the disk.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

from raftq.base.env.spool import Spool
from raftq.base.ids import Offset
from raftq.base.jumps import NO_JUMPS
from raftq.base.wire.reading import decode_batches, encode_batches
from raftq.client.reading.absent import OffsetSet
from raftq.client.reading.requests import Stretch

Note = TypeVar("Note")
"""Whatever the caller must learn about a stretch when it is fetched. It stays in memory."""
Fetch = Callable[[range, int], Awaitable[tuple[Stretch, Note]]]
"""Fetches about so many bytes from the start of the offsets. The stretch may reach beyond their end."""

_LAPS_MAX: Final = 8

_log = logging.getLogger("raftq.client")


class CatchUp(Generic[Note]):
    """One catch-up, which reads at least `offsets`. `name` is the partition's, for a warning."""

    def __init__(self, name: str, offsets: range, read_bytes: int) -> None:
        self.position = offsets.start
        """Where the next stretch that `take` returns begins."""
        self._name = name
        self._read_bytes = read_bytes
        self._unfetched = offsets
        self._lap_end = offsets.stop
        self._laps = 0
        self._spool = Spool()
        self._spooled: deque[tuple[range, Note]] = deque()

    @property
    def is_done(self) -> bool:
        return not (self._spooled or self._unfetched)

    async def fill(self, fetch: Fetch[Note]) -> None:
        """Spool what is left to fetch, as far as rule 4 allows. A failed or cancelled call loses nothing."""
        if not self._spooled and self._laps == _LAPS_MAX:
            self._laps = 0
            _log.warning(
                "keys of %s are overwritten faster than this client can fetch them, "
                "so its pass goes on until the writers slow down",
                self._name,
            )
        while self._unfetched and self._laps < _LAPS_MAX:
            stretch, note = await fetch(self._unfetched, self._read_bytes << self._laps)
            self._put(stretch, note)

    async def take(self, fetch: Fetch[Note]) -> tuple[Stretch, Note]:
        """Fill the spool, and return its first stretch."""
        await self.fill(fetch)
        reply = decode_batches(memoryview(self._spool.take()))
        offsets, note = self._spooled.popleft()
        self.position = offsets.stop
        removed = OffsetSet(reply.removed or ())
        return Stretch(offsets, reply.batches, removed, reply.end_offset, reply.first_offset), note

    def _put(self, stretch: Stretch, note: Note) -> None:
        offsets, batches, removed, log_end, retained_from = stretch
        reply = (Offset(retained_from), Offset(log_end), batches, removed.ranges, NO_JUMPS)
        self._spool.put(b"".join(encode_batches(reply)))
        self._spooled.append((offsets, note))
        end = self._unfetched.stop
        if removed.overlapping(offsets):
            end = max(end, log_end)
        self._unfetched = range(offsets.stop, end)
        if offsets.stop >= self._lap_end:
            self._laps += 1
            self._lap_end = end
