"""`raftq queue consumers`: list who receives from a subscription, and what each one holds."""

from typing import Any, Final

from raftq.base.text.display import shortened
from raftq.base.text.durations import rounded_duration
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
)
from raftq.cli.framework.output import bytes_fields, print_json, print_text
from raftq.cli.framework.tables import print_table
from raftq.client.results import ConsumerInfo

_KEY_SHOWN_MAX: Final = 60


def consumers(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """List a subscription's consumers, with their messages in flight and the oldest of those.

    `age` runs from that message's publish, and `held` from its delivery.

    ```
    raftq queue consumers orders -s billing
    raftq queue consumers orders -s billing --json | jq -r 'select(.in_flight > 0) | .name'
    ```
    """
    found = with_client(servers, lambda client: client.consumers(name, subscription=subscription))
    if as_json:
        for each in found:
            print_json(_fields(each))
    elif found:
        print_table(("name", "in flight", "oldest", "key", "age", "held", "waiting", "process"), list(map(_row, found)))
    else:
        print_text(f"subscription {subscription!r} of queue {name!r} has no consumer")


def _fields(consumer: ConsumerInfo) -> dict[str, Any]:
    return {
        "name": consumer.name,
        "process": consumer.process,
        "in_flight": consumer.in_flight,
        "is_waiting": consumer.is_waiting,
        "oldest_position": consumer.oldest_position,
        **bytes_fields("oldest_key", consumer.oldest_key),
        "oldest_age": consumer.oldest_age,
        "oldest_held_for": consumer.oldest_held_for,
    }


def _row(consumer: ConsumerInfo) -> tuple[str | int, ...]:
    position = consumer.oldest_position
    key = (consumer.oldest_key or b"-").decode(errors="backslashreplace")
    return (
        consumer.name,
        consumer.in_flight,
        "/".join(map(str, position)) if position else "-",
        shortened(key, _KEY_SHOWN_MAX),
        _duration(consumer.oldest_age),
        _duration(consumer.oldest_held_for),
        "yes" if consumer.is_waiting else "no",
        "-" if consumer.process in {"", consumer.name} else consumer.process,
    )


def _duration(seconds: float | None) -> str:
    return "-" if seconds is None else rounded_duration(seconds)
