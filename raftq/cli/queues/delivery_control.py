"""The `raftq queue` commands that watch and control a queue's deliveries.

`pause` and `resume` stop and restart them, and `seek` moves one subscription of a log back or forth. `keys` lists
backlogs by key. `consumers` lists who receives from a subscription, and what each one holds.
"""

from contextlib import suppress
from typing import Annotated, Any, Final

import typer

from raftq.base.limits import MAX_LISTED_KEYS
from raftq.base.text.display import shortened
from raftq.base.text.quantities import counted, rounded_duration
from raftq.base.text.shell_commands import queue_command, raftq_command
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import bytes_fields, print_json, print_result, print_text
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
)
from raftq.cli.framework.tables import print_table
from raftq.client.client import AsyncClient
from raftq.client.results import ConsumerInfo, KeyBacklog, SeekResult
from raftq.errors import QueueNotEmpty, RaftqError

_SHOWN_MAX: Final = 60
"""The most characters of a key in the table. JSON has the whole key."""


_OnlyOption = Annotated[str | None, typer.Option("--subscription", "-s", help="Only this subscription.")]

_KEY_SHOWN_MAX: Final = 60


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
    elif with_client(servers, lambda client: _counts_keys(client, name)):
        print_text("no key has a backlog")
    else:
        print_text(
            f"{name} does not count its messages by key, because it is neither fair nor limited per key; "
            f"ordering by key is not enough. To see what holds messages back, run: {queue_command('why', name)}"
        )


async def _counts_keys(client: AsyncClient, name: str) -> bool:
    config = (await client.get_queue(name)).config
    return bool(config.get("fair") or config.get("max_in_flight_per_key") or config.get("delivery_rate_per_key"))


def _text(backlog: KeyBacklog) -> str | None:
    return None if backlog.key is None else backlog.key.decode(errors="backslashreplace")


def _label(backlog: KeyBacklog) -> str:
    if (text := _text(backlog)) is None:
        return f"(hash {backlog.key_hash:016x})" if backlog.key_hash else "(no key)"
    return shortened(text, _SHOWN_MAX)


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


def seek(
    name: QueueArgument,
    subscription: Annotated[str, typer.Option("--subscription", "-s", help="The subscription to move.")],
    to: Annotated[
        str,
        typer.Option(
            metavar="POSITION",
            help="earliest, latest, an age like 1d, a time like 2025-12-01T08:00Z, or PARTITION/OFFSET like 0/17.",
        ),
    ],
    partition: Annotated[int | None, typer.Option(min=0, help="Move only this partition.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count what it would repeat or skip.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Seek even if that skips unfinished messages.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Move one subscription of a log back or forth, while its workers run.

    It then gets what a new subscription would get from there, including its dead letters from there on.

    ```
    raftq queue seek orders -s billing --to 1d --dry-run
    raftq queue seek orders -s billing --to 2025-12-01T08:00Z
    raftq queue seek orders -s billing --to 0/17
    raftq queue seek orders -s billing --to latest --force
    ```
    """
    try:
        result = with_client(
            servers,
            lambda client: client.seek(name, subscription, to=to, partition=partition, force=force, dry_run=dry_run),
        )
    except QueueNotEmpty as error:
        options = ["-s", subscription, "--to", to, *([] if partition is None else ["--partition", str(partition)])]
        raise QueueNotEmpty(f"{error}: {raftq_command('queue seek', name, options=[*options, '--force'])}") from error
    print_result(
        as_json,
        _describe(result, name, subscription, dry_run=dry_run, force=force),
        name=name,
        subscription=subscription,
        repeated=result.repeated,
        skipped=result.skipped,
        dead=result.dead,
        offsets=[{"partition": each, "offset": offset} for each, offset in result.offsets.items()],
        fits=result.fits,
        dry_run=dry_run,
    )


def _describe(result: SeekResult, name: str, subscription: str, *, dry_run: bool, force: bool) -> str:
    gets, skips = ("would get", "skip") if dry_run else ("gets", "skips")
    dead = f", {counted(result.dead, 'dead letter')} among them," if result.dead else ""
    text = (
        f"{subscription} {gets} {counted(result.repeated, 'message')} of {name} again{dead} "
        f"and {skips} {counted(result.skipped, 'unfinished message')}"
    )
    if dry_run and result.skipped and not force:
        text += "; that needs --force"
    if not result.fits:
        text += "; that exceeds the queue's size limits, so it would be refused"
    return text
