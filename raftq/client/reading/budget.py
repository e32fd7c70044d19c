"""Lets a process that serves many users, such as a gateway, bound what one `read_key` collects.

A key's history has any length, and its writer chooses it.
"""

from contextvars import ContextVar
from typing import Final

from raftq.client.message import BaseMessage, detach
from raftq.errors import MessageTooLarge

key_history_bytes_max: Final[ContextVar[int | None]] = ContextVar("history_bytes", default=None)

_MESSAGE_BYTES: Final = 500
"""The memory of a message apart from its body."""


class HistoryBudget:
    """Counts the messages of one read against the limit of the present context, if it has one."""

    def __init__(self, log: str) -> None:
        self._log = log
        self._limit = key_history_bytes_max.get()
        self._used = 0

    def charge(self, message: BaseMessage) -> None:
        """Count a message that the read keeps. Raises: MessageTooLarge."""
        if self._limit is None:
            return
        detach(message)
        self._used += len(message.source.batch.data) + _MESSAGE_BYTES
        if self._used > self._limit:
            raise MessageTooLarge(
                f"the records of one key in {self._log!r} exceed the {self._limit} bytes that a "
                "gateway reads; use the command line"
            )
