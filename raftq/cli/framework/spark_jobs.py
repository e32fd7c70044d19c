"""Options, progress and error handling shared by the commands that read recorded logs with Spark."""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftq.cli.framework.progress_bars import ProgressBar
from raftq.errors import NotInstalled, RaftqError

if TYPE_CHECKING:
    from raftq.spark.pipeline.recordings.recording_sources import Source

DEFAULT_MASTER: Final = "local[*,3]"
SOURCE_HELP: Final = (
    "Data directories (or their parent), a log archive, an export, a backup, or a cluster's raftq:// URL."
)

MasterOption = Annotated[
    str, typer.Option(help="Spark master: local[CORES,ATTEMPTS], or a URL like spark://HOST:7077.")
]
QueuesOption = Annotated[
    list[str] | None, typer.Option("--queue", "-q", help="Only this queue; may be repeated. Default: every queue.")
]
BackupOption = Annotated[
    str | None, typer.Option("--backup", metavar="ID", help="Which backup to read in a DEST; default: the newest.")
]
SinceOption = Annotated[
    str | None,
    typer.Option(metavar="TIME", help="For a log archive: begin at this log time, or this long ago, like 24h."),
]
UntilOption = Annotated[str | None, typer.Option(metavar="TIME", help="For a log archive: end before this log time.")]
AllowGapsOption = Annotated[
    bool, typer.Option("--allow-gaps", help="Continue past offsets that are missing from the source.")
]


@contextmanager
def spark_errors() -> Iterator[None]:
    """Turn a missing extra or a failure of Spark into an error that the command line prints."""
    from raftq.spark.java import SparkUnavailableError  # noqa: PLC0415
    from raftq.spark.session import SparkQueryError, missing_package  # noqa: PLC0415

    try:
        yield
    except ModuleNotFoundError as error:
        raise NotInstalled(str(missing_package(error))) from error
    except SparkUnavailableError as error:
        raise NotInstalled(str(error)) from error
    except SparkQueryError as error:
        lines = [line for line in str(error).splitlines() if line and not line[0].isspace()]
        raise RaftqError(f"Spark failed: {' '.join(lines[:6])}", outcome="unknown") from error


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Keep the garbage collector off what the block imports. Its visits would be a tenth of a small job."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


def steps(progress: ProgressBar) -> Callable[[str, int, int | None], None]:
    """Show a job's progress, with a new phase whenever its description changes."""
    current = ""

    def step(text: str, done: int, total: int | None) -> None:
        nonlocal current
        if text != current:
            current = text
            progress.phase(text, total=total)
        progress.advance(done, "")

    return step


def read_source(
    given: list[str] | None, timeout: float, *, default_url: str = "", backup: str | None = None
) -> "Source":
    """Turn the SOURCE arguments into a backup, a connection to a cluster, or a list of paths."""
    from raftq.spark.cluster_connection import Connection  # noqa: PLC0415
    from raftq.spark.pipeline.recordings.recording_sources import backup_at  # noqa: PLC0415
    from raftq.spark.source_paths import is_url  # noqa: PLC0415

    if backup is not None and (found := backup_at(given or (), backup)):
        return found
    if not given:
        return Connection.resolve(default_url, timeout=timeout)
    if len(given) == 1 and is_url(given[0]):
        return Connection.resolve(given[0], timeout=timeout)
    return given
