"""`raftq bench move`: how fast a partition moves, and what its clients notice."""

import shutil
import tempfile
from typing import Annotated, Final

import typer

from raftq.bench import moves
from raftq.bench.metering import Row
from raftq.bench.results import NODES
from raftq.cli.bench.commands import cleaning_up, progress_bar
from raftq.cli.framework.options import SIZE, JsonOption
from raftq.cli.framework.output import print_json
from raftq.cli.framework.tables import print_table
from raftq.env import loop
from raftq.limits import DISK_PRESSED_BYTES, MAX_MESSAGE_BYTES

_MESSAGE_BYTES_MIN: Final = 10


def move(
    size: Annotated[
        int, typer.Option(**SIZE, help="Bytes of messages in the partition.", show_default="2GB")
    ] = 2_000_000_000,
    message_size: Annotated[int, typer.Option(**SIZE, help="Bytes per message.")] = 1_024,
    as_json: JsonOption = False,
) -> None:
    """Measure moving a partition to another group under a running producer and consumer.

    Three local nodes are started in the temporary directory, which needs room for six times --size.
    The pause is a client's longest time without a completed request.

        raftq bench move
        raftq bench move --size 200MB --message-size 100 --json
    """
    check_sizes(size, message_size, copies=2 * NODES)
    with cleaning_up(), progress_bar() as progress:
        progress.add_task("move", total=1)
        row = loop.run(moves.measure(size, message_size))
    if as_json:
        print_json(row)
    else:
        print_table(["measure", "result", "target", "met"], _against_targets(row))


def check_sizes(size: int, message_size: int, *, copies: int) -> None:
    """Raises: typer.BadParameter, also if the temporary directory cannot hold the copies."""
    if not _MESSAGE_BYTES_MIN <= message_size <= min(size, MAX_MESSAGE_BYTES):
        raise typer.BadParameter(
            f"--message-size is {_MESSAGE_BYTES_MIN} to {MAX_MESSAGE_BYTES} bytes, and at most --size"
        )
    check_room(copies * size, "--size")


def check_room(size: int, option: str) -> None:
    """Raises: typer.BadParameter if the temporary directory cannot hold `size` bytes."""
    directory = tempfile.gettempdir()
    needed, free = size + DISK_PRESSED_BYTES, shutil.disk_usage(directory).free
    if needed > free:
        raise typer.BadParameter(
            f"this needs {needed / 1e9:.1f} GB, and {directory} has {free / 1e9:.1f} GB free; "
            f"lower {option} or set TMPDIR"
        )


def _against_targets(row: Row) -> list[list[str]]:
    speed, memory = row["megabytes_per_second"], row["extra_rss_megabytes"]
    pause = max(row["producer_pause_ms"], row["consumer_pause_ms"])
    fast, brief = moves.TARGET_MEGABYTES_PER_SECOND, moves.TARGET_PAUSE_MS
    small = moves.TARGET_EXTRA_MEGABYTES
    lines = [
        ("MB/s", speed, f">= {fast}", speed >= fast),
        ("longest pause, ms", pause, f"< {brief}", pause < brief),
        ("client errors", row["client_errors"], "0", not row["client_errors"]),
        ("skipped or repeated", row["skipped_or_repeated"], "0", not row["skipped_or_repeated"]),
        ("extra memory, MB", memory, f"< {small}", memory < small),
    ]
    return [
        [name, f"{value:,}", target, "yes" if met else "no"] for name, value, target, met in lines
    ]
