"""`raftq queue update-subscription`: replace the header filter that selects a subscription's messages."""

from typing import Annotated

import typer

from raftq.base.filters.text import filter_as_json, filter_as_text, parse_filter_flags
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions
from raftq.cli.framework.output import print_result, printing_client_warnings
from raftq.cli.queues.subscriptions import SubscriptionArgument


def update_subscription(
    name: QueueArgument,
    subscription: SubscriptionArgument,
    filters: Annotated[
        list[str],
        typer.Option(
            "--filter",
            metavar="NAME=PATTERN",
            help="The whole new filter. Repeat it for more headers or alternatives, or give one JSON object.",
        ),
    ],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check and show the change.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Replace a subscription's filter, from the next message on.

    Its backlog, dead letters, grants and order stay, and its consumers continue.

    ```
    raftq queue update-subscription orders refunds --filter 'type=refund.#' --dry-run
    raftq queue update-subscription orders refunds --filter 'type=refund.#' --filter type=chargeback
    ```
    """
    wanted = parse_filter_flags(filters)
    assert wanted is not None, "the option is required"
    with printing_client_warnings(as_json=as_json):
        update = with_client(
            servers, lambda client: client.update_subscription(name, subscription, filter=wanted, dry_run=dry_run)
        )
    if update.changed:
        text = (
            f"{subscription} {'would get' if dry_run else 'now gets'} the new messages of {name} with "
            f"{filter_as_text(wanted)}, instead of {filter_as_text(update.previous_filter)}; its backlog stays"
        )
    else:
        text = f"{subscription} already gets the messages of {name} with {filter_as_text(wanted)}"
    print_result(
        as_json,
        text,
        name=name,
        subscription=subscription,
        filter=filter_as_json(wanted),
        previous_filter=filter_as_json(update.previous_filter),
        changed=update.changed,
        dry_run=dry_run,
        raised_groups=list(update.raised_groups),
    )
