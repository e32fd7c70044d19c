"""Works out what a forced recovery can keep of a replica's log. It changes nothing.

                  base          snapshot         last
    1 2 3 . . 6 7 . | 9 10 11 12 | 13 14 15 16 17 | . . 20 21
    bodies only     | the unbroken log            | dropped

The files may also hold entries that a later leader replaced, whose bodies must never be delivered under the
offsets of the real ones. So an entry is used only if it is *confirmed* by one of these rules:

1. A snapshot or a commit mark has its chain hash.
2. A confirmed entry follows from its chain hash.
3. A confirmed entry at a higher index has the same term. A term has one leader, which never replaces its own
   entries. This rule reaches across a gap.
4. It is after the snapshot, and is the log's last entry, or of the replica's last term. Nothing has replaced
   such an entry, although it may not be committed.

`encode_recovered` encodes the log entry that `raftq cluster recover` then writes.
It is a membership entry with a second command, which names the surviving replica and the group's
former members. The entry is part of the log's hash chain, so it cannot be removed unnoticed.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from typing import Any, Final, TypeVar

import cbor2

from raftq.base.env import Disk
from raftq.base.ids import Index, Micros, Term
from raftq.errors import Corrupted
from raftq.log.raft import membership as memberships
from raftq.log.raft.entry import GENESIS, MEMBERSHIP, Command, Entry, commands
from raftq.log.raft.membership import Membership
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import small_file
from raftq.log.storage.entry_search import ChosenCopies, EntryCopy, EntrySearch
from raftq.log.storage.file_access import OfflineFile
from raftq.log.storage.offline_reader import read_replica
from raftq.log.storage.recovery import MEMBERS
from raftq.log.storage.segment import is_index, is_segment, segment_name, sequence_of, spare_name
from raftq.log.storage.snapshot_store import body_slices, index_of, read_header, snapshot_name
from raftq.log.storage.walk import Condition

_NO_END: Final = Index(1 << 63)

_Result = TypeVar("_Result")

_RECOVERED: Final = "recovered"


class _WatchedFile:
    """A file whose read errors are recorded, because its readers take them for corruption."""

    def __init__(self, disk: Disk, path: str, errors: dict[str, str]) -> None:
        self.path = path
        self._errors = errors
        self._file = self._watch(disk.open, path)

    def read(self, position: int, length: int) -> bytes:
        return self._watch(self._file.read, position, length)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()

    def _watch(self, call: Callable[..., _Result], *arguments: object) -> _Result:
        try:
            return call(*arguments)
        except OSError as error:
            if not isinstance(error, FileNotFoundError):
                self._errors[self.path] = error.strerror or str(error)
            raise


class SalvagedLog:
    """The newest verified snapshot of a directory, and its confirmed entries.

    `incarnation` is used if no segment header has it. Raises: OSError.
    """

    def __init__(self, disk: Disk, directory: str, *, incarnation: int = 0) -> None:
        self._disk = disk
        self.directory = directory
        self.read_errors: dict[str, str] = {}
        """By path. What could not be read counts as lost, although it may be intact."""
        self.names = disk.names(directory)
        self.stored = stored = read_replica(self.names, self.open_file)
        """The log as a node would find it."""
        self._incarnation = stored.incarnation or incarnation
        self.first_membership = self._first_membership()
        start = SnapshotMeta(Index(0), Term(0), GENESIS, Micros(0), self.first_membership)
        snapshots = [start, *self._verified_snapshots()]
        self.snapshot = snapshots[-1]
        """Its index is 0 if the state machine starts empty."""
        self._computed_slices: list[bytes] | None = None
        """The snapshot's contents, if it is from `continue_after` and has no file."""
        self._search = search = EntrySearch(
            self.names,
            self.open_file,
            incarnation=self._incarnation,
            chains={meta.index: meta.chain for meta in (stored.base, *snapshots)},
            replayed_after=self.snapshot.index,
        )
        self.has_lost_newest_segment = self._has_lost_newest_segment()
        is_torn_inside = stored.tail_cut and search.has_units_after_damage
        # To the reader, an unreadable end looks like a torn write.
        is_unreadable = any(is_segment(path.rpartition("/")[2]) for path in self.read_errors)
        has_lost_tail = self.has_lost_newest_segment or is_torn_inside or is_unreadable
        self._is_sound = stored.condition is Condition.OK and not has_lost_tail
        self.confirmed = self._confirm(snapshots)
        """By index. A damaged entry is listed too, because some of its batches may be intact."""
        self.last = self._last_replayable()
        self.base = self._unbroken_from()
        """The entry before the unbroken log."""
        self.term = max(stored.term, search.term, self.last.term)
        self._last_committed = last_committed = max(search.committed)
        self.commit_index = min(last_committed, self.last.index)
        self.known_index = max(stored.last_index, last_committed, max(self.confirmed, default=Index(0)))
        """The last entry that the replica is known to have had."""

    def open_file(self, name: str) -> OfflineFile:
        return _WatchedFile(self._disk, f"{self.directory}/{name}", self.read_errors)

    @property
    def is_as_stored(self) -> bool:
        """Whether a node would find exactly this log, and no damage in it."""
        stored = self.stored
        has_same_ends = (self.base.index, self.last.chain) == (stored.base.index, stored.last_chain)
        return self._is_sound and has_same_ends

    @property
    def is_replayable(self) -> bool:
        """Whether the log can be replayed from its first entry, and so needs no snapshot."""
        older = (copy for index, copy in self.confirmed.items() if index <= self.snapshot.index)
        return not self.base.index and all(copy.is_whole for copy in older)

    def entries(self, after: int, through: int = _NO_END) -> Iterator[tuple[EntryCopy, Entry]]:
        """Read the confirmed entries in (after, through]. Raises: Corrupted, OSError."""
        with closing(self._search):
            for index in self.confirmed:
                if after < index <= through:
                    copy = self.confirmed[index]
                    yield copy, self._search.read(copy)

    def chain(self, index: Index) -> bytes:
        """The chain hash of `base`, or of an entry of the unbroken log."""
        return self.base.chain if index == self.base.index else self.confirmed[index].chain

    def next_damaged(self) -> Entry | None:
        """The entry after `last`, if it is committed and its commands can be told apart. Raises: Corrupted, OSError."""
        copy = self.confirmed.get(Index(self.last.index + 1))
        # An entry that is not known to be committed may be a torn write, whose damage can be anywhere.
        if copy is None or not copy.is_own or copy.index > self._last_committed:
            return None
        with closing(self._search):
            return self._search.read(copy)

    def continue_after(self, entry: Entry, slices: Iterable[bytes]) -> None:
        """Make the state after a damaged entry the snapshot, so that the entry is needed only for its bodies."""
        earlier = [each for index, each in self.memberships() if index <= entry.index]
        self.snapshot = SnapshotMeta(entry.index, entry.term, entry.chain, entry.log_time, membership=earlier[-1])
        self._computed_slices = list(slices)
        self.base = self.snapshot
        self.last = self._last_replayable()
        self.commit_index = min(self._last_committed, self.last.index)

    def snapshot_bytes(self) -> int:
        """The snapshot's size. Raises: OSError."""
        if self._computed_slices is not None:
            return sum(map(len, self._computed_slices))
        with closing(self.open_file(snapshot_name(self.snapshot.index))) as file:
            return file.size()

    def snapshot_slices(self) -> Iterator[bytes]:
        """Read the snapshot's slices. Raises: Corrupted, OSError."""
        if self._computed_slices is not None:
            yield from self._computed_slices
            return
        with closing(self.open_file(snapshot_name(self.snapshot.index))) as file:
            _, position = read_header(file, self._incarnation)
            yield from body_slices(file, position)

    def memberships(self) -> list[tuple[Index, Membership]]:
        """The snapshot's membership and those of all confirmed entries, by ascending index."""
        found = {self.snapshot.index: self.snapshot.membership}
        with closing(self._search):
            for index, copy in self.confirmed.items():
                if copy.is_membership and copy.is_intact:
                    found[index] = memberships.decode(commands(self._search.read(copy))[0].header)
        return sorted(found.items())

    def gaps(self) -> Iterator[tuple[int, int]]:
        """The first and last index of each run of lost entries that compaction does not explain."""
        expected = min(self.stored.released, self.snapshot.index) + 1
        intact = (index for index, copy in self.confirmed.items() if copy.is_intact)
        for index in itertools.chain(intact, (self.known_index + 1,)):
            if index > expected:
                yield expected, index - 1
            expected = max(expected, index + 1)

    def _has_lost_newest_segment(self) -> bool:
        """Whether an index file shows that a later segment existed, as in `recovery.py`."""
        sealed = max((sequence_of(name) or 0 for name in self.names if is_index(name)), default=0)
        has_successor = self._search.newest_segment > sealed or any(
            name == spare_name(sealed + 1) or (is_segment(name) and name > segment_name(sealed)) for name in self.names
        )
        return sealed > 0 and not has_successor

    def _first_membership(self) -> Membership:
        with suppress(Corrupted, OSError):
            saved = small_file.load(self._disk, f"{self.directory}/{MEMBERS}", corrects=True)
            if saved is not None:
                return memberships.decode(saved)
        return self.stored.base.membership

    def _verified_snapshots(self) -> Iterator[SnapshotMeta]:
        if self.stored.incarnation:
            yield from (each.meta for each in self.stored.snapshots if each.meta is not None)
            return
        # Without a segment header, the reader did not know the seed of the snapshots' checksums.
        for name in filter(index_of, self.names):
            with suppress(Corrupted, OSError), closing(self.open_file(name)) as file:
                meta, position = read_header(file, self._incarnation)
                for _ in body_slices(file, position):
                    pass
                yield meta

    def _confirm(self, snapshots: Iterable[SnapshotMeta]) -> ChosenCopies:
        search, stored = self._search, self.stored
        copies, snapshot_index = search.copies, self.snapshot.index

        def chain_after_snapshot(index: Index) -> bytes | None:
            is_last = index == stored.last_index
            return search.committed.get(index, stored.last_chain if is_last else None)

        # The end of the log vouches for nothing up to the snapshot, which may be of another leader's log.
        later = _confirmed_among(
            (copies.of(index) for index in copies.descending() if index > snapshot_index),
            chain_at=chain_after_snapshot,
            # In a sound log, what follows the end is a torn write.
            term_ends={} if self._is_sound else {search.term: _NO_END},
        )
        earlier = _confirmed_among(
            (copies.of(index) for index in copies.descending() if index <= snapshot_index),
            chain_at=search.committed.get,
            term_ends={meta.term: meta.index for meta in snapshots},
        )
        confirmed = ChosenCopies(copies)
        for index, number in itertools.chain(later, earlier):
            confirmed.choose(index, number)
        return confirmed

    def _last_replayable(self) -> SnapshotMeta:
        """The end of the log that follows the snapshot without a gap. Its log time is not filled in."""
        index, term, chain = self.snapshot[:3]
        while (copy := self.confirmed.get(Index(index + 1))) is not None:
            if copy.previous_chain != chain or not copy.is_whole:
                break
            index, term, chain = copy.index, copy.term, copy.chain
        return self.snapshot._replace(index=index, term=term, chain=chain)

    def _unbroken_from(self) -> SnapshotMeta:
        """Follow the chain back from the snapshot, but not into entries that compaction has given up."""
        stored, base = self.stored, self.snapshot
        while base.index and not (stored.released and base.index == stored.released):
            copy = self.confirmed.get(base.index)
            if copy is None or copy.chain != base.chain or copy.previous_chain is None:
                break
            # Its term and time are unknown, and nothing needs them.
            base = SnapshotMeta(Index(base.index - 1), Term(0), copy.previous_chain, Micros(0), base.membership)
        is_stored_base = (base.index, base.chain) == (stored.base.index, stored.base.chain)
        return stored.base if is_stored_base and base.index < self.snapshot.index else base


