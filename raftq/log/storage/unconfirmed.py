"""Reads the entries that a snapshot has set aside, so that repair can use them (rule 2 in `resets.py`).

They are in the log's segments, but not in the log. Repair treats them like a peer's: it takes them only if
they end in the value of the hash chain from which the log continues.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftq.base.ids import Index
from raftq.errors import Corrupted
from raftq.log.raft.entry import Entry, parse, verify
from raftq.log.storage.entry_index import FileLocation
from raftq.log.storage.file_reads import LogFiles
from raftq.log.storage.patch import Patch
from raftq.log.storage.replay import LogContents

STUCK_ROUNDS_MAX: Final = 12
"""A read error may pass, and the entry may be one of two copies. The pauses between rounds add up to minutes."""


class UnconfirmedEntries:
    """The unconfirmed entries of one log."""

    def __init__(self, contents: LogContents, files: LogFiles) -> None:
        self._contents = contents
        self._files = files
        self._stuck_rounds: Counter[Index] = Counter()
        self._has_read_failed = False

    def readable(self) -> Iterator[Entry]:
        """Yield those that are still missing in the log, unverified."""
        for location in self._contents.unconfirmed().values():
            if (entry := self._read(location)) is not None:
                yield entry

    def ending_at(self, last: Index, max_bytes: int) -> Patch | None:
        """A chain of about `max_bytes` that ends with the unconfirmed entry `last`; None if there is none.

        An entry that cannot be verified is given up. Otherwise `await_repair` would hold up truncation for ever.
        After a read error it stays, because that may pass.
        """
        if not self._has(last):
            return None
        self._has_read_failed = False
        chunk = self._read_back_from(last, max_bytes)
        if chunk is None and not self._has_read_failed:
            self.discard(last)
        return chunk

    def note_stuck(self, last: Index) -> None:
        """Count a round of repair in which the entry `last` stayed unconfirmed, and give it up after many.

        Call it only while another replica leads, and therefore has the entry's messages.
        """
        if self._has(last):
            self._stuck_rounds[last] += 1
            if self._stuck_rounds[last] >= STUCK_ROUNDS_MAX:
                del self._stuck_rounds[last]
                self.discard(last)

    def _has(self, index: Index) -> bool:
        return any(index in reset.unconfirmed for reset in self._contents.keeping_resets)

    def _read_back_from(self, last: Index, max_bytes: int) -> Patch | None:
        locations = self._contents.unconfirmed()
        found: list[Entry] = []
        found_previous_chain = b""
        index = last
        entry = self._read(locations.get(index))
        while entry is not None and max_bytes > 0:
            index = Index(index - 1)
            before = self._read(locations.get(index))
            previous_chain = self._chain_in_log(index) if before is None else before.chain
            if previous_chain is None or not verify(entry, previous_chain):
                break
            found.append(entry)
            found_previous_chain = previous_chain
            max_bytes -= entry.size
            entry = before
        return Patch(found_previous_chain, tuple(reversed(found))) if found else None

    def chain(self, index: Index) -> bytes | None:
        """The unverified chain value of an unconfirmed entry."""
        entry = self._read(self._contents.unconfirmed().get(index))
        return None if entry is None else entry.chain

    def discard(self, start: Index) -> None:
        """Give up the entry `start`, which is corrupted or of another history, and those after it."""
        self._contents.discard_unconfirmed(start)

    def await_repair(self, through: Index, truncation_point: Index) -> bool:
        """Whether repair can still confirm one of them up to `through`.

        It works backwards from the end of a hole, and peers have only the entries after the truncation point.
        """
        indexes = self._contents.unconfirmed()
        for hole in self._contents.entries.holes:
            inside = [index for index in indexes if hole.first <= index <= hole.last]
            if inside and inside[0] <= through and inside[-1] >= min(hole.last, truncation_point):
                return True
        return False

    def _chain_in_log(self, index: Index) -> bytes | None:
        try:
            return self._files.chain(index)
        except Corrupted:
            # That entry is damaged or unreadable, which says nothing about the next.
            known = self._contents.known_chains.get(index)
            self._has_read_failed |= known is None
            return known

    def _read(self, location: FileLocation | None) -> Entry | None:
        if location is None:
            return None
        try:
            data = self._files.file(location.segment).read(location.position, location.length)
            return parse(memoryview(data))
        except OSError:
            self._has_read_failed = True
        except Corrupted:
            pass
        return None
