"""Reads the records of an archive, and reports where they are damaged.

Files are read in the order of their names: the head, the list of drafts, then the chain. A running archiver
can then only make the later steps see more, so nothing that was written meanwhile looks lost.
"""

from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final, NamedTuple

from raftq.archive import format as formats
from raftq.archive import version_1
from raftq.archive.contents import Contents
from raftq.archive.damage import Damage
from raftq.archive.format import HEAD, NEWEST_PRUNE, PruneNotice, Record, draft_name, record_name
from raftq.archive.repository import VERSION_1_CATALOG, ArchiveRepository, is_missing, read_file
from raftq.backup.store import Store
from raftq.env.offload import map_on_threads
from raftq.errors import Corrupted
from raftq.ids import GroupId

_THREADS: Final = 16


class Tip(NamedTuple):
    """The file that the next record or draft builds on."""

    name: str
    digest: str


@dataclass
class Chain:
    """An archive as it was read."""

    recorded: Contents = field(default_factory=Contents)
    """Without the drafts."""
    drafts: list[Record] = field(default_factory=list)
    tip: Tip | None = None
    """None if the store has no archive."""
    damage: list[Damage] = field(default_factory=list)
    head_number: int = 0
    """The record that the head stands for; 0 if it must be rebuilt."""
    head_problem: str = ""
    is_version_1: bool = False
    anchor: Contents | None = None
    """The contents as of the digest that was asked for, if the chain leads on from there."""

    def contents(self) -> Contents:
        """A copy, with the drafts."""
        found = self.recorded.copy()
        for each in self.drafts:
            found.include(each)
        return found


class _Stored(NamedTuple):
    """A record or a draft, or why it cannot be read."""

    name: str
    digest: str
    """Empty if the file is missing."""
    record: Record | None
    error: Corrupted | None


def read_chain(repository: ArchiveRepository, *, holds_last_files: bool = True) -> Chain:
    """Start from the head, if it fits the chain. Raises: UnsupportedVersion, and what the store raises.

    `holds_last_files` is as in `version_1.read`.
    """
    return _Reader(repository, None).read(uses_head=True, holds_last_files=holds_last_files)


def verify_chain(repository: ArchiveRepository, anchor_digest: str | None = None) -> Chain:
    """As `read_chain`, but it reads every record, and takes from the head only how many there must be."""
    return _Reader(repository, anchor_digest).read(uses_head=False, holds_last_files=True)


def is_unchanged(repository: ArchiveRepository, tip: Tip | None, next_record: int) -> bool:
    """Whether the store still ends where it did. If not, it is another volume, or has another archiver."""
    store = repository.store
    if tip is None:
        return not repository.exists()
    stored = _read_or_none(store, tip.name)
    if stored is None or formats.digest_of(stored) != tip.digest:
        return False
    return _read_or_none(store, record_name(next_record)) is None


def later_prunes(store: Store, contents: Contents, present: Container[str]) -> dict[GroupId, int]:
    """The prune that explains why files of `contents` are not `present`, as in `Pruned`.

    A reader or a copy can take the records before a prune, and reach the files after it.
    """
    explained = {}
    for group, first in _newest_prune(store, contents).items():
        for interval in contents.logs[group].intervals if group in contents.logs else ():
            is_whole = all(file.name in present for file in interval.stored_files)
            if interval.number < first and not is_whole:
                explained[group] = interval.number + 1
    return explained


def _newest_prune(store: Store, contents: Contents) -> dict[GroupId, int]:
    """Only one that was recorded after `contents` counts."""
    with suppress(Corrupted):
        notice = formats.decode(NEWEST_PRUNE, read_file(store, NEWEST_PRUNE), PruneNotice)
        if notice.origin.is_same_archive(contents.origin) and notice.number > contents.number:
            return notice.firsts
    if contents.number == 0:
        with suppress(Corrupted):
            return version_1.pruned_now(store)
    return {}


def _read_or_none(store: Store, name: str) -> bytes | None:
    try:
        return store.read(name)
    except FileNotFoundError:
        return None


def _read_record(store: Store, name: str) -> _Stored:
    try:
        data = read_file(store, name)
        return _Stored(name, formats.digest_of(data), formats.decode(name, data, Record), None)
    except Corrupted as error:
        damaged = None if is_missing(error) else _read_or_none(store, name)
        return _Stored(name, "" if damaged is None else formats.digest_of(damaged), None, error)


