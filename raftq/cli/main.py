"""The commands together, and how an error ends one: a line on standard error, and a status."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import typer
from typer.core import TyperGroup

from raftq import __version__
from raftq.cli import demo, simulate
from raftq.cli.backup import commands as backup
from raftq.cli.bench import backup as bench_backup
from raftq.cli.bench import commands as bench
from raftq.cli.bench import compare
from raftq.cli.bench import fair as bench_fair
from raftq.cli.bench import features as bench_features
from raftq.cli.bench import move as bench_move
from raftq.cli.bench import standby as bench_standby
from raftq.cli.cluster import commands as cluster
from raftq.cli.framework import ignored, token_file
from raftq.cli.framework.declared import App
from raftq.cli.framework.options import wants_json
from raftq.cli.framework.output import print_failure
from raftq.cli.logs import audit, export, log, replay
from raftq.cli.messages import dead, send, worker
from raftq.cli.messages import receive as messages
from raftq.cli.queues import commands as queue
from raftq.cli.queues import subscriptions, top
from raftq.cli.replication import federation, mirror
from raftq.cli.security import tls, usage, users
from raftq.cli.servers import dev, gateway, node
from raftq.errors import RaftqError
from raftq.redaction import redact

FAILED = 1
INTERRUPTED = 130


@contextmanager
def _redacted_usage_errors() -> Iterator[None]:
    """Usage errors quote arguments. Their base class differs between versions of typer."""
    try:
        yield
    except Exception as error:
        usage_error: Any = error
        if hasattr(error, "format_message"):
            usage_error.message = redact(usage_error.message)
            context = getattr(error, "ctx", None)
            is_about_users = context is not None and context.command_path.split()[1:2] == ["user"]
            if is_about_users and "unexpected extra argument" in usage_error.message:
                usage_error.message = (
                    "Got unexpected extra arguments. A password is never an argument: "
                    "use --password-file or standard input."
                )
        raise


class Commands(TyperGroup):
    """The top of the command tree: what leaves it as an exception becomes a line and a status."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        tls.add_ca_option(self)
        token_file.add_option(self)
        ignored.watch(self)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with _redacted_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        try:
            with _redacted_usage_errors():
                return super().invoke(ctx)
        except BrokenPipeError:
            raise  # Whoever read the output has left: typer ends the process silently.
        except (RaftqError, OSError) as error:
            print_failure(error, as_json=wants_json(ctx))
            raise typer.Exit(FAILED) from error
        except KeyboardInterrupt:
            raise typer.Exit(INTERRUPTED) from None


app = App(
    name="raftq",
    cls=Commands,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",
    help="""Durable, auditable queues on a Raft-replicated log.

    Start a cluster on this machine, then use it from another terminal:

    ```
    raftq dev
    raftq queue create orders --partitions 4
    raftq send orders "hello"
    raftq receive orders
    ```

    Every command has --help with examples, and --json for scripts. Select the cluster with --url or
    RAFTQ_URL.

    Errors and warnings go to standard error. With --json an error has an `outcome`: "unknown" means that the
    request may have been applied, and "partial" that only the `sent` messages with a receipt were, or
    the promotions that were printed.

    Exit status: 0 success, 1 failure, 2 usage error (always plain text), 130 interrupted.
    """,
)


def _version(asked: bool) -> None:
    if asked:
        sys.stdout.write(f"raftq {__version__}\n")
        raise typer.Exit


@app.callback()
def program(
    version: bool = typer.Option(
        False, "--version", callback=_version, is_eager=True, help="Print the version."
    ),
) -> None:
    """Options of the program itself are handled where they are declared."""
    assert not version, "printed already"


app.command("dev")(dev.dev)
app.command("node")(node.node)
app.command("gateway")(gateway.gateway)
for verb in (
    subscriptions.subscribe,
    subscriptions.unsubscribe,
    subscriptions.cancel,
    subscriptions.cursors,
):
    queue.app.command()(verb)
app.add_typer(queue.app, name="queue")
app.command("send")(send.send)
app.command("receive")(messages.receive)
app.command("worker")(worker.worker)
app.command("tail")(messages.tail)
app.command("top")(top.top)
app.add_typer(dead.app, name="dead")
app.add_typer(cluster.app, name="cluster")
app.add_typer(federation.app, name="federation")
app.command("mirror")(mirror.mirror)
app.add_typer(backup.app, name="backup")
app.add_typer(tls.app, name="tls")
app.add_typer(users.app, name="user")
app.add_typer(users.quotas, name="quota")
app.command("usage")(usage.usage)
app.add_typer(log.app, name="log")
app.command("audit")(audit.audit)
app.command("export")(export.export)
app.command("replay")(replay.replay)
bench.app.command()(bench_features.features)
bench.app.command()(bench_move.move)
bench.app.command()(bench_backup.backup)
bench.app.command()(bench_standby.standby)
bench.app.command()(bench_fair.fair)
bench.app.command()(compare.compare)
app.add_typer(bench.app, name="bench")
app.command("simulate")(simulate.simulate)
app.command("demo")(demo.demo)


def run() -> NoReturn:
    """The program."""
    app(prog_name="raftq")
    raise AssertionError("the command line ends by itself")
