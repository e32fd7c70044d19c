"""`raftq audit --export`: its option, and how its report is printed. `raftq.spark.export_audit` does the work."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from raftq.base.text.plurals import counted
from raftq.cli.framework.options import DEFAULT_TIMEOUT
from raftq.cli.framework.output import print_error, print_json, print_text
from raftq.cli.framework.progress import ProgressBar
from raftq.cli.framework.spark_jobs import read_source, spark_errors, steps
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


class Inputs(NamedTuple):
    """The export, and what it is compared with."""

    export: str
    directories: Sequence[str]
    url: str | None
    backup: str | None
    ledgers: Sequence[str]


class Settings(NamedTuple):
    """The options that `audit_export` takes as they are."""

    queues: Sequence[str]
    since: str | None
    until: str | None
    allow_partial: bool
    engine: str
    master: str


def refuse_options(given: Mapping[str, object]) -> None:
    """Refuse the options of other audits, which are given by name."""
    for name, value in given.items():
        if value:
            raise typer.BadParameter(f"{name} does not apply to --export")


def run(inputs: Inputs, settings: Settings, *, as_json: bool) -> None:
    """Audit an export, print the report, and exit with status 1 unless it has passed."""
    with spark_errors(), ProgressBar() as progress:
        from raftq.spark.export_audit.audit import audit_export  # noqa: PLC0415 - optional dependency.

        paths = [*map(str, inputs.directories)]
        source = read_source(paths, DEFAULT_TIMEOUT, default_url=inputs.url or "", backup=inputs.backup)
        report = audit_export(
            inputs.export, source, ledger=inputs.ledgers, progress=steps(progress), **settings._asdict()
        )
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
