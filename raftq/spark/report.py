"""Defines the result of `raftq audit`: a verdict, and what each audit checked and found, as text and as JSON.

`AUDITS` lists the audits, and `raftq.spark.run.audit` returns the `AuditReport`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from raftq.base.text.plurals import counted
from raftq.past.accounting.balance import Balance
from raftq.past.coverage import Coverage, Verdict
from raftq.past.record import utc
from raftq.spark.scope import EVERYTHING_HELD, Scope
from raftq.spark.timeline import Timeline
from raftq.version import VERSION

LOST_HISTORY: Final = "a restore, a promotion or a recovery has lost them"
"""Why acknowledged messages whose offsets are in a jump are missing."""
_NO_ROW_CHECKED: Final = "no row of the ledger could be checked"
FINDINGS_MAX: Final = 100
"""Findings listed per audit; all are counted."""


class Question(NamedTuple):
    """What an audit asks, and the unit that it counts."""

    text: str
    unit: str


AUDITS: Final = {
    "integrity": Question("do all checksums and hash chains verify?", "entries"),
    "offsets": Question("are the offsets of each partition gapless?", "batches"),
    "replicas": Question("do all replicas hold the same log?", "entries"),
    "acknowledged": Question("is every acknowledged message stored?", "messages"),
    "duplicates": Question("is each message of a producer stored once?", "batches"),
    "order": Question("are a producer's messages of one key in order?", "batches"),
    "released": Question("was only settled data compacted?", "messages without a body"),
    "moves": Question("did every moved partition arrive unchanged?", "moves"),
    "machine": Question("do all replicas reach the same state?", "entries"),
    "deliveries": Question("are there no overlapping deliveries?", "messages"),
    "settled": Question("was nothing settled without a delivery?", "messages"),
    "transactions": Question("was every transaction applied whole?", "transactions"),
    "balance": Question("is every message accounted for, with a valid reason?", "messages"),
    "rules": Question("did deliveries keep key order, due times and limits?", "messages"),
}
_NEEDED_FOR_PROOF: Final = AUDITS.keys() - {"balance", "rules"}
"""The other two judge the broker's decisions, not whether the archive has its log."""

_COUNTS: Final = ("published", "delivered", "redelivered", "acked", "dead")
ACTIVITY_COLUMNS: Final = ("queue", "hour", *_COUNTS, "wait p50 ms", "wait p99 ms")


def queue_label(row: dict[str, Any]) -> str:
    return row["queue_name"] or f"id {row['queue']}"


def activity_cells(row: dict[str, Any]) -> list[object]:
    """A row of `AuditReport.activity`, under `ACTIVITY_COLUMNS`."""
    waits = row["time_in_queue_ms"]
    times = [f"{waits[name]:,.1f}" if waits else "-" for name in ("p50", "p99")]
    return [queue_label(row), row["hour"], *(row[name] for name in _COUNTS), *times]


class Finding(NamedTuple):
    """A violation or a note. The location fields that do not apply are None."""

    audit: str
    is_note: bool
    node: str | None
    group: int | None
    queue: int | None
    partition: int | None
    offset: int | None
    detail: str

    @classmethod
    def about(cls, audit: str, node: str | None, group: int | None, detail: str, *, is_note: bool = False) -> "Finding":
        """A finding about a replica, without `node` about a group, or without both about the audit."""
        return cls(audit, is_note, node, group, None, None, None, detail)

    def __str__(self) -> str:
        return self.describe({})

    def describe(self, queue_names: Mapping[int, str]) -> str:
        """The finding as one line, with its queue's name if that is among `queue_names`."""
        fields = ("node", "group", "queue", "partition", "offset")
        place = {name: getattr(self, name) for name in fields}
        if self.queue is not None and self.queue in queue_names:
            place["queue"] = f"{self.queue} ({queue_names[self.queue]})"
        where = ", ".join(f"{name} {value}" for name, value in place.items() if value is not None)
        return f"{where}: {self.detail}" if where else self.detail


class UncheckedRows(NamedTuple):
    """The rows of the ledgers that could not be checked, wholly or in part, and their unchecked messages."""

    rows: int = 0
    messages: int = 0

    def __str__(self) -> str:
        rows = counted(self.rows, "row", grouped=True)
        return f"{rows} of the ledger ({counted(self.messages, 'message', grouped=True)}) could not be checked"


