"""`raftq queue seek`: move one subscription of a log back or forth."""

from typing import Annotated

import typer

from raftq.base.text.commands import raftq_command
from raftq.base.text.plurals import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions
from raftq.cli.framework.output import print_result
from raftq.client.results import SeekResult
from raftq.errors import QueueNotEmpty


def seek(
    name: QueueArgument,
    subscription: Annotated[str, typer.Option("--subscription", "-s", help="The subscription to move.")],
    to: Annotated[
        str,
        typer.Option(
            metavar="POSITION",
            help="earliest, latest, an age like 1d, a time like 2025-12-01T08:00Z, or PARTITION/OFFSET like 0/17.",
        ),
    ],
    partition: Annotated[int | None, typer.Option(min=0, help="Move only this partition.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count what it would repeat or skip.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Seek even if that skips unfinished messages.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Move one subscription of a log back or forth, while its workers run.

    It then gets what a new subscription would get from there, including its dead letters from there on.

    ```
    raftq queue seek orders -s billing --to 1d --dry-run
    raftq queue seek orders -s billing --to 2025-12-01T08:00Z
    raftq queue seek orders -s billing --to 0/17
    raftq queue seek orders -s billing --to latest --force
    ```
    """
    try:
        result = with_client(
            servers,
            lambda client: client.seek(name, subscription, to=to, partition=partition, force=force, dry_run=dry_run),
        )
    except QueueNotEmpty as error:
        options = ["-s", subscription, "--to", to, *([] if partition is None else ["--partition", str(partition)])]
        raise QueueNotEmpty(f"{error}: {raftq_command('queue seek', name, options=[*options, '--force'])}") from error
    print_result(
        as_json,
        _describe(result, name, subscription, dry_run=dry_run, force=force),
        name=name,
        subscription=subscription,
        repeated=result.repeated,
        skipped=result.skipped,
        dead=result.dead,
        offsets=[{"partition": each, "offset": offset} for each, offset in result.offsets.items()],
        fits=result.fits,
        dry_run=dry_run,
    )


def _describe(result: SeekResult, name: str, subscription: str, *, dry_run: bool, force: bool) -> str:
    gets, skips = ("would get", "skip") if dry_run else ("gets", "skips")
    dead = f", {counted(result.dead, 'dead letter')} among them," if result.dead else ""
    text = (
        f"{subscription} {gets} {counted(result.repeated, 'message')} of {name} again{dead} "
        f"and {skips} {counted(result.skipped, 'unfinished message')}"
    )
    if dry_run and result.skipped and not force:
        text += "; that needs --force"
    if not result.fits:
        text += "; that exceeds the queue's size limits, so it would be refused"
    return text
