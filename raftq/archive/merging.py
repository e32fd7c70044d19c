"""Merges the changes in a log archive's drafts for the record that replaces them. `journal.py` calls it.

Between two permanent records, an archiver commits every few seconds to temporary draft files, which contain
small runs of log entries inline. The drafts are deleted after the record, so those entries must become files
first. Joining them for each interval (a group's snapshot and the entries after it) keeps the files few, and
the record small.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace

from raftq.archive.format import ArchiveFile, ArchiveStep, EntriesAdded
from raftq.archive.repository import ArchiveRepository


class _IntervalId(NamedTuple):
    group: int
    number: int


def merge_steps(repository: ArchiveRepository, steps: Sequence[ArchiveStep]) -> list[ArchiveStep]:
    """Replace each interval's `EntriesAdded` steps with one, and store their inline entries as files."""
    additions: dict[_IntervalId, list[EntriesAdded]] = {}
    for step in steps:
        if isinstance(step, EntriesAdded):
            interval = _IntervalId(group=step.group, number=step.number)
            additions.setdefault(interval, []).append(step)
    merged: list[ArchiveStep] = []
    for step in steps:
        if not isinstance(step, EntriesAdded):
            merged.append(step)
            continue
        # The joined step takes the place of the first, so it stays after the step that began its interval
        # and before the one that seals it.
        interval = _IntervalId(group=step.group, number=step.number)
        if interval in additions:
            merged.append(_joined(repository, additions.pop(interval)))
    return merged


def _joined(repository: ArchiveRepository, additions: Sequence[EntriesAdded]) -> EntriesAdded:
    first = additions[0]
    last = additions[-1]
    files = tuple(_stored_files(repository, additions))
    return replace(first, end=last.end, term=last.term, files=files)


def _stored_files(repository: ArchiveRepository, additions: Sequence[EntriesAdded]) -> Iterator[ArchiveFile]:
    """Yield the files in the order of their entries. Consecutive inline ones become one new file."""
    first = additions[0]
    files = (file for step in additions for file in step.files)
    for is_inline, consecutive in groupby(files, key=lambda file: bool(file.inline)):
        if is_inline:
            data = b"".join(piece.inline for piece in consecutive)
            yield repository.put(first.group, first.number, "entries", data)
        else:
            yield from consecutive
