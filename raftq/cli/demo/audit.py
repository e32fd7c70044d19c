"""The demo's independent check: Spark audits the files that the nodes wrote."""

from pathlib import Path
from typing import NamedTuple

from raftq.cli.framework.progress import ProgressBar


class AuditOutcome(NamedTuple):
    """The audit's result. `verdict` is "passed", "failed", "incomplete", or why it did not run."""

    verdict: str
    seconds: float | None = None
    replicas_identical: bool | None = None
    violations: tuple[str, ...] = ()
    engine: str | None = None


def run_audit(data: Path, ledger: Path, progress: ProgressBar) -> AuditOutcome:
    """Run all audits on the nodes' data and the producer's ledger, as Spark tasks whatever their size."""
    # Spark comes with an extra.
    from raftq.spark.java import SparkUnavailableError  # noqa: PLC0415
    from raftq.spark.run import audit  # noqa: PLC0415
    from raftq.spark.session import SparkQueryError  # noqa: PLC0415

    try:
        report = audit([data], ledger=ledger, ledger_is_complete=True, engine="spark", progress=progress.step)
    except SparkUnavailableError as error:
        return AuditOutcome(f"not run: {error}")
    except SparkQueryError as error:
        return AuditOutcome("failed", violations=(str(error),))
    return AuditOutcome(
        report.verdict,
        round(report.seconds, 1),
        next(each.passed for each in report.audits if each.name == "replicas"),
        report.coverage.conflicts
        + report.coverage.missing
        + tuple(
            f"{each.name}: {finding}" for each in report.audits for finding in each.findings if not finding.is_note
        ),
        engine=report.engine,
    )
