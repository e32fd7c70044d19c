"""Joins the steps of drafts for the record that replaces them."""

from collections.abc import Iterator, Sequence
from itertools import groupby

from msgspec.structs import replace

from raftq.archive.format import Added, File, Step
from raftq.archive.repository import ArchiveRepository


def merge_steps(repository: ArchiveRepository, steps: Sequence[Step]) -> list[Step]:
    """Each interval keeps one `Added` step, in the place of its first. This stores the inline pieces."""
    additions: dict[tuple[int, int], list[Added]] = {}
    for step in steps:
        if isinstance(step, Added):
            additions.setdefault((step.group, step.number), []).append(step)
    merged: list[Step] = []
    for step in steps:
        if not isinstance(step, Added):
            merged.append(step)
        elif of_interval := additions.pop((step.group, step.number), None):
            merged.append(_joined(repository, of_interval))
    return merged


def _joined(repository: ArchiveRepository, additions: Sequence[Added]) -> Added:
    first, last = additions[0], additions[-1]
    files = tuple(_stored_files(repository, additions))
    return replace(first, end=last.end, term=last.term, files=files)


def _stored_files(repository: ArchiveRepository, additions: Sequence[Added]) -> Iterator[File]:
    """Consecutive inline pieces become one file."""
    group, number = additions[0].group, additions[0].number
    files = (file for each in additions for file in each.files)
    for is_inline, run in groupby(files, key=lambda file: bool(file.inline)):
        if is_inline:
            yield repository.put(group, number, "entries", b"".join(each.inline for each in run))
        else:
            yield from run
