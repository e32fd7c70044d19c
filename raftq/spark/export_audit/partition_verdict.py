"""Judges one partition of an export from the sets of offsets that the tasks have found. It reads nothing.

The manifest is believed about where the range begins and ends, which no one else knows, unless the user gives
times. It never excuses a message that the source has.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

from raftq.base.limits import OFFSET_MAX
from raftq.base.text.quantities import abridged, counted
from raftq.spark.export_audit.export_report import FindingKind, RowFinding
from raftq.spark.export_audit.offset_runs import NO_RUNS, OffsetRuns
from raftq.spark.export_audit.parquet_rows import ListedRows
from raftq.spark.pipeline.recordings.recording import QueuePartition
from raftq.spark.time_span import TimeSpan
from raftq.spark.view.message_kinds import Kind

_FILES_LISTED: Final = 3
_CHANGED: Final = "changed "


class SourceFacts(NamedTuple):
    """What the source records of a partition, apart from its messages."""

    kinds: Mapping[Kind, OffsetRuns] = {}
    end: int | None = None
    """The end of the committed offsets; None if that is the end of its messages."""
    is_current: bool = False
    """Whether it is a running cluster, so that no message can lie beyond `end`."""

    def of(self, *kinds: Kind) -> OffsetRuns:
        return OffsetRuns.united(self.kinds.get(kind, NO_RUNS) for kind in kinds)


class ExportClaims(NamedTuple):
    """What the folder says about itself."""

    offsets: range | None = None
    """The partition's range in the manifest."""
    left_out: OffsetRuns | None = None
    """The offsets that the manifest says have no row. None without a manifest."""
    lists_files: bool = False
    """Whether a manifest or a stream's log would show that a first or a last file is gone."""
    unfiltered: OffsetRuns = NO_RUNS
    """The rows that a release may have written which did not leave duplicates out."""
    unwritten: OffsetRuns = NO_RUNS
    """The offsets that were left out before any run could write them."""


@dataclass
class Judgement:
    """The result for one partition."""

    key: QueuePartition
    offsets: range
    figures: Counter[str] = field(default_factory=Counter)
    findings: list[RowFinding] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    """What makes the verdict `incomplete`."""

    def add(self, kind: FindingKind, offsets: OffsetRuns, detail: Callable[[range], str]) -> None:
        self.findings += [RowFinding(kind, *self.key, run.start, len(run), detail(run)) for run in offsets]

    def doubt(self, offsets: OffsetRuns, text: str) -> None:
        if offsets:
            (name, partition), hull = self.key, offsets.hull
            amount = f"{counted(len(offsets), 'offset', grouped=True)} from {hull.start} to {hull.stop - 1}"
            self.doubts.append(f"queue {name}, partition {partition}, {amount}: {text}")


