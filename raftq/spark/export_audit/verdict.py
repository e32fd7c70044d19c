"""Judges one partition of an export from the sets of offsets that the tasks have found. It reads nothing.

The manifest is believed about where the range begins and ends, which no one else knows, unless the user gives
times. It never excuses a message that the source has.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.base.limits import OFFSET_MAX
from raftq.base.text.plurals import abridged, counted
from raftq.spark.export_audit.offset_runs import NO_RUNS, OffsetRuns
from raftq.spark.export_audit.report import APART, Kind, RowFinding
from raftq.spark.export_audit.rows import ListedRows
from raftq.spark.pipeline.recordings.recording import QueuePartition
from raftq.spark.time_span import TimeSpan

_FILES_LISTED: Final = 3
_CHANGED: Final = "changed "


class SourceFacts(NamedTuple):
    """What the source records of a partition, apart from its messages."""

    end: int = 0
    is_current: bool = False
    """Whether it is a running cluster, so that no message can lie beyond `end`."""
    apart: Mapping[str, OffsetRuns] = {}
    """The offsets that a read leaves out, for each reason in `APART`."""
    superseded: OffsetRuns = NO_RUNS
    """An export of a log archive has these, and one of a cluster has not."""
    skipped: OffsetRuns = NO_RUNS
    """These are no part of the queue since a restore, a promotion or a recovery."""
    unknown: OffsetRuns = NO_RUNS
    """The source no longer records whether these were given to consumers."""


class ExportClaims(NamedTuple):
    """What the folder says about itself."""

    offsets: range | None = None
    """The partition's range in the manifest."""
    left_out: OffsetRuns | None = None
    """The offsets that the manifest says have no row. None without a manifest."""
    lists_files: bool = False
    """Whether a manifest or a stream's log would show that a first or a last file is gone."""


@dataclass
class Judgement:
    """The result for one partition."""

    key: QueuePartition
    offsets: range
    figures: Counter[str] = field(default_factory=Counter)
    findings: list[RowFinding] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    """What makes the verdict `incomplete`."""

    def add(self, kind: Kind, offsets: OffsetRuns, detail: Callable[[range], str]) -> None:
        self.findings += [RowFinding(kind, *self.key, run.start, len(run), detail(run)) for run in offsets]

    def doubt(self, offsets: OffsetRuns, text: str) -> None:
        if offsets:
            (name, partition), hull = self.key, offsets.hull
            amount = f"{counted(len(offsets), 'offset', grouped=True)} from {hull.start} to {hull.stop - 1}"
            self.doubts.append(f"queue {name}, partition {partition}, {amount}: {text}")


