"""The `raftq queue` commands for subscriptions, readers' cursors and scheduled messages.

`update-subscription` changes a subscription's header filter, or the options that it has of its own.
"""

from contextlib import suppress
from typing import Annotated, Any

import typer

from raftq.base.filters import Filter, decode_filter
from raftq.base.filters.text import filter_as_json, filter_as_text, parse_filter_flags
from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import raftq_command
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declaration import takes
from raftq.cli.framework.message_names import MessagesArgument, find_messages, read_names
from raftq.cli.framework.output import print_json, print_result, print_text, print_warning, printing_client_warnings
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    DURATION_WITH_UNIT,
    FilterOption,
    JsonOption,
    QueueArgument,
    ServerOptions,
    read_start,
)
from raftq.cli.framework.tables import print_table
from raftq.cli.queues.option_flags import POLICY_FLAGS, given, policy_as_text
from raftq.client.administration.subscription_changes import changed_filter
from raftq.client.client import AsyncClient
from raftq.client.results import SubscriptionCounts
from raftq.errors import InvalidArgument, QueueNotEmpty, RaftqError
from raftq.jobs.calls.log_names import refuse_plans

SubscriptionArgument = Annotated[str, typer.Argument(metavar="SUBSCRIPTION", help="The subscription's name.")]


@takes(POLICY_FLAGS)
def subscribe(
    name: QueueArgument,
    subscription: SubscriptionArgument,
    start: Annotated[
        str | None,
        typer.Option(
            help=(
                "earliest, latest, a time like 2025-12-01T08:00Z, or with one partition an offset.  "
                "[default: earliest; with --filter, latest]"
            )
        ),
    ] = None,
    expires_after: Annotated[
        float | None,
        typer.Option(help="Delete the subscription after this long without use, like 1d.", **DURATION_WITH_UNIT),
    ] = None,
    filters: FilterOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
    **options: Any,
) -> None:
    """Create a subscription, which gets every message that matches its filter, if it has one.

    An existing one is left unchanged. To give it another filter or options, use `raftq queue update-subscription`.

    ```
    raftq queue subscribe orders billing
    raftq queue subscribe orders debugging --start latest --expires-after 1d
    raftq queue subscribe orders refunds --filter 'type=refund.#' --filter region=eu
    raftq queue subscribe orders mails --delivery-rate 600/m --delivery-limit 8
    raftq queue subscribe orders mailer --filter type=order.paid --start earliest
    raftq receive orders --subscription billing
    ```
    """
    wanted = parse_filter_flags(filters)
    usual_start = "earliest" if wanted is None else "latest"
    first = read_start(start or usual_start)

    async def work(client: AsyncClient) -> Filter | None:
        has_options = first != usual_start or expires_after is not None
        if has_options and subscription in (await client.describe_queue(name)).subscriptions:
            text = f"{subscription} exists already, so --start and --expires-after are ignored"
            print_warning(f"{text}; unsubscribe it first to change them", as_json=as_json)
        await client.subscribe(
            name, subscription, start=first, expires_after=expires_after, filter=wanted, **given(options)
        )
        return wanted and await _present_filter(client, name, subscription, wanted)

    with printing_client_warnings(as_json=as_json):
        present = with_client(servers, work)
    text = f"{subscription} is subscribed to {name}"
    fields: dict[str, object] = {"name": name, "subscription": subscription, "subscribed": True}
    if present is not None:
        text += f", for messages with {filter_as_text(present)}"
        fields["filter"] = filter_as_json(present)
    print_result(as_json, text, **fields)


async def _present_filter(client: AsyncClient, name: str, subscription: str, declared: Filter) -> Filter:
    """Return the subscription's current filter, or `declared` if it cannot be read.

    The two can differ, because subscribing also accepts a filter that the subscription had earlier.
    """
    router = client._router  # noqa: SLF001
    with suppress(RaftqError):
        if found := await changed_filter(router, name, subscription, partition=0, seconds=router.allow(2.0)):
            return decode_filter(found["filter"])
    return declared


def unsubscribe(
    name: QueueArgument,
    subscription: SubscriptionArgument,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count what it would drop.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Delete it even if it has unfinished messages or dead letters.")
    ] = False,
) -> None:
    """Delete a subscription. With --force, drop its messages and dead letters, and count them.

    Other subscriptions keep theirs. The counts are from just before the deletion.
    JSON has them in `dropped`, which is left out if a deletion has dropped nothing.

    ```
    raftq queue unsubscribe orders debugging --dry-run
    raftq queue unsubscribe orders debugging --force
    ```
    """

    async def work(client: AsyncClient) -> SubscriptionCounts | None:
        found = (await client.describe_queue(name)).subscriptions
        if not dry_run:
            await _unsubscribe(client, name, subscription, force=force)
        elif list(found) == [subscription] and (await client.get_queue(name)).config.get("retain") != "log":
            raise InvalidArgument(
                f"{subscription!r} is the last subscription of {name!r}, and cannot be deleted; "
                "subscribe another first, or delete the queue"
            )
        return found.get(subscription)

    counts = with_client(servers, work)
    if counts is None:
        text = f"{name} has no subscription {subscription}, so there is nothing to drop"
    elif dry_run:
        text = f"unsubscribing {subscription} from {name} would drop {_describe_counts(counts)}"
    else:
        text = f"{subscription} is not subscribed to {name} any more; dropped {_describe_counts(counts)}"
    fields: dict[str, object] = {"subscribed": dry_run and counts is not None}
    by_state = _counts_by_state(counts or SubscriptionCounts())
    if dry_run:
        fields["dry_run"] = True
    if dry_run or any(by_state.values()):
        fields["dropped"] = by_state
    print_result(as_json, text, name=name, subscription=subscription, **fields)


