"""An archive as it was read, and the checks of whether its store has changed since."""

from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from raftq.archive import format as formats
from raftq.archive import version_1
from raftq.archive.contents import Contents, GroupLog
from raftq.archive.damage import Damage
from raftq.archive.format import NEWEST_PRUNE, PruneNotice, Record, record_name
from raftq.archive.repository import (
    ArchiveRepository,
    read_file,
    read_or_none,
)
from raftq.backup.store import Store
from raftq.errors import Corrupted
from raftq.ids import GroupId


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
    needs_restatement: bool = False
    """Whether a record is damaged, and no later one restates everything."""
    lacks_steps: bool = False
    """Whether `recorded` lacks the steps of a damaged record."""
    anchor: Contents | None = None
    """The contents as of the digest that was asked for, if the chain leads on from there."""

    def contents(self) -> Contents:
        """A copy, with the drafts."""
        found = self.recorded.copy()
        for each in self.drafts:
            found.include(each)
        return found

    def doubt_about(self, log: GroupLog) -> Damage | None:
        """A damaged record that may have held a log's newest entries. A later entry would show their loss."""
        newest = self.damage[-1] if self.lacks_steps else None
        if newest and (newest.until is None or newest.until > log.current.end.log_time):
            return newest
        return None


def is_unchanged(repository: ArchiveRepository, tip: Tip | None, next_record: int) -> bool:
    """Whether the store still ends where it did. If not, it is another volume, or has another archiver."""
    store = repository.store
    if tip is None:
        return not repository.exists()
    stored = read_or_none(store, tip.name)
    if stored is None or formats.digest_of(stored) != tip.digest:
        return False
    return read_or_none(store, record_name(next_record)) is None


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
