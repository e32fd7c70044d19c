"""The results of `raftq demo`: the figures that it prints, and the checks that decide its exit status."""

from dataclasses import asdict, dataclass
from typing import Any

from raftq.base.text.plurals import counted
from raftq.cli.demo.audit import AuditOutcome
from raftq.cli.demo.replay import ReplayOutcome


@dataclass(slots=True, kw_only=True)
class DemoVerdict:
    """The final report. None means that a value could not be determined."""

    messages: int
    acknowledged: int
    consumed: int
    lost: int
    duplicated: int
    out_of_order: int
    files: int
    files_identical: int
    replicas_identical: bool | None
    failover_ms: int | None
    publish_per_second: int
    audit_seconds: float | None
    redelivered: int = 0
    phantom: int = 0
    """Consumed, but never sent or with another body."""
    killed: str | None = None
    lines: int = 0
    bytes: int = 0
    publish_seconds: float = 0.0
    drain_seconds: float = 0.0
    total_seconds: float = 0.0
    audit: str = "not run"
    audit_engine: str | None = None
    audit_violations: tuple[str, ...] = ()
    replay: str = "not run"
    replayed: int | None = None
    replay_per_second: int | None = None
    data: str | None = None

    def add_audit(self, audited: AuditOutcome) -> None:
        """Add the audit's result. Replicas count as identical only if the audit agrees with the digests."""
        self.audit = audited.verdict
        self.audit_seconds = audited.seconds
        self.audit_engine = audited.engine
        self.audit_violations = audited.violations
        if audited.replicas_identical is False:
            self.replicas_identical = False

    def add_replay(self, replayed: ReplayOutcome) -> None:
        self.replay, self.replayed, self.replay_per_second = replayed
        if self.replay == "verified" and self.replayed != self.messages:
            self.replay = f"failed: {self.replayed} of {counted(self.messages, 'message')} were replayed"

    def faults(self) -> list[str]:
        """A description of each failed check."""
        found = []
        for name in ("lost", "duplicated", "out_of_order", "phantom"):
            count = getattr(self, name)
            if count:
                found.append(f"{counted(count, 'message')} {name.replace('_', ' ')}")
        if self.acknowledged != self.messages:
            found.append(
                f"{counted(self.messages - self.acknowledged, 'message was', 'messages were')} not acknowledged"
            )
        if self.consumed != self.messages:
            found.append(f"{self.consumed} of {counted(self.messages, 'message')} were consumed")
        if self.files_identical != self.files:
            found.append(f"{counted(self.files - self.files_identical, 'file is', 'files are')} not identical")
        if not self.replicas_identical:
            found.append("the replicas are not identical, or could not be compared")
        if self.failover_ms is None:
            found.append("the failover was not seen")
        if self.audit in {"failed", "incomplete"}:
            first = self.audit_violations[0] if self.audit_violations else "see raftq audit"
            found.append(f"the audit failed: {first}")
        if self.replay.startswith("failed"):
            found.append(f"the replay {self.replay}")
        return found

    def to_map(self) -> dict[str, Any]:
        faults = self.faults()
        return {**asdict(self), "right": not faults, "faults": faults}

    def rows(self) -> list[tuple[str, str]]:
        """The rows of the summary table."""
        millions = self.bytes / 1_000_000
        return [
            (
                "input",
                (
                    f"{counted(self.files, 'file', grouped=True)}, {counted(self.lines, 'line', grouped=True)}, "
                    f"{millions:.1f} MB"
                ),
            ),
            ("messages", f"{self.messages:,}"),
            ("acknowledged", f"{self.acknowledged:,}"),
            ("consumed", f"{self.consumed:,}"),
            ("lost", f"{self.lost:,}"),
            ("duplicated", f"{self.duplicated:,}"),
            ("out of order", f"{self.out_of_order:,}"),
            ("redelivered", f"{self.redelivered:,}"),
            ("files identical", f"{self.files_identical:,} of {self.files:,}"),
            ("replicas identical", {True: "yes", False: "no", None: "not known"}[self.replicas_identical]),
            ("leader killed", f"{self.killed}; longest gap {self.failover_ms} ms"),
            ("published", f"{self.publish_per_second:,} messages/s in {self.publish_seconds:.1f} s"),
            ("drained after", f"{self.drain_seconds:.1f} s more"),
            ("audit", self._audit_text()),
            ("replay", self._replay_text()),
            ("in all", f"{self.total_seconds:.1f} s"),
        ]

    def _replay_text(self) -> str:
        if self.replay != "verified":
            return self.replay
        assert self.replayed is not None
        return f"{counted(self.replayed, 'message', grouped=True)} at {self.replay_per_second:,} messages/s, verified"

    def _audit_text(self) -> str:
        if self.audit_seconds is None:
            return self.audit
        return f"{self.audit} in {self.audit_seconds:.1f} s (engine: {self.audit_engine})"
