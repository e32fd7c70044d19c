"""Decides what `raftq archive --keep-for` deletes from a log archive: old intervals, and the strays among them.

An interval is a snapshot and the entries after it. It is deleted whole, once its last entry is too old, and
only from the old end of a group's log, so that what stays has no holes.

A group's newest interval stays, because the archiver appends to it and computes the next snapshot from it.
If that one is too old, the archiver first closes it by beginning another. The exception is a group that
is no longer copied: no other interval will follow there, so the newest would stay for ever.

A *stray* is a file that none of the archive's records name. The archiver and audits report them.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from raftq.archive import legacy
from raftq.archive.contents import ArchiveContents, GroupLog
from raftq.archive.record_format import (
    DRAFT_NAME,
    FILE_NAME,
    HEAD,
    NEWEST_PRUNE,
    RECORD_NAME,
    ArchivedInterval,
    IntervalsPruned,
    digest_of,
)
from raftq.archive.repository import ArchiveRepository, read_or_none
from raftq.base.ids import GroupId
from raftq.base.text.quantities import abridged

_AUDIT_RESULT_OR_LOCK: Final = re.compile(r"audits/\d+-\d+|locks/archive-[\w-]+")
_TEMPORARY: Final = re.compile(r"(archive|chain|log-\d+)/\.[a-z0-9_]{8}")
"""The names under which `DirectoryStore` writes, in the folders to which only the archiver writes."""
_EXAMPLES: Final = 3


class PrunePreview(NamedTuple):
    """What a prune would delete, out of all that the archive has."""

    intervals: int
    bytes: int
    all_intervals: int
    all_bytes: int
    until: int
    """The log time of the newest entry that would be deleted, or 0."""

    @property
    def is_most(self) -> bool:
        return 2 * self.intervals > self.all_intervals or 2 * self.bytes > self.all_bytes


def is_worth_closing(current: ArchivedInterval, before: int) -> bool:
    """Whether a group's newest interval ends before this log time, and has something to prune."""
    # Closing an empty interval would only replace it with an equal one, in every round. But one with a
    # break is closed, so that the gap or fork ages out of the archive.
    has_content = bool(current.chunks) or current.after is not None
    return has_content and current.end.log_time < before


def next_prune(contents: ArchiveContents, before: int) -> IntervalsPruned | None:
    """The step that drops the closed intervals that end before this log time, or None if there are none."""
    firsts = {}
    for group, log in contents.logs.items():
        expired = _expired(log, before, may_drop_newest=_is_abandoned(contents, log.current))
        if expired:
            kept = log.intervals[len(expired) :]
            firsts[group] = kept[0].number if kept else log.current.number + 1
    return IntervalsPruned(contents.firsts | firsts) if firsts else None


def preview(contents: ArchiveContents, before: int) -> PrunePreview:
    """What an archiver would prune of these contents, including intervals that it would close first."""
    expired: list[ArchivedInterval] = []
    for log in contents.logs.values():
        is_closed = _is_abandoned(contents, log.current) or is_worth_closing(log.current, before)
        expired += _expired(log, before, may_drop_newest=is_closed)
    all_intervals = list(contents.intervals())
    return PrunePreview(
        intervals=len(expired),
        bytes=_size(expired),
        all_intervals=len(all_intervals),
        all_bytes=_size(all_intervals),
        until=max((interval.end.log_time for interval in expired), default=0),
    )


def _is_abandoned(contents: ArchiveContents, current: ArchivedInterval) -> bool:
    """Whether the group is no longer copied. A placeholder is what stays after its last prune."""
    return current.group not in contents.listing.followed and not current.is_placeholder


def _expired(log: GroupLog, before: int, *, may_drop_newest: bool) -> list[ArchivedInterval]:
    candidates = log.intervals if may_drop_newest else log.intervals[:-1]
    return list(takewhile(lambda interval: interval.end.log_time < before, candidates))


def _size(intervals: list[ArchivedInterval]) -> int:
    return sum(file.size for interval in intervals for file in interval.files)


def find_strays(names: Iterable[str], contents: ArchiveContents) -> list[str]:
    expected = contents.file_names()
    expected.update(contents.pruned_files)
    expected.update((HEAD, NEWEST_PRUNE, *legacy.LEFTOVERS))
    unnamed = (name for name in names if name not in expected)
    return sorted(name for name in unnamed if not _is_bookkeeping(name, contents))


def find_pruned_strays(repository: ArchiveRepository, contents: ArchiveContents) -> dict[str, int]:
    """The strays that may go once they are old enough, each with the log time of its newest entry, or 0.

    A kill between an upload and its record leaves one, but so does the loss of a record, and then the stray may be the
    only copy of its entries. So `--keep-for` treats it like a recorded file, and no message outlasts that time in one:

    1. A stray goes only after a record has pruned the interval in its name.
    2. Its own entries must be too old as well. After a loss of records, another interval has taken that number.
    3. A file that does not match the digest in its name is not the archiver's, and stays.
    4. A temporary file of an interrupted write never was part of the archive, and goes at once.
    """
    store = repository.store
    pruned = {}
    for name in find_strays((name for name, _size in store.walk()), contents):
        if _TEMPORARY.fullmatch(name):
            pruned[name] = 0
        elif (file := FILE_NAME.fullmatch(name)) is not None:
            group = GroupId(int(file["group"]))
            is_pruned = int(file["number"]) < contents.firsts.get(group, 0)
            data = read_or_none(store, name) if is_pruned else None
            if data is not None and digest_of(data).startswith(file["digest"]):
                pruned[name] = repository.newest_log_time(group, data) if file["kind"] == "entries" else 0
    return pruned


def _is_bookkeeping(name: str, contents: ArchiveContents) -> bool:
    """Whether it is a file that records never name: a record, a draft, a saved audit result or a lock."""
    if (draft := DRAFT_NAME.fullmatch(name)) is not None:
        # A draft for a record beyond the next one is left from records that are gone.
        return int(draft["number"]) <= contents.number + 1
    return bool(RECORD_NAME.fullmatch(name) or _AUDIT_RESULT_OR_LOCK.fullmatch(name))


def describe_strays(strays: Sequence[str]) -> str:
    return f"no record names the files {abridged(strays, _EXAMPLES, grouped=True)}"