@dataclass(frozen=True, slots=True)
class AuditSummary:
    """One audit's result. `violations` counts all of them; `findings` has only the first ones."""

    name: str
    question: str
    checked: int
    """How many of `unit` were checked: entries, batches or messages."""
    unit: str
    violations: int
    notes: int
    seconds: float
    figures: dict[str, int]
    findings: tuple[Finding, ...]
    skipped: str = ""
    """Why it did not run; empty if it ran."""

    @property
    def passed(self) -> bool:
        return not self.violations


@dataclass(frozen=True, slots=True)
class AuditReport:
    """The results of all audits."""

    directories: tuple[str, ...]
    nodes: tuple[str, ...]
    groups: int
    messages: int
    """In the longest replica of each group; once, if a partition's move has copied them."""
    copies: int
    """The messages that were checked, summed over all replicas."""
    seconds: float
    audits: tuple[AuditSummary, ...]
    history: tuple[dict[str, Any], ...] = ()
    """For each compacted replica: where its log starts, and how many bodies were compacted."""
    coverage: Coverage = field(default_factory=Coverage)
    """Missing evidence and mixed clusters. Always checked, whichever audits were chosen."""
    allow_partial: bool = False
    activity: tuple[dict[str, Any], ...] = ()
    """Event counts, redeliveries and time in queue, for each queue and hour."""
    backup: str | None = None
    """The id of the backup that was audited in place of logs."""
    archive: Timeline | None = None
    """What was covered, if a log archive was audited."""
    engine: str = "in-process"
    """Where the scans and checks ran: "spark" or "in-process"."""
    queue_names: Mapping[int, str] = field(default_factory=dict, repr=False)
    """By the ids that findings have."""
    balance: tuple[Balance, ...] = ()
    """What became of each subscription's messages. It is empty for a backup, and if no log was replayed."""
    scope: Scope = EVERYTHING_HELD
    """The queues and the time that the verdict is about."""

    def within(self, scope: Scope) -> "AuditReport":
        """The report for a scope, without the rows of the queues that only share its groups."""
        return replace(
            self,
            scope=scope,
            activity=tuple(row for row in self.activity if scope.has_queue(row["queue"])),
            balance=tuple(row for row in self.balance if scope.has_queue(row.queue)),
        )

    @property
    def digest(self) -> str | None:
        """For a log archive: the SHA-256 of its newest record, which a later audit can demand with `extends`."""
        return self.archive.digest if self.archive else None

    @property
    def proven(self) -> list[tuple[int, int]]:
        """The log times in which all groups of a log archive passed the audits; none after a violation."""
        is_proof = not self.violations and {each.name for each in self.audits} >= _NEEDED_FOR_PROOF
        return self.archive.unbroken() if self.archive and is_proof else []

    def proven_lines(self) -> list[str]:
        return [f"proven{self.scope.queues_text()} from {utc(since)} to {utc(until)}" for since, until in self.proven]

    @property
    def is_whole(self) -> bool:
        """Nothing was compacted or is missing, so the verdict covers the whole history."""
        is_narrow_in_time = self.scope.span.is_bounded if self.archive is None else self.archive.is_truncated
        return self._has_all_of_scope and self.scope.queues is None and not is_narrow_in_time

    @property
    def _has_all_of_scope(self) -> bool:
        if self.coverage.missing or self.unchecked.rows:
            return False
        if self.archive is None:
            return not self.history
        return self.scope.span.since is not None or not self.archive.is_truncated  # It must be whole from `since` on.

    @property
    def _ledger_audit(self) -> AuditSummary | None:
        return next((each for each in self.audits if each.name == "acknowledged"), None)

    @property
    def unchecked(self) -> UncheckedRows:
        figures = {} if self._ledger_audit is None else self._ledger_audit.figures
        return UncheckedRows(rows=figures.get("unchecked_rows", 0), messages=figures.get("unchecked", 0))

    @property
    def outside_rows(self) -> int:
        """The rows of the ledgers that are of other queues, or older than the audited time."""
        return 0 if self._ledger_audit is None else self._ledger_audit.figures.get("outside_rows", 0)

    @property
    def has_checked_no_row(self) -> bool:
        """The ledgers have rows, and the source could confirm or refute none of them."""
        return (
            self._ledger_audit is not None
            and self.unchecked.rows + self.outside_rows > 0
            and not self._ledger_audit.checked
        )

    @property
    def _whole_coverage(self) -> Coverage:
        return self.coverage.plus(Coverage(missing=(_NO_ROW_CHECKED,))) if self.has_checked_no_row else self.coverage

    @property
    def verdict(self) -> Verdict:
        # An audit that found no data at all, or checked none of its ledger, never passes.
        has_data = self.groups > 0 or self.backup is not None
        allow_partial = self.allow_partial and has_data and not self.has_checked_no_row
        return self._whole_coverage.verdict(has_violations=self.violations > 0, allow_partial=allow_partial)

    @property
    def violations(self) -> int:
        return sum(audit.violations for audit in self.audits) + len(self.coverage.conflicts)

    def summary_line(self) -> str:
        extent = ""
        if self.verdict == "passed" and not self._has_all_of_scope:
            extent = " (partial)" if self.coverage.missing else " as far as history is held"
        if self.archive is not None:
            source = (
                f" in {counted(self.groups, 'group')} of a log archive; read {self.archive.audited:,} of "
                f"{counted(self.archive.intervals, 'interval', grouped=True)}"
            )
        elif self.backup is not None:
            source = f" in backup {self.backup}"
        else:
            source = (
                f", {self.copies:,} with all copies, on {counted(len(self.nodes), 'node')} in "
                f"{counted(self.groups, 'group')}"
            )
        unchecked = f"; {self.unchecked}" if self.unchecked.rows else ""
        if self.outside_rows:
            unchecked += f"; {counted(self.outside_rows, 'row', grouped=True)} of the ledger outside the scope"
        return (
            f"{self.verdict}{self.scope}{extent}: {counted(self.messages, 'message', grouped=True)}{source}, "
            f"in {self.seconds:.1f} s "
            f"(engine: {self.engine}){unchecked}"
        )

    def finding_lines(self) -> list[str]:
        lines = self._whole_coverage.lines()
        for audit in self.audits:
            for finding in audit.findings:
                kind = "note" if finding.is_note else "VIOLATION"
                lines.append(f"{kind} ({audit.name}) {finding.describe(self.queue_names)}")
            if (more := audit.violations + audit.notes - len(audit.findings)) > 0:
                lines.append(f"({audit.name}) and {more} more")
        return lines

    def _archive_map(self) -> dict[str, Any]:
        if self.archive is None:
            return {}
        identity = {"cluster": self.archive.cluster, "digest": self.digest}
        return identity | {"archive": self.archive.to_map(self.proven)}

    def _finding_map(self, finding: Finding) -> dict[str, Any]:
        name = None if finding.queue is None else self.queue_names.get(finding.queue)
        return finding._asdict() | {"queue_name": name}

    def to_map(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {
            "verdict": self.verdict,
            "scope": self.scope.to_map(),
            "violations": self.violations,
            "balance": [each.to_map() for each in self.balance],
            "directories": list(self.directories),
            **({} if self.backup is None else {"backup": self.backup}),
            "version": VERSION,
            **self._archive_map(),
            "nodes": list(self.nodes),
            "groups": self.groups,
            "messages": self.messages,
            "copies": self.copies,
            "engine": self.engine,
            "seconds": round(self.seconds, 3),
            "is_whole": self.is_whole,
            "unchecked": self.unchecked._asdict(),
            **self._whole_coverage.to_map(),
            "history": list(self.history),
            "activity": list(self.activity),
            "audits": [
                {
                    "name": audit.name,
                    "question": audit.question,
                    "checked": audit.checked,
                    "unit": audit.unit,
                    "violations": audit.violations,
                    "notes": audit.notes,
                    "seconds": round(audit.seconds, 3),
                    "figures": audit.figures,
                    "skipped": audit.skipped,
                    "findings": [self._finding_map(finding) for finding in audit.findings],
                }
                for audit in self.audits
            ],
        }
