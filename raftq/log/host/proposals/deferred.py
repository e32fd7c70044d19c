"""Defers some kinds of proposals for a short time, as a backup does while it captures a consistent state.

The deferred proposals keep their order among themselves.
"""

from collections.abc import Callable, Container


class DeferredProposals:
    """One replica's deferred proposals. A command's kind is its first byte."""

    __slots__ = ("_passing", "_waiting", "owners")

    def __init__(self) -> None:
        self.owners: dict[object, None] = {}
        """The callers that have begun a deferral and not ended it."""
        self._passing: Container[int] = ()
        self._waiting: list[Callable[[], None]] = []

    def begin(self, owner: object, passing: Container[int]) -> None:
        """Defer all but the `passing` kinds until every owner has called `end`, or until `resume`."""
        self.owners[owner], self._passing = None, passing

    def end(self, owner: object) -> None:
        self.owners.pop(owner, None)
        if not self.owners:
            self.resume()

    def defers(self, header: bytes) -> bool:
        return bool(self.owners) and header[0] not in self._passing

    def add(self, propose: Callable[[], None]) -> None:
        self._waiting.append(propose)

    def resume(self) -> None:
        waiting, self._waiting, self.owners = self._waiting, [], {}
        for propose in waiting:
            propose()
