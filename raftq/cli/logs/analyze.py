"""`raftq analyze`: reports waits, backlogs and failures, and their causes, from a recorded log.

`raftq.spark.analysis` computes the report. This module declares the options and prints it.
"""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftq.cli.framework import spark_jobs
from raftq.cli.framework.output import print_error, print_json, print_text, print_warning
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import (
    DEFAULT_TIMEOUT,
    DEFAULT_URL,
    DIRECTORY,
    DURATION,
    FILE,
    JsonOption,
    TimeoutOption,
    given_source,
)
from raftq.cli.framework.tables import print_table
from raftq.errors import InvalidArgument
from raftq.past.accounting.balance import text_lines

if TYPE_CHECKING:
    from raftq.spark.analysis.analysis_report import AnalysisReport
    from raftq.spark.analysis.problems import Problem

_ROWS_MAX: Final = 20
_TASKS_MAX: Final = 5
_NOTES_MAX: Final = 3
_FINDINGS_MAX: Final = 10
_EXPLAINED_MAX: Final = 3
"""Later findings get a heading and one line each, so that they do not push the table off the screen."""
_GAPS_MAX: Final = 10
_INCOMPLETE: Final = (
    "the source has gaps, so the report covers only the rest; give a whole source, or a span without them"
)

SourceArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[SOURCE]...",
        parser=given_source,
        help="A log archive, data directories (or their parent), or a cluster's raftq:// URL. Default: --url.",
    ),
]
SinceOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME", help="Begin at this time: ISO 8601 (UTC), seconds since 1970, or a duration before now."
    ),
]
UntilOption = Annotated[str | None, typer.Option(metavar="TIME", help="End before this time.")]
SloOption = Annotated[float, typer.Option(**DURATION, help="The longest acceptable wait, from due to delivered.")]
HtmlOption = Annotated[Path | None, typer.Option(**FILE, help="Also write a report with charts.")]
ToOption = Annotated[
    str | None,
    typer.Option(
        **DIRECTORY | {"parser": given_source},
        help="Also write the table attempts there, as Parquet. Other files are kept.",
    ),
]
TablesOption = Annotated[
    str | None,
    typer.Option(
        **DIRECTORY | {"parser": given_source},
        help="Keep tables of an archive's intervals in this directory or s3:// URL, to replay each only once.",
    ),
]
UrlOption = Annotated[
    str, typer.Option("--url", envvar="RAFTQ_URL", metavar="URL", help="The cluster, if no SOURCE is given.")
]


def analyze(
    source: SourceArgument = None,
    since: SinceOption = None,
    until: UntilOption = None,
    queues: spark_jobs.QueuesOption = None,
    slo: SloOption = 30.0,
    html: HtmlOption = None,
    to: ToOption = None,
    tables: TablesOption = None,
    master: spark_jobs.MasterOption = spark_jobs.DEFAULT_MASTER,
    url: UrlOption = DEFAULT_URL,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
    as_json: JsonOption = False,
) -> None:
    """Explain how long messages waited, why they waited too long, and what failed.

    It replays the log, on Spark if it is large, and reports on each queue and subscription. Time in flight includes
    prefetching. Exits with status 1 if the source has a gap, after it has reported on the rest. Findings do not
    change the exit status. Needs the extra `spark`.

    ```
    raftq analyze raftq-data
    raftq analyze s3://archives/raftq --since 30d --slo 1m --html report.html
    raftq analyze /archives/raftq --since 30d --tables /archives/tables
    raftq analyze raftq://broker:7400 --queue orders --json
    raftq analyze /archives/raftq --since 2030-01-01 --until 2030-01-02 --to attempts
    ```
    """
    if html is not None:
        _check_writable(html)
    with spark_jobs.spark_errors(), ProgressBar() as progress:
        # Spark is optional, and slow to import.
        with spark_jobs.lasting_imports():
            from raftq.spark.analysis.analyze import analyze as run  # noqa: PLC0415
            from raftq.spark.analysis.html_report import render_html  # noqa: PLC0415

        report = run(
            source or url,
            queues=queues or None,
            since=since,
            until=until,
            slo=slo,
            to=to,
            tables=tables,
            master=master,
            progress=spark_jobs.steps(progress),
            timeout=timeout,
        )
    if as_json:
        for gap in report.gaps[:_GAPS_MAX]:
            print_warning(f"the source has a gap: {gap}", as_json=True)
        print_json(report.to_map())
    else:
        show(report)
    if html is not None:
        html.write_text(render_html(report), "utf-8")
    if report.gaps:
        print_error("AnalysisIncomplete", _INCOMPLETE)
        raise typer.Exit(1)