@dataclass(frozen=True)
class PartitionCase:
    """All that is known of a partition. `found` has the sets of `comparison.Evidence`."""

    key: QueuePartition
    listed: Sequence[ListedRows]
    claims: ExportClaims
    source: SourceFacts
    found: Mapping[str, OffsetRuns]
    span: TimeSpan

    def judge(self) -> Judgement:
        found, source = self.found, self.source
        all_rows = OffsetRuns.united(each.offsets for each in self.listed)
        beyond = OffsetRuns.between(source.end, OFFSET_MAX)
        impossible = all_rows & beyond if source.is_current else NO_RUNS
        result = Judgement(self.key, self._range(all_rows - impossible))
        inside = OffsetRuns.between(result.offsets.start, result.offsets.stop)
        rows = all_rows & inside
        impossible = NO_RUNS if found["late"] else impossible
        excused = OffsetRuns.united([*source.apart.values(), source.superseded, source.skipped])
        given = found["stored"] - excused - source.unknown
        compared = found["compared"] & inside

        self._extra(result, rows, impossible)
        changed = self._changed(result, inside)
        missing = (given & inside) - compared
        result.add("missing", missing, lambda _: "the source has these messages, and no file has a readable row")
        uncovered = inside - given - excused - compared
        missing |= self._unconfirmed(result, inside, uncovered - rows)
        unchecked = (uncovered | (rows & source.skipped)) - missing - changed
        self._unchecked(result, unchecked, rows)
        # A row that is gone from the source cannot be compared, and an archive does not set superseded rows apart.
        apart = {name: (rows & source.apart.get(name, NO_RUNS)) - changed for name in APART}
        apart["erased"] |= (rows & source.superseded) - compared
        result.doubt(unchecked & beyond & rows, "the source ends before these rows; use a newer one, or --until")
        outside = given - inside
        if not self.claims.lists_files:
            unbounded = outside - found["early"] - found["late"]
            result.doubt(unbounded, "nothing records whether these belong in the folder; give --since and --until")
        result.figures.update(
            {name: len(offsets) for name, offsets in apart.items()},
            compared=len(compared),
            matched=len(compared - changed - OffsetRuns.united(apart.values())),
            missing=len(missing),
            changed=len(changed),
            unchecked=len(unchecked),
            outside=len(outside),
        )
        return result

    def _range(self, rows: OffsetRuns) -> range:
        """The offsets that the export must cover. It can have rows beyond its manifest, if it was interrupted."""
        claimed = self.claims.offsets
        stored = self.found["stored"]
        own = rows | OffsetRuns.between(claimed.start, claimed.stop) if claimed else rows
        start, stop = (own.hull.start, own.hull.stop) if own else (None, 0 if claimed is None else claimed.stop)
        if self.span.since is not None:
            start = self.found["early"].hull.stop or (rows | stored).hull.start
        if self.span.until is not None:
            stop = self.found["late"].hull.start if self.found["late"] else max(stop, stored.hull.stop)
            if start is None:
                start = stored.hull.start if claimed is None else claimed.start
        return range(stop if start is None else min(start, stop), stop)

    def _files(self, run: range) -> str:
        names = {each.group.file.name for each in self.listed if each.offsets.overlaps(run)}
        return abridged(sorted(names), _FILES_LISTED)

    def _extra(self, result: Judgement, rows: OffsetRuns, impossible: OffsetRuns) -> None:
        judged = rows | impossible
        total = sum(len(each.offsets & judged) + int(judged.has(each.surplus).sum()) for each in self.listed)
        result.figures.update(rows=total, extra=total - len(rows))
        in_several = OffsetRuns.united((each.offsets for each in self.listed), times=2)
        doubled = OffsetRuns.united([in_several, *(OffsetRuns.of(each.surplus) for each in self.listed)]) & rows
        result.add("extra", doubled, lambda run: f"more than one row, in {self._files(run)}")
        result.add("extra", impossible, lambda run: f"the source has no such message, in {self._files(run)}")

    def _changed(self, result: Judgement, inside: OffsetRuns) -> OffsetRuns:
        found = self.found
        columns = {name.removeprefix(_CHANGED): found[name] for name in sorted(found) if name.startswith(_CHANGED)}
        changed = OffsetRuns.united(columns.values()) & inside

        def differences(run: range) -> str:
            names = ", ".join(name for name, offsets in columns.items() if offsets.overlaps(run))
            return f"another {names} than in the source, in {self._files(run)}"

        result.add("changed", changed, differences)
        # A digest condemns its whole batch. Where the source has shown which body it is, the others are sound.
        bodies = columns.get("body", NO_RUNS)
        batches = [(run.start, run.stop) for run in found["altered"] if not bodies.overlaps(run)]
        altered = (OffsetRuns.of_ranges(batches) & inside) - changed
        result.add("changed", altered, lambda run: f"not the bodies that the ledger records, in {self._files(run)}")
        return changed | altered

    def _unconfirmed(self, result: Judgement, inside: OffsetRuns, holes: OffsetRuns) -> OffsetRuns:
        """Count what the ledgers confirm, and return the holes which only they show to be missing messages."""
        acknowledged = self.found["acknowledged"] & inside
        result.figures.update(acknowledged=len(acknowledged), confirmed=len(self.found["confirmed"] & inside))
        if self.claims.left_out is None:
            text = "acknowledged messages have no row, and the source no longer tells whether that is right"
            result.doubt(acknowledged & holes, text)
            return NO_RUNS
        missing = (acknowledged & holes) - self.claims.left_out
        result.add("missing", missing, lambda _: "the ledger has these messages, and no file has a row")
        return missing

    def _unchecked(self, result: Judgement, unchecked: OffsetRuns, rows: OffsetRuns) -> None:
        left_out = self.claims.left_out
        result.add("unchecked", unchecked, lambda _: "the source does not cover these")
        if left_out is not None and rows:
            # Users may delete old days, so only what follows the first row is a hole.
            holes = (unchecked - rows - left_out) & OffsetRuns.between(rows.hull.start, OFFSET_MAX)
            result.doubt(holes, "no file has these, and the source no longer tells why; give --since with a later time")
