"""Keeps a client's open producers or consumers, so that closing the client finds every one."""

from collections.abc import Iterator
from typing import Generic, TypeVar

from raftq.client.transport.misuse import closed_error

Opened = TypeVar("Opened")


class OpenObjects(Generic[Opened]):
    """An object adds itself before it takes its first message, and discards itself when it has none left."""

    def __init__(self) -> None:
        self._objects: dict[Opened, None] = {}
        self.is_closing = False

    def add(self, opened: Opened) -> None:
        """Register an object. Raises: InvalidArgument if the client is closing, and so would miss it."""
        if self.is_closing:
            raise closed_error()
        self._objects[opened] = None

    def discard(self, ended: Opened) -> None:
        self._objects.pop(ended, None)

    def __iter__(self) -> Iterator[Opened]:
        return iter(list(self._objects))
