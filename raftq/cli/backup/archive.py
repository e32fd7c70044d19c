"""`raftq archive`: copy a running cluster's Raft logs to a directory or bucket (a log archive).

This module parses the options, shows progress and handles signals. `raftq.archive` does the copying.

An archive stores and deletes each Raft log in intervals: ranges of consecutive entries. `--keep-for` deletes those
that are older than a duration. `--dry-run` previews that, and the user is asked before most of an archive is deleted.
"""

import asyncio
import os
import signal
from contextlib import nullcontext
from functools import partial
from typing import Annotated, Final

import typer

from raftq.archive.archiver import Archiver, ArchiverProcess, check_keep_for
from raftq.archive.chain import read_chain
from raftq.archive.progress_metrics import ArchiveCollector, ArchiveStats
from raftq.archive.pruning import PrunePreview, preview
from raftq.archive.repository import ArchiveRepository
from raftq.archive.rounds import ArchiverOptions
from raftq.base.env import loop
from raftq.base.env.clock import RealClock
from raftq.base.env.process import pid_namespace
from raftq.base.env.service_output import buffer_output
from raftq.base.env.signals import stop_on_signal, survive_hangup
from raftq.base.limits import MIB, SECOND
from raftq.base.task_groups import race
from raftq.base.text.parsing import parse_duration_with_unit
from raftq.base.text.quantities import counted
from raftq.cli.backup.backup import Destination, open_destination
from raftq.cli.backup.passphrases import PassphraseOption, new_passphrase
from raftq.cli.framework.connect import advised
from raftq.cli.framework.metrics_port import MetricsOption, serving_metrics
from raftq.cli.framework.output import iso, print_note, print_result, print_warning
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.queues.queue import can_ask
from raftq.copies.backup.store import Store
from raftq.errors import InvalidArgument
from raftq.past.cluster import Cluster

_LAST_ROUND_SECONDS: Final = 5
_SHUTDOWN_SECONDS: Final = 10


def parse_keep_for(text: str) -> float:
    """Return the duration in seconds. Raises: InvalidArgument."""
    seconds = parse_duration_with_unit(text, "--keep-for")
    check_keep_for(seconds)
    return seconds


def _preview(store: Store, keep_seconds: float) -> PrunePreview:
    contents = read_chain(ArchiveRepository(store)).contents()
    return preview(contents, RealClock().wall() - int(keep_seconds * SECOND))


def _describe(store: Store, found: PrunePreview) -> str:
    text = (
        f"--keep-for would delete {found.intervals:,} of {counted(found.all_intervals, 'interval', grouped=True)} "
        f"({found.bytes / MIB:.1f} of {found.all_bytes / MIB:.1f} MiB) from {store}"
    )
    return text + (f", with entries up to {iso(found.until / SECOND)}" if found.until else "")


def show_preview(store: Store, keep_seconds: float, *, as_json: bool) -> None:
    """Print what `--keep-for` would delete.

    Raises: InvalidArgument if the store is not a log archive.
    """
    if not ArchiveRepository(store).exists():
        raise InvalidArgument(f"{store} is not a log archive; check the DEST")
    found = _preview(store, keep_seconds)
    print_result(
        as_json,
        _describe(store, found),
        archive=str(store),
        dry_run=True,
        pruned=found.intervals,
        pruned_bytes=found.bytes,
        pruned_until=iso(found.until / SECOND) if found.until else None,
        intervals=found.all_intervals,
    )


def confirm_large_prune(store: Store, keep_seconds: float) -> None:
    """Ask the user for confirmation if `--keep-for` would delete most of the archive.

    Raises: InvalidArgument if the user declines.
    """
    found = _preview(store, keep_seconds)
    if found.is_most:
        print_note(_describe(store, found))
        if not typer.confirm("Delete them?", err=True):
            raise InvalidArgument("not confirmed; nothing was archived or deleted")


