"""Checks one interval of a log archive in an audit's task, and turns damage into a result instead of an error.

An interval is a Raft group's snapshot and the entries after it. `results` schedules `check_part` for each. The
checks themselves are in `audits.intervals`.
"""

from typing import NamedTuple

from raftq.archive.repository import check_recorded, is_missing
from raftq.base.ids import METADATA_GROUP
from raftq.errors import Corrupted
from raftq.spark.archived_logs.parts import IntervalPart
from raftq.spark.audits.intervals import check_interval


class IntervalOutcome(NamedTuple):
    """An encoded summary, or the problem that prevented one. A part that cannot be decrypted has neither."""

    summary: bytes = b""
    problem: str = ""
    is_missing: bool = False
    """Whether the problem is an absent file, which leaves a gap. An altered file fails the audit."""

    @classmethod
    def of(cls, error: Corrupted) -> "IntervalOutcome":
        return cls(problem=str(error), is_missing=is_missing(error))


def check_part(part: IntervalPart, saved: bytes | None) -> IntervalOutcome:
    """Check a part, possibly on an executor. With a `saved` summary, only its files' checksums are verified.

    Raises: InvalidArgument if this process cannot see the archive.
    """
    repository = part.repository
    interval = part.interval
    try:
        check_recorded(interval)
        if saved is not None or part.is_locked:
            for file in interval.files:
                repository.verified_bytes(file)
            return IntervalOutcome(summary=b"" if saved is None else saved)
        if interval.snapshot and part.group == METADATA_GROUP:
            # The checks do not replay the metadata group, so nothing else would verify its snapshot.
            part.snapshot()
        return IntervalOutcome(summary=check_interval(part).encode())
    except Corrupted as error:
        part.check_archive_is_visible()
        return IntervalOutcome.of(error)
