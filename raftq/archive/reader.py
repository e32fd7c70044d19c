"""Reads the records of an archive, and reports where they are damaged.

Files are read in the order of their names: the head, the list of drafts, then the chain. A running archiver
can then only make the later steps see more, so nothing that was written meanwhile looks lost.
"""

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

from raftq.archive import format as formats
from raftq.archive import version_1
from raftq.archive.chain import Chain, Tip
from raftq.archive.contents import Contents
from raftq.archive.damage import Damage
from raftq.archive.format import DRAFT_NAME, HEAD, Record, draft_name, record_name
from raftq.archive.repository import (
    VERSION_1_CATALOG,
    ArchiveRepository,
    is_missing,
    read_file,
    read_or_none,
)
from raftq.backup.store import Store
from raftq.env.offload import map_on_threads
from raftq.errors import Corrupted

_THREADS: Final = 16


def read_chain(repository: ArchiveRepository, *, holds_last_files: bool = True) -> Chain:
    """Start from the head, if it fits the chain. Raises: UnsupportedVersion, and what the store raises.

    `holds_last_files` is as in `version_1.read`.
    """
    return _Reader(repository, None, uses_head=True).read(holds_last_files=holds_last_files)


def verify_chain(repository: ArchiveRepository, anchor_digest: str | None = None) -> Chain:
    """As `read_chain`, but it reads every record, and takes from the head only how many there must be."""
    return _Reader(repository, anchor_digest, uses_head=False).read(holds_last_files=True)


class _Stored(NamedTuple):
    """A record or a draft, or why it cannot be read."""

    name: str
    digest: str
    """Empty if the file is missing."""
    record: Record | None
    error: Corrupted | None


def _read_record(store: Store, name: str) -> _Stored:
    try:
        data = read_file(store, name)
        return _Stored(name, formats.digest_of(data), formats.decode(name, data, Record), None)
    except Corrupted as error:
        damaged = None if is_missing(error) else read_or_none(store, name)
        return _Stored(name, "" if damaged is None else formats.digest_of(damaged), None, error)


def _holes(numbers: Sequence[int]) -> Iterator[range]:
    for below, above in pairwise([0, *numbers]):
        if above > below + 1:
            yield range(below + 1, above)


def _missing(numbers: range) -> Damage:
    first, last = record_name(numbers[0]), record_name(numbers[-1])
    text = f"{first} is missing" if first == last else f"{first} to {last} are missing"
    return Damage(text, is_missing=True)


