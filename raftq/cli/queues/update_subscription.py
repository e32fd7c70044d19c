"""`raftq queue update-subscription`: change a subscription's header filter, or the options that it has of its own."""

from typing import Annotated, Any

import typer

from raftq.base.filters.text import filter_as_json, filter_as_text, parse_filter_flags
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declared import takes
from raftq.cli.framework.options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions
from raftq.cli.framework.output import print_result, printing_client_warnings
from raftq.cli.queues.queue_options import POLICY_FLAGS, given, policy_as_text
from raftq.cli.queues.subscriptions import SubscriptionArgument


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
