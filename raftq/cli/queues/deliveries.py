"""`raftq queue pause`, `resume` and `keys`: stop and restart a queue's deliveries, and list backlogs by key."""

from contextlib import suppress
from typing import Annotated, Final

import typer

from raftq.base.limits import MAX_LISTED_KEYS
from raftq.base.text.commands import queue_command
from raftq.base.text.display import shortened
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
)
from raftq.cli.framework.output import print_json, print_result, print_text
from raftq.cli.framework.tables import print_table
from raftq.client.client import AsyncClient
from raftq.client.results import KeyBacklog
from raftq.errors import RaftqError

_SHOWN_MAX: Final = 60
"""The most characters of a key in the table. JSON has the whole key."""


_OnlyOption = Annotated[str | None, typer.Option("--subscription", "-s", help="Only this subscription.")]


def pause(
    name: QueueArgument,
    subscription: _OnlyOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Stop the deliveries of a queue or a subscription. Sends go on, and delivered messages can still be settled.

    ```
    raftq queue pause orders
    raftq queue pause orders -s billing
    ```
    """
    with_client(servers, lambda client: client.pause_queue(name, subscription=subscription))
    if subscription is None:
        text = f"paused {name}; to deliver again: {queue_command('resume', name)}"
        print_result(as_json, text, name=name, paused=True)
        return
    resume_it = queue_command("resume", name, "--subscription", subscription)
    text = f"paused {subscription} of {name}; to deliver again: {resume_it}"
    print_result(as_json, text, name=name, subscription=subscription, paused=True)


def resume(
    name: QueueArgument,
    subscription: _OnlyOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """End the pause of a queue or a subscription. A subscription delivers only if neither is paused.

    ```
    raftq queue resume orders
    raftq queue resume orders -s billing
    ```
    """
    if subscription is None:
        paused = with_client(servers, lambda client: _resume_queue(client, name))
        lines = [f"resumed {name}"]
        for each in paused:
            resume_it = queue_command("resume", name, "--subscription", each)
            lines.append(f"{each} has a pause of its own; to deliver again: {resume_it}")
        fields = {"paused_subscriptions": paused} if paused else {}
        print_result(as_json, "\n".join(lines), name=name, paused=False, **fields)
        return
    queue = with_client(servers, lambda client: client.resume_queue(name, subscription=subscription))
    text = f"resumed {subscription} of {name}"
    is_queue_paused = bool(queue.config.get("paused"))
    if is_queue_paused:
        text += f", but the whole queue is paused; to deliver again: {queue_command('resume', name)}"
    print_result(as_json, text, name=name, subscription=subscription, paused=False, queue_paused=is_queue_paused)


async def _resume_queue(client: AsyncClient, name: str) -> list[str]:
    """Resume the queue, and return the subscriptions that are known to stay paused."""
    await client.resume_queue(name)
    with suppress(RaftqError):
        policies = (await client.describe_queue(name)).policies
        return sorted(each for each, policy in policies.items() if policy.get("paused"))
    return []


def keys(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    limit: Annotated[int, typer.Option(min=1, max=MAX_LISTED_KEYS, help="The most keys to show.")] = 10,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """List the keys with the largest backlogs, in a queue that is fair or has a limit per key.

    ```
    raftq queue keys orders
    raftq queue keys orders --limit 1 --json | jq -r .key
    ```
    """
    found = with_client(servers, lambda client: client.largest_keys(name, subscription=subscription, limit=limit))
    if as_json:
        for each in found:
            counts = {"ready": each.ready, "in_flight": each.in_flight}
            print_json({"key": _text(each), "key_hash": f"{each.key_hash:016x}", **counts})
    elif found:
        rows = [(_label(each), each.ready, each.in_flight) for each in found]
        print_table(("key", "ready", "in flight"), rows)
    else:
        print_text("no key has a backlog, or the queue is neither fair nor limited per key")


def _text(backlog: KeyBacklog) -> str | None:
    return None if backlog.key is None else backlog.key.decode(errors="backslashreplace")


def _label(backlog: KeyBacklog) -> str:
    if (text := _text(backlog)) is None:
        return f"(hash {backlog.key_hash:016x})" if backlog.key_hash else "(no key)"
    return shortened(text, _SHOWN_MAX)
