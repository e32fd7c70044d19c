"""Lets a command with a filter say that it creates a subscription. A mistyped one would retain messages unnoticed."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

from raftq import QueueDescription
from raftq.base.text.shell_commands import raftq_command
from raftq.errors import RaftqError

_LOOK_SECONDS: Final = 2.0
"""Describing a queue needs every partition. Receiving does not, so it must not wait for long."""


async def is_missing(describing: Awaitable[QueueDescription], subscription: str) -> bool:
    """Whether the queue is known to lack the subscription. The receive that follows reports errors."""
    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(_LOOK_SECONDS):
            found = await describing
        is_in_service = not found.is_standby and not found.restoring_from
        return is_in_service and subscription not in found.subscriptions
    return False


def describe_new(queue: str, subscription: str) -> str:
    """Say what a new subscription retains, and how to delete it."""
    command = raftq_command("queue unsubscribe", queue, subscription, options=["--force"])
    return (
        f"{subscription} is a new subscription of {queue} and retains every later message that matches until "
        f"it is consumed; if it was created by mistake: {command}"
    )
