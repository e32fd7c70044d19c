"""`raftq bench standby`: how far a standby lags behind its primary."""

from typing import Annotated

import typer

from raftq.cli.bench.commands import cleaning_up, progress_bar
from raftq.cli.framework.options import SIZE, JsonOption
from raftq.cli.framework.output import print_json
from raftq.cli.framework.tables import print_table
from raftq.env import loop
from raftq.limits import DEFAULT_MESSAGE_BYTES


def standby(
    seconds: Annotated[float, typer.Option(min=1, help="How long to measure.")] = 20,
    rate: Annotated[int, typer.Option(min=1, help="Messages per second.")] = 5_000,
    message_size: Annotated[int, typer.Option(**SIZE, help="Bytes per message.")] = 1_024,
    delayed: Annotated[int, typer.Option(min=0, help="Delayed messages in the queue.")] = 0,
    as_json: JsonOption = False,
) -> None:
    """Measure a standby's lag under a running producer and consumer, and its promotion.

    Two local clusters of three nodes are started in the temporary directory.

        raftq bench standby
        raftq bench standby --delayed 100000 --json
    """
    from raftq.bench.standby import TARGET_LAG_SECONDS, measure  # noqa: PLC0415

    if message_size > DEFAULT_MESSAGE_BYTES:
        raise typer.BadParameter(f"--message-size is at most {DEFAULT_MESSAGE_BYTES} bytes")
    with cleaning_up(), progress_bar() as progress:
        progress.add_task("standby", total=1)
        row = loop.run(measure(seconds, rate, message_size, delayed))
    if as_json:
        print_json(row)
        return
    lag, differing = row["lag_max_seconds"], row["differing_messages"]
    met = {True: "yes", False: "no"}
    print_table(
        ["measure", "result", "target", "met"],
        [
            ("messages/s", f"{row['messages_per_second']:,}", "", ""),
            ("median lag, s", row["lag_median_seconds"], "", ""),
            ("largest lag, s", lag, f"< {TARGET_LAG_SECONDS}", met[lag < TARGET_LAG_SECONDS]),
            ("ack p99, ms", row["ack_p99_ms"], "", ""),
            ("promotion, s", row["promotion_seconds"], "", ""),
            ("differing messages", differing, "0", met[not differing]),
        ],
    )
