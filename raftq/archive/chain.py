"""Reads the hash chain of a log archive, and reports where it is damaged. The archiver, audits and message
history all begin with it.

Records are numbered files, each with the SHA-256 of the one before it. Drafts hold the changes since the
newest record, and are deleted once the next record has replaced them. The head file caches the result of the
records up to one of them. A *restatement* is a record that rebuilds the archive from nothing, after damage.
The *anchor* is what the archive held at the record whose digest the user has kept from an earlier audit.

Rules:

1. The head is read first, then the drafts are listed, and then the records. A running archiver only adds to
   the chain, so it is then never shorter than the head or a draft implies, unless records are really lost.
2. Damage is noted, and reading goes on, so that one bad file does not hide the rest of the archive.
3. A chain cannot show that its own end is missing. Only the head, a draft or the user's digest can.
4. A lost record keeps its number. If the archiver reused it, the loss would leave no trace.
5. Damage discards the anchor, because the records beyond it could have changed anything. So does a restatement,
   unless it repeats exactly what the records before it add up to, as it can once a lost one is put back.

A store can change under its user: a volume is mounted or rolled back, or an archiver commits or prunes. A
writer calls `is_unchanged` so as not to write into another archive. A reader calls `later_prunes` so as not
to report a pruned file as lost.
"""

from collections.abc import Collection, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

from raftq.archive import legacy
from raftq.archive import record_format as formats
from raftq.archive.contents import ArchiveContents, GroupLog
from raftq.archive.record_format import (
    DRAFT_NAME,
    HEAD,
    NEWEST_PRUNE,
    ArchiveRecord,
    PruneNotice,
    draft_name,
    record_name,
)
from raftq.archive.repository import (
    VERSION_1_CATALOG,
    ArchiveRepository,
    RecordDamage,
    is_missing,
    read_file,
    read_or_none,
)
from raftq.base.env.threads import map_on_threads
from raftq.base.ids import GroupId
from raftq.copies.backup.store import Store
from raftq.errors import Corrupted

_THREADS: Final = 16


class ChainTip(NamedTuple):
    """The newest record or draft, which the next one builds on. It is the head if there is neither."""

    name: str
    digest: str


@dataclass
class RecordChain:
    """A log archive's records and drafts as they were read, and the damage found in them."""

    recorded: ArchiveContents = field(default_factory=ArchiveContents)
    """What the records add up to, without the drafts."""
    drafts: list[ArchiveRecord] = field(default_factory=list)
    tip: ChainTip | None = None
    """None if the store has no archive."""
    damage: list[RecordDamage] = field(default_factory=list)
    head_number: int = 0
    """The number of the record that the head stands for, or 0 if the head must be rebuilt."""
    head_problem: str = ""
    """What is wrong with the head. That is no damage, because the records can replace it."""
    is_version_1: bool = False
    needs_restatement: bool = False
    """Whether a record is damaged, and no later one has rebuilt the whole archive from nothing."""
    lacks_steps: bool = False
    """Whether `recorded` lacks the steps of a damaged record. It does not if the head supplied them."""
    anchor: ArchiveContents | None = None
    """The contents as of the digest that the reader was given, if the chain is unbroken from there on."""

    def contents(self) -> ArchiveContents:
        """What the records and the drafts add up to, as a copy that the caller may change."""
        contents = self.recorded.copy()
        for draft in self.drafts:
            contents.include(draft)
        return contents

    def doubt_about(self, log: GroupLog) -> RecordDamage | None:
        """The damaged record that may have named entries after the log's last known one, if there is one.

        A loss in the middle of a log shows as a hole, but a loss at its end looks like an idle group.
        """
        if not self.lacks_steps:
            return None
        newest = self.damage[-1]
        if newest.until is None or newest.until > log.current.end.log_time:
            return newest
        return None


def is_unchanged(repository: ArchiveRepository, tip: ChainTip | None, next_record: int) -> bool:
    """Whether the store still ends at `tip`. If not, it is another volume, or has another archiver."""
    store = repository.store
    if tip is None:
        return not repository.exists()
    stored = read_or_none(store, tip.name)
    if stored is None or formats.digest_of(stored) != tip.digest:
        return False
    return read_or_none(store, record_name(next_record)) is None


