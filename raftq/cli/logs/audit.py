"""`raftq audit`: check a cluster's logs, a log archive, a backup or an export.

`raftq.spark` runs the audits. This module declares the options, prints the report and sets the exit status.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from raftq.base.text.quantities import counted
from raftq.cli.backup.passphrases import PassphraseOption, possible_passphrases
from raftq.cli.framework.output import print_error, print_json, print_text
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_TIMEOUT, DURATION, FILE, JsonOption, choice, given_source
from raftq.cli.framework.spark_jobs import BackupOption, QueuesOption, read_source, spark_errors, steps
from raftq.cli.framework.tables import print_table
from raftq.errors import InvalidArgument, NotInstalled

if TYPE_CHECKING:
    from raftq.spark.audit_report import AuditReport
    from raftq.spark.export_audit.export_report import ExportAuditReport

ExportOption = Annotated[
    str | None,
    typer.Option(
        metavar="PATH",
        help="Instead, compare this export or a stream's Parquet files with the cluster or DIR. It may be in s3://.",
    ),
]

FAILED = 1
_ACTIVITY_ROWS = 20
NOTHING = "-"
INCOMPLETE = (
    "evidence is missing, so data may be lost; include every node, or pass --allow-partial to check only what is there"
)
_INCOMPLETE_COPY = "not everything could be checked; pass --allow-partial to accept that"
_NO_ROW_CHECKED = (
    "no row of the ledger could be checked; choose a source and a scope that cover its sends, such as a log archive"
)
_INCOMPLETE_ARCHIVE = (
    "evidence is missing; to accept an old gap and still notice a new one, pass --since with a time after it"
)

AllowPartialOption = Annotated[
    bool, typer.Option("--allow-partial", help="Pass even if nodes, replicas or segments are missing.")
]


DirectoriesArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[DIR]...",
        parser=given_source,
        help="The data directories of all nodes, their parent, or the DEST of a log archive or a backup.",
    ),
]
UrlOption = Annotated[
    str | None,
    typer.Option(
        "--url", metavar="URL", help="Fetch the logs from a running cluster. Without DIR, the default is RAFTQ_URL."
    ),
]
LedgerOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="FILE",
        parser=lambda text: text if "://" in text else FILE["parser"](text),
        help="A client's record of acknowledged publishes, or its s3:// URL; may be repeated.",
    ),
]
CompleteOption = Annotated[
    bool, typer.Option("--complete", help="The ledgers list all that their producers sent: fail on extra messages.")
]
BeforeCutOption = Annotated[
    bool, typer.Option("--before-cut", help="The ledgers are older than the backup: fail on any row that it lacks.")
]
OnlyOption = Annotated[
    list[str] | None, typer.Option("--only", help="Run only this audit, such as replicas; may be repeated.")
]
EngineOption = Annotated[
    str,
    typer.Option(
        **choice(("auto", "spark", "in-process")),
        help="Run as Spark tasks, or in this process without Java; auto chooses by size.",
    ),
]
MasterOption = Annotated[
    str, typer.Option(help="Spark's master: local[CORES], or a cluster's URL, which implies Spark.")
]
HtmlOption = Annotated[Path | None, typer.Option(**FILE, help="Also write a report with plots.")]
FullOption = Annotated[bool, typer.Option("--full", help="Read all of a log archive again, ignoring saved results.")]
SinceOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help=(
            "Audit from this time on, from which a log archive must be whole: ISO 8601 (UTC), seconds since 1970, "
            "or a duration before now."
        ),
    ),
]
UntilOption = Annotated[
    str | None,
    typer.Option(metavar="TIME", help="Audit a log archive or an export up to this time, which it must reach."),
]
MaxAgeOption = Annotated[
    float | None, typer.Option(**DURATION, help="Fail if the log archive ends longer ago than this, such as 1h.")
]
ExtendsOption = Annotated[
    str | None,
    typer.Option(
        metavar="DIGEST",
        help="Fail unless the log archive continues the state that had this digest in an earlier report.",
    ),
]


class _ExportInputs(NamedTuple):
    """The export, and what it is compared with."""

    export: str
    directories: Sequence[str]
    url: str | None
    backup: str | None
    ledgers: Sequence[str]


class _ExportSettings(NamedTuple):
    """The options that `audit_export` takes as they are."""

    queues: Sequence[str]
    since: str | None
    until: str | None
    allow_partial: bool
    engine: str
    master: str


def _refuse_with_export(given: Mapping[str, object]) -> None:
    """Refuse the options of other audits, which are given by name."""
    for name, value in given.items():
        if value:
            raise typer.BadParameter(f"{name} does not apply to --export")


def _audit_export(inputs: _ExportInputs, settings: _ExportSettings, *, as_json: bool) -> None:
    """Audit an export, print the report, and exit with status 1 unless it has passed."""
    with spark_errors(), ProgressBar() as progress:
        from raftq.spark.export_audit.audit_tasks import audit_export  # noqa: PLC0415 - optional dependency.

        paths = [*map(str, inputs.directories)]
        source = read_source(paths, DEFAULT_TIMEOUT, default_url=inputs.url or "", backup=inputs.backup)
        report = audit_export(
            inputs.export, source, ledger=inputs.ledgers, progress=steps(progress), **settings._asdict()
        )
    if as_json:
        print_json(report.to_map())
    else:
        _show_export_report(report)
    if report.verdict == "incomplete":
        advice = "; pass --allow-partial to accept that" if report.is_proof else ""
        print_error("AuditIncomplete", f"{report.coverage.missing[0]}{advice}")
    elif report.verdict == "failed":
        print_error("AuditFailed", f"{counted(report.violations, 'violation was', 'violations were')} found")
    if report.verdict != "passed":
        raise typer.Exit(1)


def _show_export_report(report: ExportAuditReport) -> None:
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


def audit(
    directories: DirectoriesArgument = None,
    url: UrlOption = None,
    ledger: LedgerOption = None,
    complete: CompleteOption = False,
    backup: BackupOption = None,
    before_cut: BeforeCutOption = False,
    export: ExportOption = None,
    queues: QueuesOption = None,
    only: OnlyOption = None,
    allow_partial: AllowPartialOption = False,
    engine: EngineOption = "auto",
    master: MasterOption = "local[2]",
    html: HtmlOption = None,
    full: FullOption = False,
    since: SinceOption = None,
    until: UntilOption = None,
    max_age: MaxAgeOption = None,
    extends: ExtendsOption = None,
    passphrase_file: PassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Account for every message in a cluster's logs, and check storage, replicas and deliveries.

    Given a log archive, it proves its whole span, and reads only what no earlier audit has read.
    Given a backup, it checks its files, offsets and acknowledged messages, and needs no cluster.
    With `--export`, it proves that Parquet files have each message of their range once and unchanged.
    Needs the extra `spark`, which includes Java. The report says which engine ran. Exits with
    status 1 on a violation (`failed`) or when evidence is missing (`incomplete`).

    ```
    raftq audit raftq-data
    raftq audit raftq-data --engine spark --master 'local[8]'
    raftq audit --url raftq://127.0.0.1:7400 --ledger ledger.jsonl --html audit.html
    raftq audit raftq-data/n1 raftq-data/n2 --allow-partial --only replicas --json
    raftq audit raftq-data --queue orders --since 1h
    raftq audit /archives/raftq --full
    raftq audit /archives/raftq --since 30d --max-age 1h --extends "$(cat last-digest)"
    raftq audit /backups/raftq --ledger ledger.jsonl
    raftq audit --export history --url raftq://127.0.0.1:7400 --ledger ledger.jsonl
    raftq audit /archives/raftq --export s3://lake/history --since 7d --json
    ```
    """
    from raftq.spark.run import audit as run  # noqa: PLC0415 - Spark is optional, and slow to import.

    if not directories:
        url = url or os.environ.get("RAFTQ_URL")
    _check_sources(has_directories=bool(directories), has_url=bool(url), lacks_ledger=complete and not ledger)
    if export is not None:
        others = {"--complete": complete, "--before-cut": before_cut, "--only": only, "--html": html, "--full": full}
        _refuse_with_export(others | {"--max-age": max_age is not None, "--extends": extends})
        inputs = _ExportInputs(export, directories or (), url, backup, ledger or ())
        settings = _ExportSettings(queues or (), since, until, allow_partial, engine, master)
        _audit_export(inputs, settings, as_json=as_json)
        return
    write_html = _html_writer(html) if html else None
    with _spark_failures(), ProgressBar() as progress:
        report = run(
            directories or (),
            url=url,
            ledger=ledger[0] if ledger and len(ledger) == 1 else ledger or None,
            ledger_is_complete=complete,
            backup=backup,
            ledger_is_before_cut=before_cut,
            full=full,
            passphrase=possible_passphrases(passphrase_file) if _is_archive(directories or ()) else None,
            engine=engine,
            master=master,
            only=only or None,
            allow_partial=allow_partial,
            progress=progress.step,
            since=since,
            until=until,
            max_age=max_age,
            extends=extends,
            queues=queues,
        )
    _publish(report, write_html, as_json=as_json)
    _exit_unless_passed(report)


