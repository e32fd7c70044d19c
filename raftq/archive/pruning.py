"""Decides which intervals `--keep-for` deletes."""

from itertools import takewhile
from typing import NamedTuple

from raftq.archive.contents import Contents
from raftq.archive.format import Interval, Pruned


class Preview(NamedTuple):
    """What a prune would delete, out of what the archive has. `until` is the time of the newest entry in it."""

    intervals: int
    bytes: int
    all_intervals: int
    all_bytes: int
    until: int

    @property
    def is_most(self) -> bool:
        return 2 * self.intervals > self.all_intervals or 2 * self.bytes > self.all_bytes


def is_worth_closing(current: Interval, before: int) -> bool:
    """Whether a group's newest interval is too old. It can be pruned only once another has begun."""
    return bool(current.chunks or current.after) and current.end.log_time < before


def next_prune(contents: Contents, before: int) -> Pruned | None:
    """Drops the closed intervals whose entries are all older than this log time. None if there are none."""
    firsts = {}
    for group, log in contents.logs.items():
        is_closed = _is_abandoned(contents, log.current)
        if old := _old(log.intervals if is_closed else log.intervals[:-1], before):
            kept = log.intervals[len(old) :]
            firsts[group] = kept[0].number if kept else log.current.number + 1
    return Pruned(contents.firsts | firsts) if firsts else None


def preview(contents: Contents, before: int) -> Preview:
    """What an archiver would prune of these contents, including intervals that it would close first."""
    old: list[Interval] = []
    for log in contents.logs.values():
        is_closed = _is_abandoned(contents, log.current) or is_worth_closing(log.current, before)
        old += _old(log.intervals if is_closed else log.intervals[:-1], before)
    every = list(contents.intervals())
    until = max((each.end.log_time for each in old), default=0)
    return Preview(len(old), _size(old), len(every), _size(every), until)


def _is_abandoned(contents: Contents, current: Interval) -> bool:
    """No interval will follow in a group that is no longer copied, so its last must be pruned too."""
    return current.group not in contents.listing.followed and not current.is_placeholder


def _old(intervals: list[Interval], before: int) -> list[Interval]:
    return list(takewhile(lambda each: each.end.log_time < before, intervals))


def _size(intervals: list[Interval]) -> int:
    return sum(file.size for each in intervals for file in each.files)
