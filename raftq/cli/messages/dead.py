"""`raftq dead`: list, inspect, redrive and purge dead letters."""

from collections import Counter
from dataclasses import asdict
from typing import Annotated, Any

import typer

from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declared import App
from raftq.cli.framework.options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
    read_positions,
)
from raftq.cli.framework.output import (
    bytes_fields,
    headers_map,
    iso,
    print_json,
    print_result,
    print_text,
)
from raftq.cli.framework.tables import print_table
from raftq.client.results import DeadLetter
from raftq.client.task_names import reached_task_limit, task_name
from raftq.parsing import normalize_choice
from raftq.plurals import counted

app = App(help="Inspect, redrive and purge dead letters.")

LimitOption = Annotated[
    int, typer.Option("--limit", "-n", min=1, max=1_000, help="Maximum number to show.")
]
ReasonOption = Annotated[
    str | None,
    typer.Option(
        "--reason",
        callback=lambda text: text and normalize_choice(text),
        help="Only this reason: delivery_limit, rejected, expired, overflow, late or queue_deleted.",
    ),
]
PartitionOption = Annotated[
    int | None, typer.Option("--partition", "-p", min=0, help="Only this partition.")
]


@app.command("list")
def list_dead_letters(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    limit: LimitOption = 100,
    reason: ReasonOption = None,
    partition: PartitionOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """List dead letters, without their bodies. Django tasks are named. Nothing is consumed.

    ```
    raftq dead list orders
    raftq dead list orders --reason delivery_limit --json
    ```
    """
    letters = with_client(
        servers,
        lambda client: client.dead_letters(
            name, subscription=subscription, reason=reason, limit=limit, partition=partition
        ),
    )
    if as_json:
        for letter in letters:
            print_json(_dead_letter_map(letter, with_body=False))
        return
    if not letters:
        print_text(f"{name} has no dead letters")
        return
    rows = [_dead_letter_map(letter, with_body=False) for letter in letters]
    task = ["task"] if any("task" in row for row in rows) else []
    fields = ["partition", "offset", *task, "reason", "delivery_count", "error"]
    print_table(
        ["deliveries" if field == "delivery_count" else field for field in fields],
        [[row.get(field, "") for field in fields] for row in rows],
    )
    reasons = Counter(letter.reason for letter in letters)
    print_text(", ".join(f"{name}: {count}" for name, count in sorted(reasons.items())))
    exhausted = sum(
        reached_task_limit(each.body, each.reason, each.delivery_count) for each in letters
    )
    if exhausted:
        print_text(f"{exhausted} of the rejected had reached their task's own delivery_limit")


@app.command()
def peek(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    limit: LimitOption = 1,
    reason: ReasonOption = None,
    partition: PartitionOption = None,
    offset: Annotated[
        int | None, typer.Option(help="Start at this offset. Needs --partition.", min=0)
    ] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show dead letters in full: body, headers, error, and the history of their deliveries.

    ```
    raftq dead peek orders
    raftq dead peek orders --limit 10 --json
    raftq dead peek orders --partition 0 --offset 17
    ```
    """
    if offset is not None and partition is None:
        raise typer.BadParameter("an offset needs --partition")
    letters = with_client(
        servers,
        lambda client: client.dead_letters(
            name,
            subscription=subscription,
            reason=reason,
            limit=limit,
            partition=partition,
            after_offset=offset - 1 if offset is not None else None,
        ),
    )
    for letter in letters:
        shown = _dead_letter_map(letter, with_body=True)
        if as_json:
            print_json(shown)
        else:
            _show(shown)


@app.command()
def redrive(
    name: QueueArgument,
    positions: Annotated[
        list[str] | None,
        typer.Argument(metavar="[PARTITION/OFFSET]...", help="Only these.  [default: all]"),
    ] = None,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    reason: ReasonOption = None,
    partition: PartitionOption = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Count the matching dead letters and change nothing.")
    ] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Make dead letters ready again, with a fresh count of deliveries.

    ```
    raftq dead redrive orders --dry-run
    raftq dead redrive orders --reason delivery_limit
    raftq dead redrive orders 0/17 0/18
    ```
    """
    done = with_client(
        servers,
        lambda client: client.redrive(
            name,
            subscription=subscription,
            reason=reason,
            partition=partition,
            offsets=read_positions(positions) if positions else None,
            dry_run=dry_run,
        ),
    )
    if as_json:
        print_json(
            {
                "name": name,
                "subscription": subscription,
                "redriven": done.count,
                "by_reason": dict(done.by_reason),
                "dry_run": dry_run,
            }
        )
        return
    reasons = ", ".join(f"{why}: {count}" for why, count in sorted(done.by_reason.items()))
    verb = "would redrive" if dry_run else "redrove"
    print_text(
        f"{verb} {counted(done.count, 'dead letter')} of {name}"
        + (f" ({reasons})" if reasons else "")
    )


@app.command()
def purge(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Permanently discard all dead letters of a subscription.

    ```
    raftq dead purge orders -s billing
    ```
    """
    purged = with_client(
        servers,
        lambda client: client.purge_dead(name, subscription=subscription),
    )
    text = f"purged {counted(purged, 'dead letter')} of {name}"
    print_result(as_json, text, name=name, subscription=subscription, purged=purged)


def _show(letter: dict[str, Any]) -> None:
    """Print one dead letter as text."""
    for field, value in letter.items():
        if field == "history":
            print_text("history:")
            for attempt in value:
                print_text(f"  {_attempt_text(attempt)}")
        elif field in ("died_at", "timestamp"):
            print_text(f"{field}: {iso(value)}")
        else:
            print_text(f"{field}: {value}")
    print_text("")


def _attempt_text(attempt: dict[str, Any]) -> str:
    error = f": {attempt['error']}" if attempt["error"] else ""
    return (
        f"{iso(attempt['handed_out_at'])} delivered, {iso(attempt['ended_at'])} "
        f"{attempt['outcome']}{error} (session {attempt['session']})"
    )


def _dead_letter_map(letter: DeadLetter, *, with_body: bool) -> dict[str, Any]:
    shown: dict[str, Any] = {
        "queue": letter.queue,
        "partition": letter.partition,
        "offset": letter.offset,
        "reason": letter.reason,
        "error": letter.error,
        "delivery_count": letter.delivery_count,
        "died_at": letter.died_at,
        "timestamp": letter.timestamp,
        **bytes_fields("key", letter.key),
    }
    if task := task_name(letter.body):
        shown["task"] = task
    if with_body:
        shown["headers"] = headers_map(letter.headers)
        shown["history"] = [asdict(attempt) for attempt in letter.attempts]
        shown |= bytes_fields("body", letter.body)
    return shown
