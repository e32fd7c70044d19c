"""Defines the timeline in the report of `raftq audit` on a log archive, and draws it as text.

For each Raft group, it shows which times were audited, are missing, were lost or have failed. An archive
consists of intervals (a snapshot and the entries after it), which a hash chain of records lists.
"""

from collections.abc import Iterable
from typing import Any, Final, Literal, NamedTuple

from raftq.past.record import utc
from raftq.version import VERSION

MARKS: Final = {"audited": "=", "gap": ".", "lost": "~", "failed": "X"}
"""Where spans share a column, the later state is shown."""
_COLUMNS: Final = 60


class Span(NamedTuple):
    """A time range of a group's log. The cluster went on without the entries of a "lost" one, as after a restore."""

    group: int
    state: Literal["audited", "gap", "lost", "failed"]
    since: int
    until: int


def merged(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Join neighboring spans of one group and state."""
    found: list[Span] = []
    for each in spans:
        if found and found[-1][:2] == each[:2]:
            found[-1] = found[-1]._replace(until=each.until)
        else:
            found.append(each)
    return tuple(found)


class Prune(NamedTuple):
    """How many of a group's oldest intervals `--keep-for` has deleted. Its log now begins at `until`."""

    group: int
    intervals: int
    until: int

    def __str__(self) -> str:
        count = f"{self.intervals:,} interval{'s' * (self.intervals != 1)}"
        return f"group {self.group}: pruned {count} before {utc(self.until)}"


class Timeline(NamedTuple):
    """What an audit has covered. All groups are archived from `since` to `until`, except for their gaps."""

    spans: tuple[Span, ...]
    since: int
    until: int
    intervals: int
    audited: int
    """The intervals that this run checked; the others had a saved result."""
    is_truncated: bool
    """Whether a log has entries from before the archive begins, or outside the time that the user chose."""
    cluster: str | None = None
    """The id of the cluster that the archive belongs to."""
    digest: str | None = None
    """The SHA-256 of the newest record; None if the archive has no chain of records."""
    digest_until: int = 0
    """The digest covers all groups up to this time."""
    prunes: tuple[Prune, ...] = ()
    """The prunes since the digest given with `--extends`, or else all."""

    def unbroken(self) -> list[tuple[int, int]]:
        """The times in which every group was audited."""
        found, since = [], self.since
        for start, stop in sorted(each[2:] for each in self.spans if each.state != "audited"):
            found.append((since, min(start, self.until)))
            since = max(since, stop)
        return [(start, stop) for start, stop in (*found, (since, self.until)) if 0 < start < stop]

    @property
    def bounds(self) -> tuple[int, int]:
        """The earliest and the latest time of the spans, of which there must be one."""
        return min(each.since for each in self.spans), max(each.until for each in self.spans)

    def placed(self) -> dict[int, list[tuple[Span, float, float]]]:
        """Each group's spans in drawing order, with their ends as fractions of `bounds`."""
        first, last = self.bounds
        length = max(last - first, 1)
        rows: dict[int, list[tuple[Span, float, float]]] = {each.group: [] for each in self.spans}
        for each in sorted(self.spans, key=lambda span: list(MARKS).index(span.state)):
            rows[each.group].append((each, (each.since - first) / length, (each.until - first) / length))
        return rows

    def lines(self) -> list[str]:
        if not self.spans:
            return []
        first, last = map(utc, self.bounds)
        lines = [f"{'timeline':10} {first}{last:>{_COLUMNS - len(first)}}"]
        for group, spans in self.placed().items():
            cells = [" "] * _COLUMNS
            for span, *ends in spans:
                start, stop = (min(int(each * _COLUMNS), _COLUMNS - 1) for each in ends)
                cells[start : stop + 1] = MARKS[span.state] * (stop + 1 - start)
            lines.append(f"group {group:<4} {''.join(cells)}")
        return [*lines, " " * 11 + "   ".join(f"{mark} {state}" for state, mark in MARKS.items())]

    def identity_lines(self) -> list[str]:
        lines = [f"archive of cluster {self.cluster}, audited by raftq {VERSION}"] if self.cluster else []
        if self.digest:
            reach = f", up to {utc(self.digest_until)}" if self.digest_until else ""
            lines.append(f"digest {self.digest}{reach}")
        return [*lines, *map(str, self.prunes)]

    def to_map(self, proven: Iterable[tuple[int, int]]) -> dict[str, Any]:
        return {
            "intervals": self.intervals,
            "audited": self.audited,
            "digest_until": utc(self.digest_until) if self.digest and self.digest_until else None,
            "prunes": [each._asdict() | {"until": utc(each.until)} for each in self.prunes],
            "proven": [{"since": utc(since), "until": utc(until)} for since, until in proven],
            "timeline": [each._asdict() | {"since": utc(each.since), "until": utc(each.until)} for each in self.spans],
        }
