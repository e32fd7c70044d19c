"""`raftq queue status`: show the current state of individual messages, such as ready, in flight or acked."""

from dataclasses import asdict

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.message_names import MessagesArgument, find_messages, read_names
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions, SubscriptionOption
from raftq.cli.framework.output import print_json
from raftq.cli.framework.tables import print_table
from raftq.client.administration.positions import NamedMessage
from raftq.client.client import AsyncClient
from raftq.client.results import MessageStatus


def status(
    name: QueueArgument,
    positions: MessagesArgument,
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
    names = read_names(positions)

    async def look_up(client: AsyncClient) -> list[tuple[NamedMessage, MessageStatus]]:
        chosen = await find_messages(client, name, names)
        statuses = await client.message_status(name, chosen, subscription=subscription)
        return list(zip(chosen, statuses, strict=True))

    rows = []
    for (partition, offset, *_), found in with_client(servers, look_up):
        if as_json:
            print_json({"partition": partition, "offset": offset, **asdict(found)})
        deliveries = found.delivery_count or ""
        rows.append((f"{partition}/{offset}", found.state, deliveries, found.reason, found.error))
    if not as_json:
        print_table(("message", "state", "deliveries", "reason", "last error"), rows)
