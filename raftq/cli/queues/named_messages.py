"""The `raftq queue` commands that take the names of individual messages.

`status` shows their current state, such as ready, in flight or acked. `skip` and `redeliver` change them in one
subscription.
"""

from dataclasses import asdict
from typing import Literal

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.message_outcomes import EXPLANATIONS, SUCCESSES
from raftq.base.text.quantities import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.message_names import MessagesArgument, find_messages, read_names
from raftq.cli.framework.output import print_json, print_result
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
)
from raftq.cli.framework.tables import print_table
from raftq.client.administration.chosen_messages import NamedMessage
from raftq.client.client import AsyncClient
from raftq.client.results import ChangedMessages, MessageStatus
from raftq.errors import InvalidArgument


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


def skip(
    name: QueueArgument,
    positions: MessagesArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Make messages dead letters of one subscription, so that their keys go on.

    One in flight becomes a dead letter when its delivery ends. The command fails if a message cannot be skipped.

    ```
    raftq queue skip orders 0/17 -s billing
    raftq queue skip orders 0/17 2/5 -s billing --json
    ```
    """
    _change("skip", name, positions, subscription, servers, as_json=as_json)


def redeliver(
    name: QueueArgument,
    positions: MessagesArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Give one subscription messages again: its dead letters, or any that a log retains.

    One in flight comes again when its delivery ends. The command fails if a message cannot be delivered again.

    ```
    raftq queue redeliver orders 0/17 -s billing
    raftq queue redeliver orders 0/17 2/5 -s billing --json
    ```
    """
    _change("redeliver", name, positions, subscription, servers, as_json=as_json)


def _change(
    verb: Literal["skip", "redeliver"],
    name: str,
    positions: list[str],
    subscription: str,
    servers: ServerOptions,
    *,
    as_json: bool,
) -> None:
    names = read_names(positions)

    async def change(client: AsyncClient) -> tuple[list[NamedMessage], ChangedMessages]:
        chosen = await find_messages(client, name, names)
        method = client.skip if verb == "skip" else client.redeliver
        return chosen, await method(name, chosen, subscription=subscription)

    chosen, changed = with_client(servers, change)
    refused = []
    for (partition, offset, *_), outcome in zip(chosen, changed.outcomes, strict=True):
        text = f"{partition}/{offset}: {EXPLANATIONS[outcome]}"
        if outcome not in SUCCESSES:
            refused.append(text)
        if as_json or outcome in SUCCESSES:
            fields = {"name": name, "subscription": subscription, "partition": partition, "offset": offset}
            print_result(as_json, text, **fields, outcome=outcome)
    if refused:
        what = f"{counted(len(refused), 'message')} for subscription {subscription!r}"
        raise InvalidArgument(f"cannot {verb} {what}. {'. '.join(refused)}")