class _Reader:
    def __init__(
        self, repository: ArchiveRepository, anchor_digest: str | None, *, uses_head: bool
    ) -> None:
        self._repository = repository
        self._store = repository.store
        self._anchor_digest = anchor_digest
        self._uses_head = uses_head
        self._chain = Chain()
        self._head: Contents | None = None
        self._undated = 0
        """How many reports at the end of `damage` wait for the time of a later record."""

    def read(self, *, holds_last_files: bool) -> Chain:
        self._read_head()
        names = {f"archive/{each}" for each in self._store.names("archive")}
        numbers = self._list_records()
        if not numbers and self._head is None:
            if HEAD in names or VERSION_1_CATALOG in names:
                self._read_version_1(holds_last_files=holds_last_files)
            return self._chain
        self._drop_foreign_head(numbers)
        if self._uses_head:
            self._start_from_head(numbers)
        self._follow(numbers)
        self._check_end_against_head()
        self._check_end_against_drafts(names)
        while True:
            were_replaced = self._read_drafts(names)
            if not were_replaced:
                return self._chain
            self._follow(self._list_records())

    def _read_head(self) -> None:
        try:
            data = read_file(self._store, HEAD)
            self._chain.tip = Tip(HEAD, formats.digest_of(data))
            if formats.version_of(HEAD, data) == formats.VERSION:
                self._head = formats.decode(HEAD, data, Contents)
            else:
                self._chain.head_problem = f"{HEAD} is older than the chain"
        except Corrupted as error:
            self._chain.head_problem = str(error)

    def _read_version_1(self, *, holds_last_files: bool) -> None:
        chain = self._chain
        chain.is_version_1, chain.head_problem = True, ""
        try:
            draft = version_1.read(self._store, chain.damage, holds_last_files=holds_last_files)
            chain.drafts.append(draft)
        except Corrupted as error:
            chain.damage.append(Damage.of(error))

    def _list_records(self) -> list[int]:
        """A listing can miss a file that appears while it is made, so only a read shows that one is missing."""
        numbers = self._repository.record_numbers()
        unlisted = []
        for hole in _holes(numbers):
            for number in hole:
                if read_or_none(self._store, record_name(number)) is None:
                    break
                unlisted.append(number)
        return sorted(numbers + unlisted)

    def _drop_foreign_head(self, numbers: Sequence[int]) -> None:
        if self._head and numbers:
            first = _read_record(self._store, record_name(numbers[0])).record
            if first and not first.origin.is_same_archive(self._head.origin):
                self._head, self._chain.head_problem = None, f"{HEAD} belongs to another archive"

    def _start_from_head(self, numbers: Sequence[int]) -> None:
        """Where records are lost, the head is all that still knows their files, so it counts then too."""
        head, chain = self._head, self._chain
        if head is None or not numbers or head.number > numbers[-1]:
            return
        own = _read_record(self._store, record_name(head.number))
        if own.record and own.digest != head.digest:
            return
        for hole in _holes(numbers):
            is_superseded = hole[-1] < head.restated_at
            if hole.start <= head.number and not is_superseded:
                self._report(_missing(hole))
        if own.record:
            chain.tip = Tip(own.name, own.digest)
        elif own.error and not is_missing(own.error):
            self._report(Damage.of(own.error))
        chain.recorded, chain.head_number = head, head.number
        self._head = None  # There is nothing left to compare it with.

    def _follow(self, numbers: Sequence[int]) -> None:
        recorded = self._chain.recorded
        later = [each for each in numbers if each > recorded.number]
        names = [record_name(each) for each in later]
        records = map_on_threads(partial(_read_record, self._store), names, _THREADS)
        for number, stored in zip(later, records, strict=True):
            self._expect_through(number - 1)
            if stored.digest:
                self._chain.tip = Tip(stored.name, stored.digest)
            if stored.record and self._belongs(stored.record, number):
                self._link(stored.record, stored)
            else:
                self._report(
                    Damage.of(stored.error or Corrupted(f"{stored.name} belongs elsewhere"))
                )
                self._skip_through(number)

    def _belongs(self, record: Record, number: int) -> bool:
        known = self._chain.recorded.origin
        is_first = not known.clusters
        return record.number == number and (is_first or record.origin.is_same_archive(known))

    def _link(self, record: Record, stored: _Stored) -> None:
        chain, recorded = self._chain, self._chain.recorded
        # The hash of a damaged record is unknown, to this reader or to the archiver that went on after it.
        is_unknown = not recorded.digest or (record.restates and not record.previous)
        if not is_unknown and record.previous != recorded.digest:
            before = record_name(record.number - 1)
            self._report(Damage(f"{before} is not the record before {stored.name}"))
        if record.restates:
            chain.needs_restatement = chain.lacks_steps = False
            chain.anchor = None
        for error in recorded.link(record, stored.digest):
            self._report(Damage(f"{stored.name} contradicts earlier records: {error}"))
        self._date_damage(max(record.written_at, record.listing.listed_at, *record.untils.values()))
        # Behind a break in the chain, the digest does not show that earlier records are unchanged.
        if stored.digest == self._anchor_digest and not chain.needs_restatement:
            chain.anchor = recorded.copy()
        if self._head and self._head.number == record.number:
            self._compare_head(self._head, stored)

    def _compare_head(self, head: Contents, stored: _Stored) -> None:
        chain = self._chain
        if head.digest != stored.digest:
            self._report(Damage(f"{stored.name} is not the record that {HEAD} was made from"))
        elif head != chain.recorded and not chain.damage:
            chain.head_problem = f"{HEAD} differs from the records, so delete it"

    def _check_end_against_head(self) -> None:
        head, chain = self._head, self._chain
        if head is None or head.number <= chain.recorded.number:
            return
        if chain.recorded.number and self._lacks_all_later_files(head):
            chain.head_problem = f"{HEAD} is newer than all other files"
            return
        self._expect_through(head.number)
        if self._uses_head:
            chain.recorded, chain.lacks_steps = head, False

    def _lacks_all_later_files(self, head: Contents) -> bool:
        """So does a copy that has listed the files, and then taken a head that was replaced meanwhile."""
        later = head.file_names() - self._chain.recorded.file_names()
        folders = {name.partition("/")[0] for name in later}
        present = {f"{each}/{name}" for each in folders for name in self._store.names(each)}
        return bool(later) and later.isdisjoint(present)

    def _check_end_against_drafts(self, names: Collection[str]) -> None:
        """A draft shows that the record before it was written."""
        recorded = self._chain.recorded
        matches = filter(None, map(DRAFT_NAME.fullmatch, names))
        ahead = [match[0] for match in matches if int(match[1]) > recorded.number + 1]
        draft = _read_record(self._store, max(ahead)).record if ahead else None
        if draft and draft.origin.is_same_archive(recorded.origin):
            self._expect_through(draft.number - 1)

    def _expect_through(self, last: int) -> None:
        if lost := range(self._chain.recorded.number + 1, last + 1):
            self._report(_missing(lost))
            self._skip_through(last)

    def _skip_through(self, number: int) -> None:
        """A damaged record keeps its number. Reusing it would hide the loss."""
        recorded = self._chain.recorded
        recorded.number, recorded.digest = number, ""
        recorded.replaced_drafts = []
        self._chain.lacks_steps = True

    def _report(self, damage: Damage) -> None:
        """The chain is broken here, so it does not lead on from any digest before."""
        self._chain.damage.append(damage)
        self._chain.needs_restatement, self._chain.anchor = True, None
        self._undated += 1

    def _date_damage(self, until: int) -> None:
        damage = self._chain.damage
        for position in range(len(damage) - self._undated, len(damage)):
            damage[position] = damage[position]._replace(until=until)
        self._undated = 0

    def _read_drafts(self, listed: Collection[str]) -> bool:
        """Returns True, and takes none, if the next record has replaced them meanwhile."""
        chain, recorded = self._chain, self._chain.recorded
        number = recorded.number + 1
        drafts: list[Record] = []
        tip, previous = chain.tip, recorded.digest
        while True:
            name = draft_name(number, recorded.digest, len(drafts) + 1)
            stored = _read_record(self._store, name)
            if stored.record is None or stored.record.previous != previous:
                error = stored.error or Corrupted(f"{name} does not continue the file before it")
                break
            drafts.append(stored.record)
            tip, previous = Tip(name, stored.digest), stored.digest
        prefix, _, _ = name.rpartition("-")
        listed_of_record = [each for each in listed if each.startswith(f"{prefix}-")]
        has_unread = max(listed_of_record, default="") >= name
        if has_unread:
            if read_or_none(self._store, record_name(number)) is not None:
                return True
            chain.damage.append(Damage.of(error))
        chain.drafts, chain.tip = drafts, tip
        return False