def later_prunes(store: Store, contents: ArchiveContents, present: Container[str]) -> dict[GroupId, int]:
    """Find a later prune that explains why files of `contents` are not among the `present` names.

    A reader, or a tool that copies the archive, can take the records before a prune and reach the files
    after it. Returns, for each such group, the number of the oldest interval (snapshot and entries) to keep.
    Intervals after the last one that lacks a file are kept, even if that prune covers them.
    """
    firsts = {}
    for group, first_kept in _firsts_after_newest_prune(store, contents).items():
        if group not in contents.logs:
            continue
        for interval in contents.logs[group].intervals:
            is_whole = all(file.name in present for file in interval.stored_files)
            if interval.number < first_kept and not is_whole:
                firsts[group] = interval.number + 1
    return firsts


def _firsts_after_newest_prune(store: Store, contents: ArchiveContents) -> dict[GroupId, int]:
    with suppress(Corrupted):
        notice = formats.decode(NEWEST_PRUNE, read_file(store, NEWEST_PRUNE), PruneNotice)
        # An older prune would be in the records that were read. If it is not, the notice excuses nothing.
        is_later = notice.number > contents.number
        if is_later and notice.origin.is_same_archive(contents.origin):
            return notice.firsts
    return {}


def read_chain(repository: ArchiveRepository) -> RecordChain:
    """Read an archive quickly: start from the head if it fits the chain, and read only the later records.

    Raises: UnsupportedVersion, and what the store raises.
    """
    return _ChainReader(repository, anchor_digest=None, uses_head=True).read()


def verify_chain(repository: ArchiveRepository, anchor_digest: str | None = None) -> RecordChain:
    """Read every record, as an audit must. The head only tells how many there must be at least."""
    return _ChainReader(repository, anchor_digest=anchor_digest, uses_head=False).read()


class _RecordFile(NamedTuple):
    """A record or a draft, or why it cannot be read."""

    name: str
    digest: str
    """The SHA-256 of the file, even of a damaged one. It is empty if the file is missing."""
    record: ArchiveRecord | None = None
    error: Corrupted | None = None


def _read_record(store: Store, name: str) -> _RecordFile:
    try:
        data = read_file(store, name)
        record = formats.decode(name, data, ArchiveRecord)
    except Corrupted as error:
        # A damaged file can be the archive's newest, which the archiver must recognize before each write.
        damaged = None if is_missing(error) else read_or_none(store, name)
        digest = "" if damaged is None else formats.digest_of(damaged)
        return _RecordFile(name, digest, error=error)
    return _RecordFile(name, formats.digest_of(data), record=record)


def _holes(numbers: Sequence[int]) -> Iterator[range]:
    """The ranges of record numbers, from 1 on, that these ascending numbers skip."""
    for below, above in pairwise([0, *numbers]):
        if above > below + 1:
            yield range(below + 1, above)


def _missing(numbers: range) -> RecordDamage:
    first = record_name(numbers[0])
    last = record_name(numbers[-1])
    text = f"{first} is missing" if first == last else f"{first} to {last} are missing"
    return RecordDamage(text, is_missing=True)