class _Reader:
    def __init__(self, repository: ArchiveRepository, anchor_digest: str | None) -> None:
        self._repository = repository
        self._store = repository.store
        self._anchor_digest = anchor_digest
        self._chain = Chain()
        self._head: Contents | None = None
        self._undated = 0
        """How many reports at the end of `damage` wait for the time of a later record."""
        self._has_digest = True
        """Whether the newest record could be read, so that the next one can be checked against it."""

    def read(self, *, uses_head: bool, holds_last_files: bool) -> Chain:
        chain = self._chain
        self._read_head()
        names = {f"archive/{each}" for each in self._store.names("archive")}
        numbers = self._list_records()
        if not numbers and self._head is None:
            if HEAD in names or VERSION_1_CATALOG in names:
                self._read_version_1(holds_last_files=holds_last_files)
            return chain
        self._drop_foreign_head(numbers)
        if uses_head:
            self._start_from_head()
        self._follow(numbers)
        if self._head and self._head.number > chain.recorded.number:
            self._report_missing_through(self._head.number)
        while not self._read_drafts(names):
            self._follow(self._list_records())
        return chain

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
        numbers = self._repository.record_numbers()
        if numbers and numbers[-1] != len(numbers):
            # A listing can miss a file that appears while it is made, and still show the next.
            again = self._repository.record_numbers()
            return [each for each in again if each <= numbers[-1]]
        return numbers

    def _drop_foreign_head(self, numbers: Sequence[int]) -> None:
        if self._head and numbers:
            first = _read_record(self._store, record_name(numbers[0])).record
            if first and not first.origin.is_same_archive(self._head.origin):
                self._head, self._chain.head_problem = None, f"{HEAD} belongs to another archive"

    def _start_from_head(self) -> None:
        """If the head's own record is lost, the head is all that knows its files, so it still counts."""
        head, chain = self._head, self._chain
        if head is None:
            return
        stored = _read_record(self._store, record_name(head.number))
        if stored.record and stored.digest != head.digest:
            return
        if stored.error:
            chain.damage.append(Damage.of(stored.error))
        else:
            chain.tip = Tip(stored.name, stored.digest)
        chain.recorded, chain.head_number = head, head.number
        self._head = None

    def _follow(self, numbers: Sequence[int]) -> None:
        recorded = self._chain.recorded
        later = [each for each in numbers if each > recorded.number]
        names = [record_name(each) for each in later]
        records = map_on_threads(partial(_read_record, self._store), names, _THREADS)
        for number, stored in zip(later, records, strict=True):
            if number > recorded.number + 1:
                self._report_missing_through(number - 1)
            if stored.digest:
                self._chain.tip = Tip(stored.name, stored.digest)
            self._link(number, stored)

    def _link(self, number: int, stored: _Stored) -> None:
        chain, record = self._chain, stored.record
        recorded = chain.recorded
        if record is None or not self._belongs(record, number):
            error = stored.error or Corrupted(f"{stored.name} belongs elsewhere")
            self._report(Damage.of(error))
            self._skip_through(number, stored.digest)
            return
        if self._has_digest and record.previous != recorded.digest:
            self._report(
                Damage(f"{record_name(number - 1)} is not the record before {stored.name}")
            )
        for error in recorded.link(record, stored.digest):
            self._report(Damage(f"{stored.name} contradicts earlier records: {error}"))
        self._has_digest = True
        self._date_damage(max(record.written_at, record.listing.listed_at, *record.untils.values()))
        if stored.digest == self._anchor_digest:
            chain.anchor = recorded.copy()
        if self._head and self._head.number == number:
            self._compare_head(self._head, stored)

    def _belongs(self, record: Record, number: int) -> bool:
        known = self._chain.recorded.origin
        is_first = not known.clusters
        return record.number == number and (is_first or record.origin.is_same_archive(known))

    def _compare_head(self, head: Contents, stored: _Stored) -> None:
        chain = self._chain
        if head.digest != stored.digest:
            self._report(Damage(f"{stored.name} is not the record that {HEAD} was made from"))
        elif head != chain.recorded and not chain.damage:
            chain.head_problem = f"{HEAD} differs from the records, so delete it"

    def _report_missing_through(self, last: int) -> None:
        first = self._chain.recorded.number + 1
        names = record_name(first)
        names += " is" if first == last else f" to {record_name(last)} are"
        self._report(Damage(f"{names} missing", is_missing=True))
        self._skip_through(last, "")

    def _skip_through(self, number: int, digest: str) -> None:
        """A damaged record keeps its number. Reusing it would hide the loss, and prevent a repair."""
        recorded = self._chain.recorded
        recorded.number, recorded.digest = number, digest
        recorded.replaced_drafts = []
        self._has_digest = False

    def _report(self, damage: Damage) -> None:
        self._chain.damage.append(damage)
        self._chain.anchor = None
        self._undated += 1

    def _date_damage(self, until: int) -> None:
        damage = self._chain.damage
        for position in range(len(damage) - self._undated, len(damage)):
            damage[position] = damage[position]._replace(until=until)
        self._undated = 0

    def _read_drafts(self, listed: set[str]) -> bool:
        """Returns False if the next record has replaced them meanwhile."""
        chain, recorded = self._chain, self._chain.recorded
        number, previous = recorded.number + 1, recorded.digest
        drafts: list[Record] = []
        tip = chain.tip
        for position in count(1):
            stored = _read_record(self._store, draft_name(number, recorded.digest, position))
            if stored.record is None or stored.record.previous != previous:
                break
            drafts.append(stored.record)
            tip, previous = Tip(stored.name, stored.digest), stored.digest
        prefix, _, _ = stored.name.rpartition("-")
        has_later = any(each.startswith(prefix) and each >= stored.name for each in listed)
        if has_later and _read_or_none(self._store, record_name(number)) is not None:
            return False
        if has_later:
            error = stored.error or Corrupted(f"{stored.name} does not continue the file before it")
            chain.damage.append(Damage.of(error))
        chain.drafts, chain.tip = drafts, tip
        return True