def _is_archive(directories: Sequence[str]) -> bool:
    from raftq.archive.repository import find_archive  # noqa: PLC0415 - slow to import.

    return find_archive(directories) is not None


@contextmanager
def _spark_failures() -> Iterator[None]:
    """Print a failure of Spark, and exit."""
    from raftq.spark.java import SparkUnavailableError  # noqa: PLC0415
    from raftq.spark.session import SparkQueryError  # noqa: PLC0415

    try:
        yield
    except (SparkUnavailableError, SparkQueryError) as error:
        print_error(type(error).__name__, str(error))
        raise typer.Exit(FAILED) from error


def _publish(report: "AuditReport", write_html: Callable[["AuditReport"], object] | None, *, as_json: bool) -> None:
    if as_json:
        print_json(report.to_map())
    else:
        _show(report)
    if write_html:
        write_html(report)


def _exit_unless_passed(report: "AuditReport") -> None:
    if report.verdict == "incomplete" and report.has_checked_no_row:
        print_error("AuditIncomplete", _NO_ROW_CHECKED)
    elif report.verdict == "incomplete":
        for_copy = _INCOMPLETE_COPY if report.backup else _INCOMPLETE_ARCHIVE
        print_error("AuditIncomplete", for_copy if report.backup or report.archive else INCOMPLETE)
    elif report.verdict == "failed":
        print_error("AuditFailed", f"{counted(report.violations, 'violation was', 'violations were')} found")
    if report.verdict != "passed":
        raise typer.Exit(FAILED)