class _ChainReader:
    """Reads an archive once, and builds its `RecordChain`."""

    def __init__(self, repository: ArchiveRepository, *, anchor_digest: str | None, uses_head: bool) -> None:
        self._repository = repository
        self._store = repository.store
        self._anchor_digest = anchor_digest
        self._uses_head = uses_head
        self._chain = RecordChain()
        self._head: ArchiveContents | None = None
        """The head, while it is still to be compared with the records."""
        self._undated_damage = 0
        """How many items at the end of the chain's `damage` have no `until` yet."""

    def read(self) -> RecordChain:
        self._read_head()
        listed = {f"archive/{name}" for name in self._store.names("archive")}
        numbers = self._list_records()
        if not numbers and self._head is None:
            if HEAD in listed or VERSION_1_CATALOG in listed:
                self._read_version_1()
            return self._chain
        self._drop_foreign_head(numbers)
        if self._uses_head:
            self._start_from_head(numbers)
        self._read_new_records(numbers)
        self._check_end_against_head()
        self._check_end_against_drafts(listed)
        while not self._try_read_drafts(listed):
            self._read_new_records(self._list_records())
        return self._chain

    def _read_head(self) -> None:
        try:
            data = read_file(self._store, HEAD)
            self._chain.tip = ChainTip(name=HEAD, digest=formats.digest_of(data))
            if formats.version_of(HEAD, data) >= formats.VERSION:
                self._head = formats.decode(HEAD, data, ArchiveContents)
            else:
                self._chain.head_problem = f"{HEAD} is older than the chain"
        except Corrupted as error:
            self._chain.head_problem = str(error)

    def _read_version_1(self) -> None:
        chain = self._chain
        chain.is_version_1 = True
        # In format 1 the head is no cache, so a problem with it is damage, and is reported below.
        chain.head_problem = ""
        try:
            chain.drafts.append(legacy.read_version_1(self._store, chain.damage))
        except Corrupted as error:
            chain.damage.append(RecordDamage.of(error))

    def _list_records(self) -> list[int]:
        """The numbers of the stored records, ascending."""
        listed = self._repository.record_numbers()
        # A listing can miss a file that appears while it is made, so only a read shows that one is missing.
        unlisted = []
        for hole in _holes(listed):
            for number in hole:
                if read_or_none(self._store, record_name(number)) is None:
                    break
                unlisted.append(number)
        return sorted(listed + unlisted)

    def _drop_foreign_head(self, numbers: Sequence[int]) -> None:
        if self._head is None or not numbers:
            return
        oldest = _read_record(self._store, record_name(numbers[0])).record
        if oldest is not None and not oldest.origin.is_same_archive(self._head.origin):
            self._head = None
            self._chain.head_problem = f"{HEAD} belongs to another archive"

    def _start_from_head(self, numbers: Sequence[int]) -> None:
        """Take the contents from the head, unless it is ahead of the chain or its record contradicts it.

        It is used even if records before it are lost, because it is then all that still knows their files.
        """
        head = self._head
        chain = self._chain
        if head is None or not numbers or head.number > numbers[-1]:
            return
        record_of_head = _read_record(self._store, record_name(head.number))
        if record_of_head.record is not None and record_of_head.digest != head.digest:
            return
        for hole in _holes(numbers):
            # An earlier run has dealt with a hole before its restatement. A hole after the head is
            # reported when the later records are read.
            is_restated = hole[-1] < head.restated_at
            if hole.start <= head.number and not is_restated:
                self._report(_missing(hole))
        if record_of_head.record is not None:
            chain.tip = ChainTip(name=record_of_head.name, digest=record_of_head.digest)
        elif record_of_head.error is not None and not is_missing(record_of_head.error):
            self._report(RecordDamage.of(record_of_head.error))
        chain.recorded = head  # `recorded` is what the records so far add up to.
        chain.head_number = head.number
        self._head = None

    def _read_new_records(self, numbers: Sequence[int]) -> None:
        """Read those of these records that the chain does not include yet."""
        new_numbers = [number for number in numbers if number > self._chain.recorded.number]
        names = [record_name(number) for number in new_numbers]
        files = map_on_threads(partial(_read_record, self._store), names, _THREADS)
        for number, stored in zip(new_numbers, files, strict=True):
            self._expect_through(number - 1)
            if stored.digest:
                self._chain.tip = ChainTip(name=stored.name, digest=stored.digest)
            if stored.record is not None and self._belongs(stored.record, number):
                self._link(stored.record, stored)
                continue
            error = stored.error
            if error is None:
                error = Corrupted(f"{stored.name} belongs elsewhere")
            self._report(RecordDamage.of(error))
            self._skip_through(number)

    def _belongs(self, record: ArchiveRecord, number: int) -> bool:
        """Whether a record is stored under its own number, and in its own archive."""
        origin = self._chain.recorded.origin  # The ids of the archive and of its cluster.
        is_first = not origin.clusters
        return record.number == number and (is_first or record.origin.is_same_archive(origin))

    def _link(self, record: ArchiveRecord, stored: _RecordFile) -> None:
        chain = self._chain
        recorded = chain.recorded
        # The digest of a damaged record is unknown: to this reader, or to the archiver that restated after
        # it. In the second case the record may have been put back since, which must not count as a mismatch.
        was_previous_unknown = record.restates and not record.previous
        can_compare = bool(recorded.digest) and not was_previous_unknown
        if can_compare and record.previous != recorded.digest:
            previous_name = record_name(record.number - 1)
            self._report(RecordDamage(f"{previous_name} is not the record before {stored.name}"))
        if record.restates:
            chain.needs_restatement = False
            chain.lacks_steps = False  # `recorded` again has the changes of all records.
            repeated = recorded.restatement()
            if list(record.steps[: len(repeated)]) != repeated:  # Rule 5.
                chain.anchor = None
        for error in recorded.advance_to(record, stored.digest):
            self._report(RecordDamage(f"{stored.name} contradicts earlier records: {error}"))
        self._date_damage(max(record.written_at, record.listing.listed_at, *record.untils.values()))
        # After a break in the chain, a matching digest does not show that the earlier records are unchanged.
        if stored.digest == self._anchor_digest and not chain.needs_restatement:
            chain.anchor = recorded.copy()
        if self._head is not None and self._head.number == record.number:
            self._compare_head(self._head, stored)

    def _compare_head(self, head: ArchiveContents, stored: _RecordFile) -> None:
        chain = self._chain
        if head.digest != stored.digest:
            self._report(RecordDamage(f"{stored.name} is not the record that {HEAD} was made from"))
        elif head != chain.recorded and not chain.damage:
            # With damage, the head is expected to know more than the records that are left.
            chain.head_problem = f"{HEAD} differs from the records, so delete it"

    def _check_end_against_head(self) -> None:
        """Report the newest records as lost if the head was made from them."""
        head = self._head
        chain = self._chain
        if head is None or head.number <= chain.recorded.number:
            return
        if chain.recorded.number > 0 and self._lacks_all_later_files(head):
            # Nothing is lost. A tool that copied the archive has listed its files, and then fetched a head
            # that the archiver had replaced meanwhile.
            chain.head_problem = f"{HEAD} is newer than all other files"
            return
        self._expect_through(head.number)
        if self._uses_head:
            chain.recorded = head
            chain.lacks_steps = False

    def _lacks_all_later_files(self, head: ArchiveContents) -> bool:
        """Whether the head names files that the records do not, and the store has none of them."""
        later = head.file_names() - self._chain.recorded.file_names()
        folders = {name.partition("/")[0] for name in later}
        present = {f"{folder}/{name}" for folder in folders for name in self._store.names(folder)}
        return bool(later) and later.isdisjoint(present)

    def _check_end_against_drafts(self, listed: Collection[str]) -> None:
        """Report the newest records as lost if there is a draft that was written after them."""
        recorded = self._chain.recorded
        ahead = []
        for name in listed:
            match = DRAFT_NAME.fullmatch(name)
            if match is not None and int(match["number"]) > recorded.number + 1:
                ahead.append(name)
        if not ahead:
            return
        draft = _read_record(self._store, max(ahead)).record
        if draft is not None and draft.origin.is_same_archive(recorded.origin):
            self._expect_through(draft.number - 1)

    def _expect_through(self, last: int) -> None:
        """Report as missing the records up to this number that have not been read."""
        lost = range(self._chain.recorded.number + 1, last + 1)
        if lost:
            self._report(_missing(lost))
            self._skip_through(last)

    def _skip_through(self, number: int) -> None:
        """Count the records up to this number as part of the chain, with unknown contents (rule 4)."""
        recorded = self._chain.recorded
        recorded.number = number
        recorded.digest = ""
        recorded.replaced_drafts = []
        self._chain.lacks_steps = True

    def _report(self, damage: RecordDamage) -> None:
        self._chain.damage.append(damage)
        self._chain.needs_restatement = True
        self._chain.anchor = None
        self._undated_damage += 1

    def _date_damage(self, until: int) -> None:
        """Bound the newest damage by the time of the readable record after it, so that later spans can pass."""
        damage = self._chain.damage
        for position in range(len(damage) - self._undated_damage, len(damage)):
            damage[position] = damage[position]._replace(until=until)
        self._undated_damage = 0

    def _try_read_drafts(self, listed: Collection[str]) -> bool:
        """Read the drafts after the newest record. Returns False if a new record has replaced them meanwhile."""
        chain = self._chain
        recorded = chain.recorded
        next_number = recorded.number + 1
        drafts: list[ArchiveRecord] = []
        tip = chain.tip
        previous_digest = recorded.digest
        while True:
            name = draft_name(next_number, recorded.digest, len(drafts) + 1)
            stored = _read_record(self._store, name)
            if stored.record is None or stored.record.previous != previous_digest:
                break
            drafts.append(stored.record)
            tip = ChainTip(name=name, digest=stored.digest)
            previous_digest = stored.digest
        # The loop normally ends at a name that does not exist yet. If that draft or a later one was listed,
        # it is damaged, or the archiver has deleted it after writing the next record.
        prefix, _, _ = name.rpartition("-")
        was_listed = any(other.startswith(f"{prefix}-") and other >= name for other in listed)
        if was_listed:
            if read_or_none(self._store, record_name(next_number)) is not None:
                return False
            error = stored.error
            if error is None:
                error = Corrupted(f"{name} does not continue the file before it")
            # No digest covers a draft, so its damage leaves the anchor valid, and needs no restatement.
            chain.damage.append(RecordDamage.of(error))
        chain.drafts = drafts
        chain.tip = tip
        return True
