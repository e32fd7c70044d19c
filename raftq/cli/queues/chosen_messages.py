"""`raftq queue skip` and `raftq queue redeliver`: change chosen messages in one subscription."""

from typing import Literal

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.message_outcomes import EXPLANATIONS, SUCCESSES
from raftq.base.text.plurals import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.message_names import MessagesArgument, find_messages, read_names
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions, SubscriptionOption
from raftq.cli.framework.output import print_result
from raftq.client.administration.positions import NamedMessage
from raftq.client.client import AsyncClient
from raftq.client.results import ChangedMessages
from raftq.errors import InvalidArgument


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
