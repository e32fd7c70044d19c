"""`raftq archive`: copy a running cluster's logs to a log archive."""

import asyncio
import os
import signal
from contextlib import nullcontext
from functools import partial
from typing import Annotated, Final

import typer

from raftq.archive.archiver import Archiver
from raftq.archive.metrics import ArchiveCollector
from raftq.archive.rounds import Options
from raftq.cli.backup.commands import Destination
from raftq.cli.backup.passphrases import PassphraseOption, new_passphrase
from raftq.cli.framework.connect import advised
from raftq.cli.framework.metrics_port import MetricsOption, serving_metrics
from raftq.cli.framework.options import DEFAULT_SERVERS, DURATION, JsonOption, ServerOptions
from raftq.cli.framework.output import iso, print_result, print_warning
from raftq.cli.framework.progress import ProgressBar
from raftq.env import loop
from raftq.env.clock import RealClock
from raftq.env.process import pid_namespace
from raftq.env.signals import stop_on_signal, survive_hangup
from raftq.env.stdio import survive_broken_pipe
from raftq.env.stores import open_store
from raftq.errors import InvalidArgument
from raftq.federation.receiving import race
from raftq.limits import MIB, SECOND
from raftq.past.cluster import Cluster

_LAST_ROUND_SECONDS: Final = 5
_SHUTDOWN_SECONDS: Final = 10


def archive(
    destination: Destination,
    follow: Annotated[bool, typer.Option("--follow", help="Keep copying until stopped.")] = False,
    keep_for: Annotated[
        float | None,
        typer.Option(
            **DURATION, help="Delete history older than this, such as 90d. Default: never."
        ),
    ] = None,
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
    ```
    """
    passphrase = new_passphrase(passphrase_file, as_json=as_json)
    try:
        job = Archiver(
            partial(Cluster, servers.url, timeout=servers.timeout),
            store := open_store(destination),
            Options(follow, keep_for, passphrase, users),
            clock=RealClock(),
            process=(pid_namespace(), os.getpid()),
            warn=partial(print_warning, as_json=as_json),
        )
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from None
    if follow:
        survive_hangup()
        survive_broken_pipe()
    with advised():
        loop.run(_run(job, metrics, follow=follow))
    stats = job.stats
    until = iso(stats.until / SECOND) if stats.until else None
    text = f"archived {stats.entries:,} entries ({stats.bytes / MIB:.1f} MiB) of {stats.groups} groups to {store}"
    text += f", up to {until}" if until else ""
    text += f"; pruned {stats.pruned:,} intervals" if stats.pruned else ""
    counts = {
        name: getattr(stats, name) for name in ("groups", "entries", "bytes", "gaps", "pruned")
    }
    print_result(as_json, text, archive=str(store), until=until, **counts)


async def _run(job: Archiver, metrics: str | None, *, follow: bool) -> None:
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
