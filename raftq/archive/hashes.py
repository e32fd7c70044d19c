"""Compares a cluster's entries with those of a log archive, so that `writer.py` finds where two logs part."""

from collections.abc import Sequence
from contextlib import suppress

from raftq.archive.format import ArchivedInterval
from raftq.archive.journal import REFUSALS
from raftq.archive.repository import ArchiveRepository
from raftq.base.env.offload import offload
from raftq.base.ids import Index
from raftq.errors import Corrupted


class ArchivedHashes:
    """The chain hashes of the newest version of a group's log. It holds those of one interval at a time."""

    def __init__(self, repository: ArchiveRepository, intervals: Sequence[ArchivedInterval]) -> None:
        self._repository = repository
        self._intervals = intervals
        self._loaded: ArchivedInterval | None = None
        self._hashes: dict[Index, bytes] = {}

    async def contradict(self, index: Index, chain: bytes) -> bool:
        """Whether the archive has another entry at this index. One that is pruned or unreadable tells nothing."""
        # After a fork, a later interval replaces the entries beyond its start.
        interval = next((each for each in reversed(self._intervals) if each.start.index <= index), None)
        if interval is None or index > interval.end.index:
            return False
        if interval is not self._loaded:
            self._hashes = await offload(self._read, interval)
            self._loaded = interval
        return self._hashes.get(index, chain) != chain

    def _read(self, interval: ArchivedInterval) -> dict[Index, bytes]:
        hashes = {interval.start.index: interval.start.chain}
        with suppress(Corrupted, *REFUSALS):  # A store refuses to read from cold storage, for one.
            for entry in self._repository.entries(interval):
                hashes[entry.index] = entry.chain
        return hashes