def _check_writable(path: Path) -> None:
    """Fail before the analysis runs if its report could not be written."""
    is_allowed = os.access(path if path.exists() else path.parent, os.W_OK)
    if path.is_dir() or not path.parent.is_dir() or not is_allowed:
        raise InvalidArgument(f"cannot write {path}; --html takes a file in an existing directory")


def show(report: "AnalysisReport") -> None:
    """Print the report: the tables first, and the findings last, where a terminal leaves them in view."""
    from raftq.spark.analysis import number_formats  # noqa: PLC0415 - slow to import.
    from raftq.spark.analysis.analysis_report import GAP_NOTE  # noqa: PLC0415

    print_text(report.scope())
    if balances := report.consumed_balances():
        for line in text_lines(balances[:_ROWS_MAX]):
            print_text(line)
        _print_rest(len(balances) - _ROWS_MAX)
        print_text("")
    if report.queues:
        _show_tables(report)
    print_text("")
    print_text(f"{report.headline()}{':' if report.findings else '.'}")
    for number, finding in enumerate(report.findings[:_FINDINGS_MAX]):
        heading = f"{finding.label}: {finding.title}"
        if finding.start is not None and finding.stop is not None:
            heading += f", {number_formats.span(finding.start, finding.stop)}"
        print_text(f"- {heading}")
        if number < _EXPLAINED_MAX:
            _show_explanation(finding)
        else:
            print_text(f"  {finding.facts.deliveries_sentence()}")
    _print_rest(len(report.findings) - _FINDINGS_MAX)
    if report.gaps:
        print_text("")
        print_text(f"INCOMPLETE: the source has {number_formats.counted(len(report.gaps), 'gap')}. {GAP_NOTE}")
        for gap in report.gaps[:_GAPS_MAX]:
            print_text(f"- {gap}")
        _print_rest(len(report.gaps) - _GAPS_MAX)


def _show_explanation(finding: "Problem") -> None:
    from raftq.spark.analysis.facts import BREAKDOWN_COLUMNS  # noqa: PLC0415 - slow to import.

    for sentence in (*finding.facts.sentences(), finding.explanation):
        print_text(f"  {sentence}")
    if (breakdown := finding.facts.breakdown) is not None:
        print_text(f"  {breakdown.caption()}")
        rows = [BREAKDOWN_COLUMNS, *(row.cells() for row in breakdown.rows)]
        headings, *indented = [(f"    {by}", *cells) for by, *cells in rows]
        print_table(headings, indented)
    if finding.replay is not None:
        print_text(f"  {finding.replay.reason}")
        print_text(f"    {finding.replay.command}")


def _show_tables(report: "AnalysisReport") -> None:
    from raftq.spark.analysis import analysis_report as layout  # noqa: PLC0415 - slow to import.
    from raftq.spark.analysis import number_formats  # noqa: PLC0415 - slow to import.

    print_table(layout.COLUMNS, [queue.cells() for queue in report.queues[:_ROWS_MAX]])
    _print_rest(len(report.queues) + report.omitted_subscriptions - _ROWS_MAX)
    noted = [queue for queue in report.queues if queue.note]
    for queue in noted[:_NOTES_MAX]:
        print_text(f"{number_formats.label(queue.totals.name, queue.totals.subscription)}: {queue.note}")
    if tasks := layout.task_rows(report.queues):
        print_text("")
        print_table(layout.TASK_COLUMNS, tasks[:_TASKS_MAX])
        _print_rest(len(tasks) - _TASKS_MAX)
    print_text(layout.PREFETCH_NOTE)
    print_text(layout.DONE_NOTE)


def _print_rest(count: int) -> None:
    if count > 0:
        print_text(f"and {count:,} more: see --json or --html")
