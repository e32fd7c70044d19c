"""Defines the result of `raftq audit --export`, as text and as JSON."""

from collections import Counter
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from raftq.base.text.quantities import counted
from raftq.past.replica_coverage import Coverage, Verdict
from raftq.spark.audit_report import FINDINGS_MAX
from raftq.version import VERSION

VIOLATIONS: Final = ("missing", "extra", "changed")
APART: Final = ("duplicate", "cancelled", "erased")
"""Rows that a new export would leave out. They are no violation."""
FIGURES: Final = ("rows", "matched", *VIOLATIONS, *APART, "unchecked", "outside")
LEDGER_FIGURES: Final = ("acknowledged", "confirmed")

FindingKind = Literal["missing", "extra", "changed", "unchecked"]


class RowFinding(NamedTuple):
    """Consecutive offsets about which the same was found. Rows without a place have only a `detail`."""

    kind: FindingKind
    queue_name: str | None
    partition: int | None
    offset: int | None
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    detail: str

    def __str__(self) -> str:
        label = "note (unchecked)" if self.kind == "unchecked" else f"VIOLATION ({self.kind})"
        if self.offset is None:
            return f"{label} {self.detail}"
        last = self.offset + self.count - 1
        offsets = f"offset {last}" if self.count == 1 else f"offsets {self.offset} to {last}"
        return f"{label} queue {self.queue_name}, partition {self.partition}, {offsets}: {self.detail}"


class PartitionResult(NamedTuple):
    """The range of one partition that was judged, and its `FIGURES`."""

    queue_name: str
    partition: int
    offsets: range
    figures: Counter[str]


@dataclass(frozen=True, slots=True)
class ExportAuditReport:
    """What the audit of an export has found."""

    export: str
    source: str
    figures: dict[str, int]
    """The `FIGURES` of all partitions, and with a ledger its `LEDGER_FIGURES`."""
    partitions: tuple[PartitionResult, ...]
    findings: tuple[RowFinding, ...]
    columns: tuple[str, ...]
    """Those that were compared in every file."""
    coverage: Coverage
    """Its conflicts are the files that cannot be read, and ledgers of another cluster."""
    is_proof: bool
    """Whether a row was compared with the source, and one with the ledgers if there are any."""
    allow_partial: bool
    engine: str
    seconds: float

    @property
    def violations(self) -> int:
        return sum(self.figures[name] for name in VIOLATIONS) + len(self.coverage.conflicts)

    @property
    def verdict(self) -> Verdict:
        allow_partial = self.allow_partial and self.is_proof
        return self.coverage.verdict(has_violations=self.violations > 0, allow_partial=allow_partial)

    @property
    def is_whole(self) -> bool:
        """Whether the source has covered the whole range."""
        return not (self.coverage.missing or self.figures["unchecked"])

    def finding_lines(self) -> list[str]:
        lines = self.coverage.lines()
        for kind in (*VIOLATIONS, "unchecked"):
            own = [each for each in self.findings if each.kind == kind]
            lines += map(str, own[:FINDINGS_MAX])
            if len(own) > FINDINGS_MAX:
                lines.append(f"({kind}) and {len(own) - FINDINGS_MAX:,} more: see --json")
        return lines

    def summary_line(self) -> str:
        figures, extent = self.figures, ""
        if self.verdict == "passed" and not self.is_whole:
            extent = " (partial)" if self.coverage.missing else " as far as history is held"
        parts = [f"{figures['matched']:,} of {counted(figures['rows'], 'row', grouped=True)} matched"]
        parts += [f"{figures[name]:,} {name}" for name in (*VIOLATIONS, *APART, "unchecked") if figures[name]]
        if figures["outside"]:
            parts.append(f"{counted(figures['outside'], 'message', grouped=True)} outside the range")
        if "acknowledged" in figures:
            parts.append(f"{figures['confirmed']:,} of {figures['acknowledged']:,} confirmed by the ledger")
        return f"{self.verdict}{extent}: {', '.join(parts)}, in {self.seconds:.1f} s (engine: {self.engine})"

    def to_map(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {
            "verdict": self.verdict,
            "violations": self.violations,
            "export": self.export,
            "source": self.source,
            "version": VERSION,
            "engine": self.engine,
            "seconds": round(self.seconds, 3),
            "is_whole": self.is_whole,
            **self.coverage.to_map(),
            "columns": list(self.columns),
            "figures": self.figures,
            "partitions": [
                {
                    "queue_name": each.queue_name,
                    "partition": each.partition,
                    "first_offset": each.offsets.start,
                    "end_offset": each.offsets.stop,
                    "figures": {name: each.figures[name] for name in self.figures},
                }
                for each in self.partitions
            ],
            "findings": [each._asdict() for each in self.findings],
        }