def _check_sources(*, has_directories: bool, has_url: bool, lacks_ledger: bool) -> None:
    if has_directories == has_url:
        raise typer.BadParameter("give either data directories (DIR) or --url")
    if lacks_ledger:
        raise typer.BadParameter("--complete needs --ledger; without one, no message can be found to be extra")


def _html_writer(path: Path) -> Callable[["AuditReport"], object]:
    """Return a function that writes the HTML report.

    It is made before the audit, so that a bad path fails early.
    """
    try:
        from raftq.spark.audits.audit_html import render_html  # noqa: PLC0415 - optional dependency.
    except ImportError as error:
        raise NotInstalled(f'--html needs {error.name}: pip install ".[spark]"') from error
    if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
        raise InvalidArgument(f"cannot write {path}; --html takes a file in an existing directory")
    return lambda report: path.write_text(render_html(report), "utf-8", "backslashreplace")


def _show(report: "AuditReport") -> None:
    # These are slow to import.
    from raftq.past.accounting.balance import text_lines  # noqa: PLC0415
    from raftq.spark.audit_report import ACTIVITY_COLUMNS, activity_cells  # noqa: PLC0415

    if report.balance:
        for line in (*text_lines(report.balance), ""):
            print_text(line)
    print_table(
        ("audit", "checked", "violations", "notes", "seconds", "question"),
        [
            (
                each.name,
                each.skipped or f"{each.checked:,} {each.unit}",
                NOTHING if each.skipped else each.violations,
                each.notes or NOTHING,
                NOTHING if each.skipped or report.backup or report.archive else f"{each.seconds:.1f}",
                each.question,
            )
            for each in report.audits
        ],
    )
    if report.activity:
        newest = sorted(report.activity, key=lambda row: row["hour"])[-_ACTIVITY_ROWS:]
        print_text("")
        print_table(ACTIVITY_COLUMNS, map(activity_cells, newest))
        if more := len(report.activity) - len(newest):
            print_text(f"and {counted(more, 'more row')}: see --json or --html")
        print_text("")
    timeline = [*report.archive.lines(), *report.archive.identity_lines()] if report.archive else []
    for line in (*timeline, *report.finding_lines(), *report.proven_lines(), report.summary_line()):
        print_text(line)
