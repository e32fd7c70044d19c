"""`raftq dead`: list, inspect, redrive and purge dead letters."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated, Any, Final, NamedTuple

import typer

from raftq.base.endings import REJECTED
from raftq.base.text.parsing import normalize_choice
from raftq.base.text.quantities import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.message_names import NAMES_HELP, MessageArgument, find_messages, message_or_offset, read_names
from raftq.cli.framework.output import bytes_fields, headers_map, iso, print_json, print_note, print_result, print_text
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    AnySubscriptionOption,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
)
from raftq.cli.framework.suggestions import suggested
from raftq.cli.framework.tables import print_table
from raftq.cli.messages.job_text import flow_fields, print_flows
from raftq.client.client import AsyncClient
from raftq.client.results import DeadLetter, Redriven
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.flows.advice import FlowAdvice, advise_on_flows, flows_of_dead
from raftq.jobs.calls.job_messages import ATTEMPTS_SPENT, call_in, listed_task, with_all_arguments
from raftq.jobs.calls.job_summary import DeadLetterOrigin, arguments_text, cause_of_letter, job_id_of
from raftq.jobs.calls.message_names import NamedPosition, find_message
from raftq.jobs.calls.result_records import MemberErrors

_TABLE_FIELDS: Final = ("subscription", "partition", "offset", "task", "reason", "cause", "delivery_count", "error")
"""What `list` keeps of a dead letter until it knows the widths of its table."""

ReasonOption = Annotated[
    str | None,
    typer.Option(
        "--reason",
        callback=lambda text: text and normalize_choice(text),
        help="Only this reason: delivery_limit, rejected, expired, overflow, late, skipped or queue_deleted.",
    ),
]
PartitionOption = Annotated[int | None, typer.Option("--partition", "-p", min=0, help="Only this partition.")]


class ForwardingAdvice(NamedTuple):
    """Where a subscription's dead letters go, and the command that returns them."""

    dead_letter_queue: str
    return_command: str

    def show(self) -> None:
        print_text(
            f"dead letters are forwarded to the queue {self.dead_letter_queue}; "
            "to return those of this subscription, run:"
        )
        print_text(f"  {self.return_command}")


async def find_forwarding(
    client: AsyncClient, servers: ServerOptions, origin: DeadLetterOrigin
) -> ForwardingAdvice | None:
    """Return where the queue forwards its dead letters, or None if it has no dead-letter queue.

    A failed lookup also returns None, because advice must not fail a command that has done its work.
    """
    try:
        holder = (await client.get_queue(origin.queue)).config.get("dead_letter_queue")
    except RaftqError:
        return None
    words = ["-s", origin.subscription]
    if origin.reason:
        words += ["--reason", origin.reason]
    return ForwardingAdvice(holder, suggested(servers, "dead return", origin.queue, options=words)) if holder else None


