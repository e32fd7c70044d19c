"""`raftq queue status`: what has become of single messages."""

from dataclasses import asdict
from typing import Annotated

import typer

from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import (
    DEFAULT_SERVERS,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
    read_positions,
)
from raftq.cli.framework.output import print_json
from raftq.cli.framework.tables import print_table
from raftq.client.results import DEFAULT_SUBSCRIPTION


def status(
    name: QueueArgument,
    positions: Annotated[
        list[str],
        typer.Argument(
            metavar="PARTITION/OFFSET...", help="Positions of the messages, from their receipts."
        ),
    ],
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show whether messages are delayed, ready, in flight, acked, dead or discarded.

    A message whose outcome raftq has forgotten is unknown.

    ```
    raftq queue status orders 0/17 2/5
    raftq queue status orders 0/17 --json | jq -r .state
    ```
    """
    chosen = read_positions(positions)
    statuses = with_client(
        servers, lambda client: client.message_status(name, chosen, subscription=subscription)
    )
    rows = []
    for (partition, offset), found in zip(chosen, statuses, strict=True):
        if as_json:
            print_json({"partition": partition, "offset": offset, **asdict(found)})
        deliveries = found.delivery_count or ""
        rows.append((f"{partition}/{offset}", found.state, deliveries, found.reason, found.error))
    if not as_json:
        print_table(("message", "state", "deliveries", "reason", "last error"), rows)
