"""Asks the user for confirmation before `raftq queue delete` or `raftq federation delete` deletes a log.

A log is a queue that retains its messages after they are consumed. Deleting it loses that history, even if no
subscription has a backlog. The question is asked only at a terminal.
"""

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import typer

from raftq.cli.framework.output import print_note
from raftq.client.client import AsyncClient
from raftq.client.results import QueueDescription
from raftq.errors import InvalidArgument, QueueNotFound

if TYPE_CHECKING:
    from raftq.federation.client import AsyncFederatedClient


def can_ask() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def backlogs(queue: QueueDescription) -> str:
    """Describe each subscription's unacknowledged messages and dead letters. Return "" if there are none."""
    return ", ".join(
        f"{its.depth} unacknowledged and {its.dead} dead for {subscription!r}"
        for subscription, its in sorted(queue.subscriptions.items())
        if its.depth or its.dead
    )


async def losses(client: "AsyncClient | AsyncFederatedClient", name: str) -> str | None:
    """Describe what deleting the queue would lose, or return None if there is no need to ask.

    Only a log that has messages and is not protected from deletion needs a question.
    """
    with suppress(QueueNotFound):  # The deletion reports that, or removes what a move has left.
        config = (await client.get_queue(name)).config
        if config.get("retain") != "log" or config.get("protected"):
            return None
        log = await client.describe_queue(name)
        count = sum(each.retained for each in log.partitions)
        if not count:
            return None
        lines = [f"{name} is a log. Retained messages that would be deleted, read or not: {count}"]
        if unfinished := backlogs(log):
            lines.append(f"It holds {unfinished}.")
        return "\n".join(lines)
    return None


def confirm(text: str | None) -> bool:
    """Show `text`, the result of `losses`, and ask whether to delete the queue.

    Return True if the user agrees, which implies --force, and False if there was nothing to ask.

    Raises: InvalidArgument if the user declines.
    """
    if text is None:
        return False
    for line in text.splitlines():
        print_note(line)
    if not typer.confirm("Delete it?", err=True):
        raise InvalidArgument("not confirmed; nothing was deleted")
    return True