def list_dead_letters(
    name: QueueArgument,
    subscription: AnySubscriptionOption = None,
    limit: Annotated[int, typer.Option("--limit", "-n", min=0, help="Maximum number to show; 0 shows all.")] = 0,
    reason: ReasonOption = None,
    partition: PartitionOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """List the dead letters of all subscriptions, without their bodies. Tasks are named. Nothing is consumed.

    ```
    raftq dead list orders
    raftq dead list orders -s billing --reason delivery_limit --json
    ```
    """
    rows: list[dict[str, Any]] = []

    async def read(client: AsyncClient) -> ForwardingAdvice | None:
        names = await _readable_subscriptions(client, name) if subscription is None else [subscription]
        count = 0
        for each in names:
            if limit and count >= limit:
                break
            most = limit - count if limit else None
            async for letter in _letters(
                client, name, subscription=each, reason=reason, limit=most, partition=partition
            ):
                count += 1
                row = _dead_letter_map(letter, with_body=False) | {"subscription": each}
                if as_json:
                    print_json(row)
                else:
                    rows.append({field: row[field] for field in _TABLE_FIELDS if field in row})
        if rows or as_json:
            return None
        origin = DeadLetterOrigin(name, names[0] if len(names) == 1 else "SUBSCRIPTION", reason)
        return await find_forwarding(client, servers, origin)

    forwarding = with_client(servers, read)
    if as_json:
        return
    if not rows:
        print_text(f"{name} has no dead letters")
        if forwarding:
            forwarding.show()
        return
    reasons = Counter(row["reason"] for row in rows)
    spent = [row for row in rows if row["reason"] == REJECTED and row.get("cause") == ATTEMPTS_SPENT]
    for row in spent:
        row["reason"] = f"rejected ({ATTEMPTS_SPENT})"
    task = ["task"] if any("task" in row for row in rows) else []
    is_named = subscription is None and any(row["subscription"] != DEFAULT_SUBSCRIPTION for row in rows)
    fields = [*["subscription"] * is_named, "partition", "offset", *task, "reason", "delivery_count", "error"]
    print_table(
        ["deliveries" if field == "delivery_count" else field for field in fields],
        [[row.get(field, "") for field in fields] for row in rows],
    )
    print_text(", ".join(f"{name}: {count}" for name, count in sorted(reasons.items())))
    if spent:
        print_text(f"{len(spent)} of the rejected had reached their task's own delivery_limit")


async def _letters(client: AsyncClient, queue: str, **selection: Any) -> AsyncIterator[DeadLetter]:
    """Yield the dead letters one at a time. Together, their bodies may not fit in memory."""
    errors = MemberErrors.of_flows(client, queue)
    async for letter in client._each_dead_letter(queue, **selection):  # noqa: SLF001
        yield await errors.added_to_letter(letter)


async def _readable_subscriptions(client: AsyncClient, queue: str) -> list[str]:
    """Those from which the user may receive. If that is none, the node is left to refuse the first."""
    try:
        names = sorted((await client.describe_queue(queue)).subscriptions)
    except QueueNotFound:
        await client.dead_letters(queue, limit=1)  # Raises, unless the queue is arriving from another cluster.
        print_note(f"{queue} is still arriving from another cluster; name any subscription but the default with -s")
        return [DEFAULT_SUBSCRIPTION]
    if len(names) <= 1:
        return names
    user = await client.whoami()
    permitted = [name for name in names if user.may("receive", queue, name)]
    if permitted and permitted != names:
        print_note(f"left out: {counted(len(names) - len(permitted), 'subscription')} that you may not read")
    return permitted or names[:1]


def peek(
    name: QueueArgument,
    message: MessageArgument = None,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    limit: Annotated[int, typer.Option("--limit", "-n", min=1, help="How many to show.")] = 1,
    reason: ReasonOption = None,
    partition: PartitionOption = None,
    offset: Annotated[
        str | None,
        typer.Option("--offset", metavar="OFFSET", help="Start at this offset of --partition, or at this message."),
    ] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show the first dead letter, or --limit of them, in full: body, headers, error and deliveries.

    ```
    raftq dead peek orders
    raftq dead peek orders --limit 10 --json
    raftq dead peek orders 0/17
    ```
    """
    text = message_or_offset(message, offset)
    named = None if text is None else read_names([text], partition)[0]
    is_exact = message is not None or not isinstance(named, NamedPosition | None)

    async def show(client: AsyncClient) -> None:
        number, first = partition, 0
        if named is not None:
            number, first, *_ = await find_message(client, name, named)
        letters = _letters(
            client,
            name,
            subscription=subscription,
            reason=reason,
            limit=1 if is_exact else limit,
            partition=number,
            after_offset=first - 1 if first else None,
        )
        finder = JobFinder(client)
        has_shown = False
        async for letter in letters:
            if is_exact and letter.offset != first:
                continue
            fields = _dead_letter_map(letter, with_body=True) | await _job_fields(client, finder, letter)
            if as_json:
                print_json(fields)
            else:
                _show(fields)
            has_shown = True
        if is_exact and not has_shown:
            raise InvalidArgument(f"queue {name!r} has no such dead letter at {number}/{first}")

    with_client(servers, show)


def redrive(
    name: QueueArgument,
    positions: Annotated[
        list[str] | None, typer.Argument(metavar="[MESSAGE]...", help=f"Only these: {NAMES_HELP}  [default: all]")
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

    For those that were forwarded to a dead-letter queue, use `raftq dead return`.

    ```
    raftq dead redrive orders --dry-run
    raftq dead redrive orders --reason delivery_limit
    raftq dead redrive orders 0/17 0/18
    ```
    """
    names = read_names(positions or [], partition)
    origin = DeadLetterOrigin(name, subscription, reason)
    flows: list[FlowAdvice] = []

    async def redrive_chosen(client: AsyncClient) -> tuple[Redriven, ForwardingAdvice | None]:
        offsets = await find_messages(client, name, names) if names else None
        chosen = [(number, offset) for number, offset, *_ in offsets] if offsets else None
        members: dict[str, str] = {}
        if not dry_run:
            members = await flows_of_dead(client, origin, partition=partition, positions=chosen)
        redriven = await client.redrive(
            name, subscription=subscription, reason=reason, partition=partition, offsets=offsets, dry_run=dry_run
        )
        flows.extend(await advise_on_flows(client, members))
        return redriven, await find_forwarding(client, servers, origin)

    done, forwarding = with_client(servers, redrive_chosen)
    if as_json:
        print_json(
            {
                "name": name,
                "subscription": subscription,
                "redriven": done.count,
                "by_reason": dict(done.by_reason),
                "dry_run": dry_run,
                **(forwarding._asdict() if forwarding else {}),
                **flow_fields(flows),
            }
        )
        return
    reasons = ", ".join(f"{why}: {count}" for why, count in sorted(done.by_reason.items()))
    verb = "would redrive" if dry_run else "redrove"
    print_text(f"{verb} {counted(done.count, 'dead letter')} of {name}" + (f" ({reasons})" if reasons else ""))
    print_flows(flows, servers)
    if forwarding:
        forwarding.show()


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
    purged = with_client(servers, lambda client: client.purge_dead(name, subscription=subscription))
    text = f"purged {counted(purged, 'dead letter')} of {name}"
    print_result(as_json, text, name=name, subscription=subscription, purged=purged)


async def _job_fields(client: AsyncClient, finder: JobFinder, letter: DeadLetter) -> dict[str, str]:
    """A job's readable arguments, and its traceback if one is stored."""
    call, job_id = call_in(letter.body), job_id_of(letter)
    if call is None or job_id is None:
        return {}
    fields = {"arguments": f"({arguments_text(with_all_arguments(call, letter.body))})"}
    with suppress(RaftqError):
        # Finding the record reads the log, which a grant on a subscription does not allow.
        if not (await client.whoami()).may("receive", letter.queue):
            return fields
        record = (await finder.by_id(job_id)).record
        if record is not None and record.trace:
            fields["traceback"] = record.trace
    return fields


def _show(letter: dict[str, Any]) -> None:
    """Print one dead letter as text."""
    for field, value in letter.items():
        if field == "history":
            print_text("history:")
            for attempt in value:
                print_text(f"  {_attempt_text(attempt)}")
        elif field == "traceback":
            print_text("traceback:")
            for line in value.rstrip().split("\n"):
                print_text(f"  {line}")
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
    if task := listed_task(letter.body):
        shown["task"] = task
    if job_id := job_id_of(letter):
        shown["job"] = str(job_id)
        shown["cause"] = cause_of_letter(letter)
    if with_body:
        shown["headers"] = headers_map(letter.headers)
        shown["history"] = [asdict(attempt) for attempt in letter.attempts]
        shown |= bytes_fields("body", letter.body)
    return shown
