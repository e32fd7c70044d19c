"""The intervals of a log archive as the audits read them."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from raftq.archive.format import Interval
from raftq.archive.repository import ArchiveRepository, check_recorded, is_missing
from raftq.errors import Corrupted, InvalidArgument
from raftq.past.record import Start
from raftq.raft.entry import Entry
from raftq.spark.audits.intervals import check_interval


class PartKey(NamedTuple):
    """Names an interval."""

    group: int
    number: int


class Part(NamedTuple):
    """An interval up to `last`. It `is_lost` if the cluster went on without any of it."""

    repository: ArchiveRepository
    interval: Interval
    last: int
    is_lost: bool = False
    first: int = 0
    """Earlier entries are left out."""

    @property
    def key(self) -> PartKey:
        return PartKey(self.interval.group, self.interval.number)

    @property
    def group(self) -> int:
        return self.interval.group

    @property
    def start(self) -> Start:
        return self.interval.start

    @property
    def is_locked(self) -> bool:
        return not self.repository.key and any(each.is_encrypted for each in self.interval.files)

    def snapshot(self) -> Iterable[bytes]:
        return self.repository.snapshot(self.interval)

    def entries(self) -> Iterator[Entry]:
        entries = self.repository.entries(self.interval)
        return (each for each in entries if self.first <= each.index <= self.last)

    def lost_entries(self) -> "Part | None":
        """The part of the interval that the cluster went on without."""
        end = self.interval.end.index
        if not self.is_lost and self.last == end:
            return None
        return self._replace(first=0 if self.is_lost else self.last + 1, last=end)


def parts_of(repository: ArchiveRepository, intervals: Iterable[Interval]) -> list[Part]:
    """The intervals of one group, in order. Those that are not lost do not overlap."""
    parts: list[Part] = []
    for each in intervals:
        is_fork = each.after is not None and each.after.kind == "fork"
        if parts and (is_fork or each.start.index < parts[-1].last):
            # A start that is not in the old log must not look like a continuation of it.
            is_shared = each.after is not None and each.start.log_time <= each.after.log_time
            last_shared = each.start.index if is_shared else each.start.index - 1
            parts = [_cut(part, last_shared) for part in parts]
        parts.append(Part(repository, each, each.end.index))
    return parts


def _cut(part: Part, last: int) -> Part:
    if part.start.index >= last:
        return part._replace(is_lost=True)
    return part._replace(last=min(part.last, last))


class Outcome(NamedTuple):
    """An encoded summary, or why there is none. A locked interval has neither."""

    summary: bytes = b""
    problem: str = ""
    is_missing: bool = False

    @classmethod
    def of(cls, error: Corrupted) -> "Outcome":
        return cls(problem=str(error), is_missing=is_missing(error))


def check_part(part: Part, saved: bytes | None) -> Outcome:
    """With a `saved` summary, only the files' checksums are verified."""
    repository, interval = part.repository, part.interval
    try:
        check_recorded(interval)
        if saved is not None or part.is_locked:
            for file in interval.files:
                repository.stored(file)
            return Outcome(saved or b"")
        if interval.snapshot and not part.group:  # The metadata is not replayed.
            part.snapshot()
        return Outcome(check_interval(part).encode())
    except Corrupted as error:
        if not repository.exists():
            raise InvalidArgument(
                f"an executor does not see {repository.store}; use a shared directory, or S3"
            ) from error
        return Outcome.of(error)
