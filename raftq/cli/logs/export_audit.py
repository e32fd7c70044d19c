"""`raftq audit --export`: its option, and how its report is printed. `raftq.spark.export_audit` does the work."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated

import typer

from raftq.base.text.plurals import counted
from raftq.cli.framework.output import print_error, print_json, print_text
from raftq.cli.framework.tables import print_table

if TYPE_CHECKING:
    from raftq.spark.export_audit.report import ExportAuditReport

ExportOption = Annotated[
    str | None,
    typer.Option(
        metavar="PATH",
        help="Instead, compare this export or a stream's Parquet files with the cluster or DIR. It may be in s3://.",
    ),
]


def refuse_options(given: Mapping[str, object]) -> None:
    """Refuse the options of other audits, which are given by name."""
    for name, value in given.items():
        if value:
            raise typer.BadParameter(f"{name} does not apply to --export")


def conclude(report: ExportAuditReport, *, as_json: bool) -> None:
    """Print the report, and exit with status 1 unless it has passed."""
    if as_json:
        print_json(report.to_map())
    else:
        _show(report)
    if report.verdict == "incomplete":
        advice = "; pass --allow-partial to accept that" if report.is_proof else ""
        print_error("AuditIncomplete", f"{report.coverage.missing[0]}{advice}")
    elif report.verdict == "failed":
        print_error("AuditFailed", f"{counted(report.violations, 'violation was', 'violations were')} found")
    if report.verdict != "passed":
        raise typer.Exit(1)


def _show(report: ExportAuditReport) -> None:
    always = ("rows", "matched", "missing", "extra", "changed")
    names = [name for name, total in report.figures.items() if total or name in always]
    print_table(
        ("queue", "partition", "offsets", *names),
        [
            (
                each.queue_name,
                each.partition,
                f"{each.offsets.start} to {each.offsets.stop - 1}" if each.offsets else "-",
                *(each.figures[name] for name in names),
            )
            for each in report.partitions
        ],
    )
    for line in (*report.finding_lines(), report.summary_line()):
        print_text(line)
