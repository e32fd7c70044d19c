"""The result of reading a log archive, and the checks of whether its store has changed since.

The archive is a hash chain of write-once record files, each a list of changes. Draft files have the
steps since the newest record, until the next record replaces them. The head file caches the result of
applying the records.

A store can change under its user: a volume is mounted or rolled back, or an archiver commits or prunes. A
writer calls `is_unchanged` so as not to write into another archive. A reader calls `later_prunes` so as not
to report a pruned file as lost.
"""

from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from raftq.archive import format as formats
from raftq.archive.contents import ArchiveContents, GroupLog
from raftq.archive.damage import RecordDamage
from raftq.archive.format import NEWEST_PRUNE, ArchiveRecord, PruneNotice, record_name
from raftq.archive.repository import ArchiveRepository, read_file, read_or_none
from raftq.base.ids import GroupId
from raftq.copies.backup.store import Store
from raftq.errors import Corrupted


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
