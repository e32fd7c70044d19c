"""`raftq export`: writes messages to partitioned Parquet files, with `raftq.spark.pipeline.export`."""

from typing import Annotated

import typer

from raftq.base.text.quantities import counted
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.output import print_json, print_note, print_text, print_warning
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_TIMEOUT, DEFAULT_URL, JsonOption, TimeoutOption
from raftq.cli.framework.tables import print_table


def export(
    to: Annotated[
        str, typer.Option(metavar="DEST", help="A new directory or s3://BUCKET/PREFIX, or an earlier export.")
    ],
    source: Annotated[
        list[str] | None, typer.Argument(metavar="[SOURCE]...", help=f"{spark_jobs.SOURCE_HELP} Default: --url.")
    ] = None,
    queues: spark_jobs.QueuesOption = None,
    backup: spark_jobs.BackupOption = None,
    since: spark_jobs.SinceOption = None,
    until: spark_jobs.UntilOption = None,
    allow_gaps: spark_jobs.AllowGapsOption = False,
    physical: Annotated[
        bool,
        typer.Option("--physical", help="Also export what consumers were not given, with the column `kind`."),
    ] = False,
    master: spark_jobs.MasterOption = spark_jobs.DEFAULT_MASTER,
    url: Annotated[
        str, typer.Option("--url", envvar="RAFTQ_URL", metavar="URL", help="The cluster, if no SOURCE is given.")
    ] = DEFAULT_URL,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
    as_json: JsonOption = False,
) -> None:
    """Export messages to Parquet, partitioned by queue and day, so that they outlive retention.

    Each run adds what is new, and an interrupted run can be repeated. Nothing is consumed.
    Duplicates, cancelled messages and erased keys are left out.
    `raftq replay` and any Parquet reader can read the result. Needs the extra `spark`.

    ```
    raftq export --to history
    raftq export raftq://broker:7400 --to history --queue orders
    raftq export --to s3://archive/raftq
    raftq export /archives/raftq --to history --since 7d
    raftq export raftq-data --to history --json
    ```
    """
    with spark_jobs.spark_errors(), ProgressBar() as progress:
        from raftq.spark.pipeline.export import export as run  # noqa: PLC0415

        report = run(
            spark_jobs.read_source(source, timeout, default_url=url, backup=backup),
            to,
            queues=queues or (),
            since=since,
            until=until,
            allow_gaps=allow_gaps,
            physical=physical,
            master=master,
            progress=spark_jobs.steps(progress),
        )
    for warning in report.warnings:
        print_warning(warning, as_json=as_json)
    if as_json:
        print_json(report.to_map())
        return
    print_table(
        ("queue", "new messages", "new files", "new bytes", "total messages"),
        [(row.name, row.messages, row.files, row.bytes, row.total_messages) for row in report.queues],
    )
    print_text(f"exported {counted(report.messages, 'message', grouped=True)} to {report.directory}")
    if report.skipped:
        where = "no longer in the source" if since is None else "before --since, or missing"
        print_note(f"{counted(report.skipped, 'message was', 'messages were', grouped=True)} {where}")