@dataclass(frozen=True)
class PartitionCase:
    """What is known of a partition before the tasks have run. Their `found` has the sets of `Evidence`."""

    key: QueuePartition
    listed: Sequence[ListedRows]
    claims: ExportClaims
    source: SourceFacts
    span: TimeSpan

    @cached_property
    def _rows(self) -> OffsetRuns:
        return OffsetRuns.united(each.offsets for each in self.listed)

    def _own_range(self, rows: OffsetRuns) -> range | None:
        """The export's own range. It can have rows beyond its manifest, if it was interrupted."""
        known = [each for each in (self.claims.offsets, rows.hull or None) if each is not None]
        return range(min(each.start for each in known), max(each.stop for each in known)) if known else None

    def may_include(self, offsets: range) -> bool:
        """Whether some of these offsets can turn out to be in the range."""
        own = self._own_range(self._rows)
        return self.span.is_bounded or (own is not None and own.start < offsets.stop and offsets.start < own.stop)

    def judge(self, found: Mapping[str, OffsetRuns]) -> Judgement:
        source = self.source
        beyond = OffsetRuns.between(found["stored"].hull.stop if source.end is None else source.end, OFFSET_MAX)
        impossible = self._rows & beyond if source.is_current else NO_RUNS
        result = Judgement(self.key, self._range(self._rows - impossible, found))
        inside = OffsetRuns.between(result.offsets.start, result.offsets.stop)
        rows = (self._rows - impossible) & inside
        compared = (found["compared"] & inside) - beyond - source.of(Kind.SKIPPED)
        # A cluster no longer has what `keep_last` has superseded, and an archive's export has it.
        erased = source.of(Kind.ERASED, Kind.REMOVED) | found["erased"]
        cancelled = source.of(Kind.CANCELLED) - erased
        duplicates = (source.of(Kind.DUPLICATE) | found["duplicate"]) - erased - cancelled
        hidden = erased | cancelled | duplicates
        excused = hidden | source.of(Kind.SUPERSEDED, Kind.SKIPPED)
        given = found["stored"] - excused - source.of(Kind.UNKNOWN) - beyond

        repeated = (rows & duplicates) - found["disowned"] - self.claims.unfiltered
        # These would pass for rows that were erased since, whatever they hold.
        invented = (rows & erased & self.claims.unwritten) - compared
        rows -= invented
        self._extra(result, rows, repeated, invented | (NO_RUNS if found["late"] else impossible))
        differences = {
            **found,
            f"{_CHANGED}kind": found["disowned"] & given,
            f"{_CHANGED}deliver_at": found[f"{_CHANGED}deliver_at"] - self.claims.unfiltered,  # They had none.
        }
        changed = self._changed(result, rows, differences) - repeated
        missing = (given & inside) - compared
        result.add("missing", missing, lambda _: "the source has these messages, and no file has a readable row")
        acknowledged = found["acknowledged"] & inside
        missing |= self._unconfirmed(result, acknowledged - given - excused - rows)
        unchecked = (inside - (excused - rows) - hidden - compared) - missing - changed
        self._unchecked(result, unchecked, rows)
        result.doubt(unchecked & beyond, "the source ends before these; use a newer one, or --until")
        outside = given - inside
        if not self.claims.lists_files or (self.claims.left_out is None and not self._rows):
            unbounded = outside - found["early"] - found["late"]
            result.doubt(unbounded, "nothing records whether these belong in the folder; give --since and --until")
        sound = rows - changed - repeated
        result.figures.update(
            compared=len(compared),
            matched=len((sound & compared) - hidden),
            missing=len(missing),
            changed=len(changed),
            duplicate=len(sound & duplicates),
            cancelled=len(sound & cancelled),
            erased=len(sound & erased),
            unchecked=len(unchecked),
            outside=len(outside),
            acknowledged=len(acknowledged - (excused - rows)),
            confirmed=len((found["confirmed"] & sound) - missing),
        )
        return result

    def _range(self, rows: OffsetRuns, found: Mapping[str, OffsetRuns]) -> range:
        """The offsets that the export must cover."""
        own, stored = self._own_range(rows), found["stored"].hull
        start, stop = (stored.start, stored.start) if own is None else (own.start, own.stop)
        if self.span.since is not None:
            start = found["early"].hull.stop or (rows | found["stored"]).hull.start
        if self.span.until is not None:
            stop = found["late"].hull.start if found["late"] else max(stop, stored.stop)
        return range(min(start, stop), stop)

    def _files(self, run: range) -> str:
        names = {each.group.file.name for each in self.listed if each.offsets.overlaps(run)}
        return abridged(sorted(names), _FILES_LISTED)

    def _extra(self, result: Judgement, rows: OffsetRuns, repeated: OffsetRuns, impossible: OffsetRuns) -> None:
        judged = rows | impossible
        total = sum(len(each.offsets & judged) + int(judged.has(each.surplus).sum()) for each in self.listed)
        result.figures.update(rows=total, extra=total - len(rows - repeated))
        in_several = OffsetRuns.united((each.offsets for each in self.listed), times=2)
        doubled = OffsetRuns.united([in_several, *(OffsetRuns.of(each.surplus) for each in self.listed)]) & rows
        result.add("extra", doubled, lambda run: f"more than one row, in {self._files(run)}")
        result.add("extra", repeated, lambda run: f"duplicates that no consumer was given, in {self._files(run)}")
        result.add("extra", impossible, lambda run: f"the source has no such message, in {self._files(run)}")

    def _changed(self, result: Judgement, rows: OffsetRuns, found: Mapping[str, OffsetRuns]) -> OffsetRuns:
        columns = {name.removeprefix(_CHANGED): found[name] for name in sorted(found) if name.startswith(_CHANGED)}
        changed = OffsetRuns.united(columns.values()) & rows

        def differences(run: range) -> str:
            names = ", ".join(name for name, offsets in columns.items() if offsets.overlaps(run))
            return f"another {names} than in the source, in {self._files(run)}"

        result.add("changed", changed, differences)
        altered = (found.get("altered", NO_RUNS) & rows) - changed
        result.add("changed", altered, lambda run: f"not the bodies that the ledger records, in {self._files(run)}")
        return changed | altered

    def _unconfirmed(self, result: Judgement, holes: OffsetRuns) -> OffsetRuns:
        """Judge the offsets of which only the ledgers know, and return those that are missing messages."""
        if self.claims.left_out is None:
            text = "acknowledged messages have no row, and the source no longer tells whether that is right"
            result.doubt(holes, text)
            return NO_RUNS
        missing = holes - self.claims.left_out
        result.add("missing", missing, lambda _: "the ledger has these messages, and no file has a row")
        return missing

    def _unchecked(self, result: Judgement, unchecked: OffsetRuns, rows: OffsetRuns) -> None:
        left_out = self.claims.left_out
        result.add("unchecked", unchecked, lambda _: "the source does not cover these")
        if left_out is not None and rows:
            # Users may delete old days, so only what follows the first row is a hole.
            holes = (unchecked - rows - left_out) & OffsetRuns.between(rows.hull.start, OFFSET_MAX)
            result.doubt(holes, "no file has these, and the source no longer tells why; give --since with a later time")