def archive(
    destination: Destination,
    follow: Annotated[bool, typer.Option("--follow", help="Keep copying until stopped.")] = False,
    keep_for: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Delete history older than this, such as 90d. Default: never."),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show what --keep-for would delete, and change nothing.")
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask before --keep-for deletes most of the archive.")
    ] = False,
    accept_relocation: Annotated[
        bool,
        typer.Option(
            "--accept-relocation",
            help="Continue the archive with a relocated copy of its cluster, which replaces the original.",
        ),
    ] = False,
    begin_again: Annotated[
        bool,
        typer.Option(
            "--begin-again", help="Begin a new archive in an empty DEST at which the cluster has had one before."
        ),
    ] = False,
    passphrase_file: PassphraseOption = None,
    users: Annotated[
        bool, typer.Option(help="Copy the metadata group's log, which has the users' credentials.")
    ] = True,
    metrics: MetricsOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Copy every group's committed log to a log archive, for audits and history beyond retention.

    Each run continues where the last one stopped. It needs the audit permission. A passphrase encrypts
    the users' credentials. S3 needs one, or --no-users, if the cluster has users.

    ```
    raftq archive /archives/raftq --url raftq://n1:7400
    raftq archive s3://archives/raftq --follow --keep-for 90d --metrics 127.0.0.1:9401
    raftq archive /archives/raftq --keep-for 30d --dry-run
    ```
    """
    store = open_destination(destination)
    try:
        keep_seconds = None if keep_for is None else parse_keep_for(keep_for)
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from None
    if keep_seconds is None:
        if dry_run:
            raise typer.BadParameter("--dry-run shows what --keep-for would delete; give that too")
    elif dry_run:
        show_preview(store, keep_seconds, as_json=as_json)
        return
    elif not yes and can_ask():
        confirm_large_prune(store, keep_seconds)
    job = Archiver(
        partial(Cluster, servers.url, timeout=servers.timeout),
        store,
        ArchiverOptions(
            follow=follow,
            keep_for=keep_seconds,
            passphrase=new_passphrase(passphrase_file, as_json=as_json),
            with_users=users,
            accept_relocation=accept_relocation,
            begin_again=begin_again,
        ),
        clock=RealClock(),
        process=ArchiverProcess(pid_namespace=pid_namespace(), pid=os.getpid()),
        warn=partial(print_warning, as_json=as_json),
    )
    if follow:
        survive_hangup()
    buffer_output(stdout=follow)
    with advised():  # Errors get advice for the command line.
        loop.run(_run(job, metrics, follow=follow))
    _show_result(store, job.stats, as_json=as_json)


def _show_result(store: Store, stats: ArchiveStats, *, as_json: bool) -> None:
    until = iso(stats.until / SECOND) if stats.until else None
    text = (
        f"archived {counted(stats.entries, 'entry', 'entries', grouped=True)} ({stats.bytes / MIB:.1f} MiB) of "
        f"{counted(stats.groups, 'group')} to {store}"
    )
    text += f", up to {until}" if until else ""
    # An interval, the unit of pruning, is a snapshot and the entries after it.
    text += f"; pruned {counted(stats.pruned, 'interval', grouped=True)}" if stats.pruned else ""
    counts = {name: getattr(stats, name) for name in ("groups", "entries", "bytes", "gaps", "pruned")}
    print_result(as_json, text, archive=str(store), until=until, **counts)


async def _run(job: Archiver, metrics: str | None, *, follow: bool) -> None:
    """Run the archiver with a progress bar. After a stop signal, it gets a few seconds for its last round."""

    async def give_up() -> None:
        await job.stopping.wait()
        await asyncio.sleep(_LAST_ROUND_SECONDS)

    async def report() -> None:
        with ProgressBar() as progress:
            progress.phase("archiving")
            while True:
                await asyncio.sleep(1)
                progress.advance(job.stats.entries, "entries")

    numbers = (signal.SIGTERM,) if follow else ()
    async with serving_metrics(metrics, ArchiveCollector(job.stats)) if metrics else nullcontext():
        with stop_on_signal(job.stopping.set, seconds=_SHUTDOWN_SECONDS, numbers=numbers):
            await race([job.run, report, give_up])
