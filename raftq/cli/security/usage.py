"""`raftq usage`: reports how much each user sent and received, from the usage records in the cluster's logs."""

import time
from typing import Annotated

import typer

from raftq.base.text.parsing import parse_duration, parse_timestamp
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.output import iso, print_json, print_text
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.tables import print_table
from raftq.errors import InvalidArgument

TimeOption = Annotated[str | None, typer.Option(metavar="TIME", help="An ISO 8601 time, or how long ago, like 24h.")]


def usage(
    source: Annotated[
        list[str] | None, typer.Argument(metavar="[SOURCE]...", help=f"{spark_jobs.SOURCE_HELP} Default: --url.")
    ] = None,
    by: Annotated[str, typer.Option(metavar="COLUMNS", help="Of user, queue, minute, hour and day.")] = "user,queue",
    since: TimeOption = None,
    until: TimeOption = None,
    user: Annotated[str | None, typer.Option(help="Only this user.")] = None,
    queue: Annotated[str | None, typer.Option(help="Only this queue.")] = None,
    master: spark_jobs.MasterOption = spark_jobs.DEFAULT_MASTER,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Report the messages and bytes that each user sent and received, and throttled requests.

    The nodes of a secured cluster record usage every 5 seconds. Needs the audit permission and the
    extra `spark`.

    ```
    raftq usage
    raftq usage --by user,day --since 30d
    raftq usage raftq-data --queue orders --json
    ```
    """
    with spark_jobs.spark_errors(), ProgressBar() as progress:
        from raftq.spark import usage as job  # noqa: PLC0415

        progress.phase("adding up usage on Spark", total=None)
        rows = job.usage(
            spark_jobs.read_source(source, servers.timeout, default_url=servers.url),
            by=by.replace(",", " ").split(),
            since=_time(since),
            until=_time(until),
            user=user,
            queue=queue,
            master=master,
        )
    for row in rows:
        row.update({period: iso(row[period]) for period in job.PERIODS if period in row})
    if as_json:
        print_json({"usage": rows})
    elif rows:
        print_table([name.replace("_", " ") for name in rows[0]], [[*row.values()] for row in rows])
    else:
        print_text("no usage was recorded")


def _time(text: str | None) -> float | None:
    if text is None:
        return None
    if text.strip()[-1:].isalpha():
        try:
            return time.time() - parse_duration(text, "the time")
        except InvalidArgument:
            pass  # A time may end in Z.
    return parse_timestamp(text).timestamp()
