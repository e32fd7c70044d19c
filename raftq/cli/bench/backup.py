"""`raftq bench backup`: how fast a backup and a restore are, and what senders notice."""

from typing import Annotated

import typer

from raftq.bench import backups
from raftq.bench.metering import Row
from raftq.bench.results import NODES
from raftq.cli.bench.commands import cleaning_up, progress_bar
from raftq.cli.bench.move import check_sizes
from raftq.cli.framework.options import SIZE, JsonOption
from raftq.cli.framework.output import print_json
from raftq.cli.framework.tables import print_table
from raftq.env import loop


def backup(
    size: Annotated[
        int, typer.Option(**SIZE, help="Bytes of messages in the queue.", show_default="1GB")
    ] = 1_000_000_000,
    message_size: Annotated[int, typer.Option(**SIZE, help="Bytes per message.")] = 1_024,
    partitions: Annotated[int, typer.Option(min=1, max=64, help="Partitions of the queue.")] = 3,
    as_json: JsonOption = False,
) -> None:
    """Measure the speed and memory of a backup and a restore, and a sender's p99 during the backup.

    Three local nodes are started in the temporary directory, which needs room for seven times --size.
    The sender sends 500 messages a second. Each command's time includes its start.

        raftq bench backup
        raftq bench backup --size 10GB --partitions 1 --json
    """
    check_sizes(size, message_size, copies=2 * NODES + 1)
    with cleaning_up(), progress_bar() as progress:
        progress.add_task("backup", total=1)
        row = loop.run(backups.measure(size, message_size, partitions))
    if as_json:
        print_json(row)
    else:
        print_table(["measure", "result", "target", "met"], _against_targets(row))


def _against_targets(row: Row) -> list[list[str]]:
    fast, small = backups.TARGET_MEGABYTES_PER_SECOND, backups.TARGET_MEGABYTES
    lines = []
    for name in "backup", "restore":
        speed, memory = row[f"{name}_megabytes_per_second"], row[f"{name}_rss_megabytes"]
        lines += [
            (f"{name}, MB/s", f"{speed:,}", f">= {fast}", speed >= fast),
            (f"{name}, peak memory, MB", f"{memory:,}", f"<= {small}", memory <= small),
        ]
    ratio, most, errors = row["p99_ratio"], backups.TARGET_P99_RATIO, row["client_errors"]
    latency = f"{row['p99_during_backup_ms']:,} ms / {row['p99_ms']:,} ms = {ratio:,}"
    lines += [
        ("send p99, with / without a backup", latency, f"<= {most}", ratio <= most),
        ("client errors", f"{errors:,}", "0", not errors),
    ]
    return [[name, value, target, "yes" if met else "no"] for name, value, target, met in lines]
