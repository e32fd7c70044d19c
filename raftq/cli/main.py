"""The root of the `raftq` command tree. It turns any error into one line of output and an exit status."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, NoReturn

import typer
from typer.core import TyperCommand

from raftq import __version__
from raftq.base.env.stdio import finish_output, prepare_streams
from raftq.base.journal import is_journal
from raftq.base.redaction import redact
from raftq.cli.framework.conversion import CommandGroup
from raftq.cli.framework.output import print_error, print_failure, wants_json
from raftq.cli.registry import COMMANDS, HELP_SECTIONS, LazyCommands
from raftq.errors import RaftqError

FAILED = 1
INTERRUPTED = 130


@contextmanager
def _redacted_usage_errors() -> Iterator[None]:
    """Remove secrets from usage errors, which quote the arguments.

    The errors are recognized by an attribute, because their base class differs between versions of typer.
    """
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
            if is_journal():  # typer's own report has no priority.
                print_error("UsageError", usage_error.format_message())
        raise


class RootGroup(CommandGroup):
    """The top-level command group, `raftq`. It imports a command only when that command runs."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands: Any = LazyCommands(COMMANDS)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """List the commands by their summaries, without loading them."""
        commands = self.commands
        self.commands = {
            name: TyperCommand(name, help=COMMANDS[name].summary, rich_help_panel=heading)
            for heading, names in HELP_SECTIONS.items()
            for name in names
        }
        try:
            super().format_help(ctx, formatter)
        finally:
            self.commands = commands

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with _redacted_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        try:
            with _redacted_usage_errors():
                return super().invoke(ctx)
        except BrokenPipeError:
            raise  # The reader closed the pipe: typer exits silently.
        except (RaftqError, OSError) as error:
            print_failure(error, as_json=wants_json(ctx))
            raise typer.Exit(FAILED) from error
        except KeyboardInterrupt:
            raise typer.Exit(INTERRUPTED) from None


app = typer.Typer(
    name="raftq",
    cls=RootGroup,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",
    epilog="For developers of raftq: `raftq simulate`.",
    help="""Durable, auditable queues on a Raft-replicated log.

    Start a cluster on this machine, then use it from another terminal:

    ```
    raftq dev
    raftq queue create orders --partitions 4
    raftq send orders "hello"
    raftq receive orders
    ```

    For the dashboard, install the extra `gateway`, start with `raftq dev --gateway`, and open
    http://127.0.0.1:9324/ui. For any other cluster, `raftq gateway` serves it.

    Every command has --help with examples, and --json for scripts. Select the cluster with --url or
    RAFTQ_URL; the default is that of `raftq dev`.

    Errors and warnings go to standard error. With --json an error has an `outcome`: "unknown" means that the
    request may have been applied, and "partial" that only the `sent` messages with a receipt were, or
    the promotions that were printed.

    Exit status: 0 success, 1 failure, 2 usage error (always plain text), 130 interrupted.
    If the reader of its output leaves, a command stops silently with status 1, but servers, `send`
    and `mirror` carry on.
    """,
)


def _version(asked: bool) -> None:
    if asked:
        sys.stdout.write(f"raftq {__version__}\n")
        raise typer.Exit


@app.callback()
def program(
    version: bool = typer.Option(False, "--version", callback=_version, is_eager=True, help="Print the version."),
) -> None:
    """Declares --version, which its callback handles."""
    assert not version, "printed already"


def run() -> NoReturn:
    """Run the command line of this process, and exit."""
    prepare_streams()
    try:
        try:
            app(prog_name="raftq")
        except SystemExit as ending:
            # A command that failed has reported its error already.
            with suppress(OSError) if ending.code else nullcontext():
                finish_output()
            raise
    except OSError as error:
        with suppress(OSError):
            finish_output()
        if not isinstance(error, BrokenPipeError):
            print_failure(error, as_json=False)
        sys.exit(FAILED)
    raise AssertionError("the command line ends by itself")