def _confirmed_among(
    descending: Iterable[list[EntryCopy]], *, chain_at: Callable[[Index], bytes | None], term_ends: dict[Term, Index]
) -> Iterator[tuple[Index, int]]:
    """Yield each index with the number of its best confirmed copy. `term_ends` has each term's last confirmed index."""
    following: EntryCopy | None = None
    for copies in descending:
        index = copies[0].index
        chain = chain_at(index)
        if chain is None and following is not None and following.index == index + 1:
            chain = following.previous_chain
        if chain is not None:
            confirmed = [copy for copy in copies if copy.chain == chain]
        else:
            confirmed = [copy for copy in copies if copy.is_own and index <= term_ends.get(copy.term, 0)]
        following = max(confirmed, key=_quality, default=None)
        if following is not None:
            # A damaged entry's term counts if the fields on both sides of it are right: its index and its chain hash.
            if following.is_intact or chain is not None:
                term_ends[following.term] = max(index, term_ends.get(following.term, index))
            yield index, copies.index(following)


def _quality(copy: EntryCopy) -> tuple[bool, bool, int]:
    """Of copies that differ in their compacted bodies, the largest has the most."""
    return copy.is_intact, copy.previous_chain is not None, copy.size


def encode_recovered(fields: dict[str, Any]) -> Command:
    """The command that records a forced recovery."""
    return Command(cbor2.dumps({"do": _RECOVERED, **fields}))


def recovered_in(entry: Entry) -> dict[str, Any] | None:
    """The fields of a forced recovery's entry; None for any other entry."""
    if entry.kind != MEMBERSHIP:
        return None
    items = commands(entry)
    if len(items) < 2:
        return None
    fields = cbor2.loads(items[1].header)
    return fields if isinstance(fields, dict) and fields.get("do") == _RECOVERED else None
