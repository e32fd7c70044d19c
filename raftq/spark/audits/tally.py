"""Accumulates the counts and findings of `raftq audit`, in a form that Spark tasks can return and merge.

A finding is a violation, which fails the audit, or a note, which does not.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from raftq.base.text.quantities import counted
from raftq.spark.audit_report import AUDITS, EVERYTHING_HELD, FINDINGS_MAX, AuditSummary, Finding, Scope

_FIGURES: Final = {
    "integrity": ("bodies_released",),
    "offsets": ("partitions",),
    "replicas": ("copies",),
    "acknowledged": ("present", "unmarked", "released", "missing", "unchecked", "bodies_compared"),
    "duplicates": ("messages", "without_body"),
    "order": ("messages", "without_body"),
    "machine": ("digests_compared", "covered", "unchecked"),
}
"""By audit, the figures that are reported even if they are zero."""


class EntryId(NamedTuple):
    """Names an entry of a group's log."""

    group: int
    index: int  # type: ignore[assignment]  # Shadows tuple.index.


@dataclass
class FindingTally:
    """The results of all audits so far.

    Every finding is counted, but only the first violations and notes of each audit are kept.

    A badly damaged log would otherwise fill the driver's memory with findings.
    """

    checked: Counter[str] = field(default_factory=Counter)
    violations: Counter[str] = field(default_factory=Counter)
    notes: Counter[str] = field(default_factory=Counter)
    figures: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The counts that the report shows beside `checked`, by audit and name."""
    findings: list[Finding] = field(default_factory=list)
    failed: set[EntryId] = field(default_factory=set)
    """Some entry of each range of a log with a violation. An archive's timeline marks those ranges."""

    by_queue: Counter[tuple[str, bool, int | None]] = field(default_factory=Counter)
    """The findings by audit, `is_note` and queue. The first of each is kept too, for an audit of only that queue."""

    def count(self, audit: str, checked: int, **figures: int) -> None:
        self.checked[audit] += checked
        for name, value in figures.items():
            self.figures[audit, name] += value

    def add(self, finding: Finding) -> None:
        counts = self.notes if finding.is_note else self.violations
        counts[finding.audit] += 1
        kind = finding.audit, finding.is_note, finding.queue
        self.by_queue[kind] += 1
        if counts[finding.audit] <= FINDINGS_MAX or self.by_queue[kind] == 1:
            self.findings.append(finding)

    def extend(self, findings: Iterable[Finding]) -> None:
        for finding in findings:
            self.add(finding)

    def merge(self, other: "FindingTally", node: str | None = None) -> None:
        """Include another tally. With `node`, its findings are attributed to that node."""
        violations = self.violations + other.violations
        notes = self.notes + other.notes
        by_queue = self.by_queue + other.by_queue
        for finding in other.findings:
            self.add(finding._replace(node=node) if node else finding)
        # `add` has counted only the findings that the other tally kept.
        self.violations = violations
        self.notes = notes
        self.by_queue = by_queue
        self.failed |= other.failed
        self.checked.update(other.checked)
        self.figures.update(other.figures)

    def summary(self, name: str, seconds: float, scope: Scope = EVERYTHING_HELD) -> AuditSummary:
        """Of the queues that only share a group with those in `scope`, it gives just the number of violations."""
        outside = Counter[bool]()
        for (audit, is_note, queue), number in self.by_queue.items():
            if audit == name and not scope.has_queue(queue):
                outside[is_note] += number
        other_violations, other_notes = outside[False], outside[True]
        figures = {key: value for (audit, key), value in self.figures.items() if audit == name}
        findings = [finding for finding in self.findings if finding.audit == name and scope.has_queue(finding.queue)]
        if other_violations:
            detail = f"{counted(other_violations, 'violation')} in other queues; audit without --queue for details"
            findings.append(Finding.about(name, None, None, detail, is_note=True))
        findings.sort(key=_report_order)
        return AuditSummary(
            name=name,
            question=AUDITS[name].text,
            checked=self.checked[name],
            unit=AUDITS[name].unit,
            violations=self.violations[name] - other_violations,
            notes=self.notes[name] - other_notes + bool(other_violations),
            seconds=seconds,
            figures=dict.fromkeys(_FIGURES.get(name, ()), 0) | figures,
            findings=tuple(findings[:FINDINGS_MAX]),
        )

    def plain(self) -> list[Any]:
        """The tally as values that CBOR can encode. Only a join fills `failed`, so that is left out."""
        return [self.checked, self.violations, self.notes, self.figures, self.findings, self.by_queue]

    @classmethod
    def from_plain(cls, values: list[Any]) -> "FindingTally":
        checked, violations, notes, figures, findings, by_queue = values
        return cls(
            checked=Counter(checked),
            violations=Counter(violations),
            notes=Counter(notes),
            figures=Counter(figures),
            findings=[Finding._make(finding) for finding in findings],
            by_queue=Counter(by_queue),
        )


def _report_order(finding: Finding) -> tuple[bool, str, int]:
    """Violations come before notes, so that the limit on findings never drops one for a note."""
    node = "" if finding.node is None else finding.node
    offset = 0 if finding.offset is None else finding.offset
    return finding.is_note, node, offset


def violation(audit: str, group: int | None, queue: int, partition: int, offset: int | None, detail: str) -> Finding:
    """A violation in a partition, which names no node."""
    return Finding(
        audit=audit,
        is_note=False,
        node=None,
        group=group,
        queue=queue,
        partition=partition,
        offset=offset,
        detail=detail,
    )


def skipped(name: str, reason: str) -> AuditSummary:
    """The summary of an audit that did not run."""
    return replace(FindingTally().summary(name, 0.0), figures={}, skipped=reason)
