"""`raftq queue pause`, `resume` and `keys`: stop and restart a queue's deliveries, and list backlogs by key."""

from typing import Annotated, Final

import typer

from raftq.base.limits import MAX_LISTED_KEYS
from raftq.base.text.commands import queue_command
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
from raftq.client.results import KeyBacklog

_SHOWN_MAX: Final = 60
"""The most characters of a key in the table. JSON has the whole key."""


def pause(name: QueueArgument, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Stop a queue's deliveries. Sends go on, and delivered messages can still be settled.

    ```
    raftq queue pause orders
    ```
    """
    with_client(servers, lambda client: client.pause_queue(name))
    text = f"paused {name}; to deliver again: {queue_command('resume', name)}"
    print_result(as_json, text, name=name, paused=True)


def resume(name: QueueArgument, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Let a paused queue deliver again.

    ```
    raftq queue resume orders
    ```
    """
    with_client(servers, lambda client: client.resume_queue(name))
    print_result(as_json, f"resumed {name}", name=name, paused=False)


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
    return text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."
