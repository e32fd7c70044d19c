"""`raftq queue update`: changes the options of a queue, and asks first if that can lose messages."""

from typing import Any

import typer

from raftq.base.env.ambient import wall_seconds
from raftq.checks.update_losses import Losses, update_losses
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declaration import takes
from raftq.cli.framework.output import (
    print_note,
)
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, QueueArgument, ServerOptions, YesOption
from raftq.cli.queues import queue as deletion
from raftq.cli.queues.option_flags import UPDATE_FLAGS, given
from raftq.cli.queues.queue import show_summary
from raftq.client.client import AsyncClient
from raftq.client.results import (
    QueueSummary,
)
from raftq.errors import InvalidArgument


@takes(UPDATE_FLAGS)
def update(
    name: QueueArgument,
    yes: YesOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
    **options: Any,
) -> None:
    """Change the given options of a queue and keep the others.

    It asks before a change that can delete messages, such as a shorter retention, or that is final, such as more
    partitions. Without a terminal, or with --json, such a change needs --yes.

    ```
    raftq queue update orders --visibility-timeout 2m
    raftq queue update orders --max-in-flight 50 --delivery-rate 0
    raftq queue update orders --label team=shop --remove-label owner
    ```
    """
    changes = given(options)
    if not changes:
        raise typer.BadParameter("no option to change was given; see raftq queue update --help")

    async def plan(client: AsyncClient) -> tuple[int, Losses]:
        queue = await client.get_queue(name)
        return queue.id, await update_losses(client, queue, changes, wall_seconds())

    queue_id, asked = (0, Losses()) if yes else with_client(servers, plan)
    if asked.sentences:
        _confirm_update(name, asked.sentences, as_json=as_json)

    async def work(client: AsyncClient) -> QueueSummary:
        if asked.sentences:
            present_id, losses = await plan(client)
            if present_id != queue_id:
                raise InvalidArgument(f"queue {name!r} was deleted and created again meanwhile; nothing was changed")
            losses.require_accepted(messages=asked.messages, basis=asked.basis)
        return await client.update_queue(name, **changes)

    show_summary(with_client(servers, work), "updated", as_json=as_json)


def _confirm_update(name: str, losses: tuple[str, ...], *, as_json: bool) -> None:
    if as_json or not deletion.can_ask():
        raise InvalidArgument(f"queue {name!r} was not changed. {' '.join(losses)} Confirm with --yes")
    for each in losses:
        print_note(each)
    if not typer.confirm(f"Update {name}?", err=True):
        raise InvalidArgument("not confirmed; nothing was changed")