async def _unsubscribe(client: AsyncClient, name: str, subscription: str, *, force: bool) -> None:
    try:
        await client.unsubscribe(name, subscription, force=force)
    except QueueNotEmpty as error:
        forced = raftq_command("queue unsubscribe", name, subscription, options=["--force"])
        raise QueueNotEmpty(f"{error}: {forced}") from error


def _counts_by_state(counts: SubscriptionCounts) -> dict[str, int]:
    return {"ready": counts.ready, "delayed": counts.delayed, "in_flight": counts.in_flight, "dead": counts.dead}


def _describe_counts(counts: SubscriptionCounts) -> str:
    total = sum(_counts_by_state(counts).values())
    if not total:
        return "no messages"
    return (
        f"{counted(total, 'message')}: {counts.ready} ready, {counts.delayed} scheduled or "
        f"delayed, {counts.in_flight} in flight, {counts.dead} dead"
    )


def cancel(
    name: QueueArgument,
    positions: MessagesArgument,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
    ready: Annotated[
        bool,
        typer.Option("--ready", help="Also cancel messages that are ready or wait for a retry."),
    ] = False,
) -> None:
    """Cancel scheduled messages, or with --ready all that are waiting. Messages in flight are not affected.

    ```
    raftq send reminders --delay 1h "call back"
    raftq queue cancel reminders 0/17
    raftq queue cancel exports 2/40 --ready
    ```
    """
    chosen = read_names(positions)

    async def cancel_chosen(client: AsyncClient) -> int:
        refuse_plans(name)  # A workflow's jobs would go on without its message.
        return await client.cancel(name, await find_messages(client, name, chosen), ready=ready)

    cancelled = with_client(servers, cancel_chosen)
    text = f"cancelled {cancelled} of {counted(len(chosen), 'message')} of {name}"
    print_result(as_json, text, name=name, cancelled=cancelled)


def cursors(
    name: QueueArgument,
    drop: Annotated[str | None, typer.Option(help="Delete this cursor.", metavar="CURSOR")] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show the committed offsets of reader cursors.

    ```
    raftq tail orders --cursor audit --start earliest --no-follow
    raftq queue cursors orders
    raftq queue cursors orders --drop audit
    ```
    """
    if drop is not None:
        with_client(servers, lambda client: client.drop_cursor(name, drop))
        text = f"dropped cursor {drop} of {name}"
        print_result(as_json, text, name=name, cursor=drop, dropped=True)
        return
    found = with_client(servers, lambda client: client.cursors(name))
    rows = [
        (cursor, partition, offset)
        for cursor, positions in sorted(found.items())
        for partition, offset in sorted(positions.items())
    ]
    if as_json:
        for cursor, partition, offset in rows:
            print_json({"cursor": cursor, "partition": partition, "offset": offset})
    elif rows:
        print_table(("cursor", "partition", "next offset"), rows)
    else:
        print_text(f"{name} has no cursors")


@takes(POLICY_FLAGS)
def update_subscription(
    name: QueueArgument,
    subscription: SubscriptionArgument,
    filters: Annotated[
        list[str] | None,
        typer.Option(
            "--filter",
            metavar="NAME=PATTERN",
            help="The whole new filter. Repeat it for more headers or alternatives, or give one JSON object.",
        ),
    ] = None,
    inherit: Annotated[
        list[str] | None,
        typer.Option(metavar="OPTION", help="Let this option follow the queue again, such as backoff. Repeatable."),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check and show the change.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
    **options: Any,
) -> None:
    """Give a subscription options of its own, or replace its filter from the next message on.

    Its backlog, dead letters, grants and order stay, and its consumers continue.

    ```
    raftq queue update-subscription orders billing --delivery-rate 200/s --visibility-timeout 5m
    raftq queue update-subscription orders billing --inherit delivery-rate
    raftq queue update-subscription orders refunds --filter 'type=refund.#' --dry-run
    raftq queue update-subscription orders refunds --filter 'type=refund.#' --filter type=chargeback
    ```
    """
    wanted = parse_filter_flags(filters)
    changes = given(options)
    inherited = [each.strip().replace("-", "_") for text in inherit or () for each in text.split(",")]
    if wanted is None and not changes and not inherited:
        raise typer.BadParameter("give --filter, --inherit or an option; see raftq queue update-subscription --help")
    with printing_client_warnings(as_json=as_json):
        update = with_client(
            servers,
            lambda client: client.update_subscription(
                name, subscription, filter=wanted, inherit=inherited, dry_run=dry_run, **changes
            ),
        )
    lines = []
    fields: dict[str, object] = {}
    if wanted is not None and update.previous_filter is not None:
        fields |= {"filter": filter_as_json(wanted), "previous_filter": filter_as_json(update.previous_filter)}
        if update.filter == update.previous_filter and not (update.changed and update.policy is None):
            lines.append(f"{subscription} already gets the messages of {name} with {filter_as_text(wanted)}")
        else:
            lines.append(
                f"{subscription} {'would get' if dry_run else 'now gets'} the new messages of {name} with "
                f"{filter_as_text(wanted)}, instead of {filter_as_text(update.previous_filter)}; its backlog stays"
            )
    if update.policy is not None:
        fields |= {"policy": update.policy, "previous_policy": update.previous_policy}
        verb = "already has" if update.policy == update.previous_policy else "would have" if dry_run else "now has"
        own = policy_as_text(update.policy) or "no options"
        lines.append(f"{subscription} {verb} {own} of its own, and otherwise follows {name}")
    print_result(
        as_json,
        "\n".join(lines),
        name=name,
        subscription=subscription,
        **fields,
        changed=update.changed,
        dry_run=dry_run,
        raised_groups=list(update.raised_groups),
    )
