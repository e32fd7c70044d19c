"""Defines the result of `raftq audit`: a verdict, and what each audit checked and found, as text and as JSON.

`AUDITS` lists the audits, and `raftq.spark.run.audit` returns the `AuditReport`.

Its `Scope` is what `--queue`, `--since` and `--until` cover, and the verdict speaks only of that. The report on a log
archive also has a `Timeline`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, NamedTuple, Self

from raftq.base.ids import METADATA_GROUP
from raftq.base.text.quantities import counted
from raftq.past.accounting.balance import Balance
from raftq.past.catalog import Catalog
from raftq.past.recorded_log import utc
from raftq.past.replica_coverage import Coverage, Verdict
from raftq.spark.time_span import ALL_TIME, TimeSpan
from raftq.version import VERSION

MARKS: Final = {"audited": "=", "gap": ".", "lost": "~", "failed": "X"}
"""Where spans share a column, the later state is shown."""
_COLUMNS: Final = 60

LOST_HISTORY: Final = "a restore, a promotion or a recovery has lost them"
"""Why acknowledged messages whose offsets are in a jump are missing."""
_NO_ROW_CHECKED: Final = "no row of the ledger could be checked"
FINDINGS_MAX: Final = 100
"""Findings listed per audit; all are counted."""


class Scope(NamedTuple):
    """Some queues and the Raft groups that hold them, in a span of log time. None stands for all."""

    queues: Mapping[int, str] | None = None
    """Their names, by id."""
    groups: frozenset[int] | None = None
    span: TimeSpan = ALL_TIME

    @classmethod
    def of(cls, names: Sequence[str], catalog: Catalog, span: TimeSpan) -> Self:
        """The scope of some names or ids. A name stands for every queue that has had it. Raises: QueueNotFound."""
        if not names:
            return cls(span=span)
        queues: dict[int, str] = {}
        for name in names:
            namesakes = [queue for queue, known in catalog.names.items() if known == name]
            queues |= dict.fromkeys(namesakes or [catalog.queue_id(name)], name)
        if not queues.keys() <= catalog.queues.keys():  # Nothing says which groups have held such an id.
            return cls(queues, groups=None, span=span)
        # The target of a cancelled move has had a part in it, too.
        targets = {move.target for queue in queues for move in catalog.moves.get(queue, ())}
        return cls(queues, frozenset(targets.union(*map(catalog.groups_of, queues)) - {METADATA_GROUP}), span)

    def has_queue(self, queue: int | None) -> bool:
        """None stands for what concerns all queues of a group."""
        return self.queues is None or queue is None or queue in self.queues

    def has_group(self, group: int) -> bool:
        return self.groups is None or group in self.groups

    @property
    def names(self) -> list[str]:
        return list(dict.fromkeys((self.queues or {}).values()))

    def queues_text(self) -> str:
        """Words to append to a claim, such as " for queue orders"."""
        return f" for queue{'s' * (len(self.names) > 1)} {', '.join(self.names)}" if self.names else ""

    def __str__(self) -> str:
        bounds = (f" {word} {utc(at)}" for word, at in self.span._asdict().items() if at is not None)
        return self.queues_text() + "".join(bounds)

    def to_map(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {
            "queues": None if self.queues is None else self.names,
            "groups": None if self.groups is None else sorted(self.groups),
            **{word: None if at is None else utc(at) for word, at in self.span._asdict().items()},
        }


EVERYTHING_HELD: Final = Scope()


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
    """What an audit has covered. All groups are archived from `since` to `until`, except for their gaps.

    For each Raft group, it shows which times were audited, are missing, were lost or have failed. An archive
    consists of intervals (a snapshot and the entries after it), which a hash chain of records lists.
    """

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
