"""Defers some kinds of proposals for a short time. They keep their order among themselves."""

from collections.abc import Callable, Container


class HeldProposals:
    """One replica's deferred proposals. A command's kind is its first byte."""

    __slots__ = ("_passing", "_waiting", "owner")

    def __init__(self) -> None:
        self.owner: object | None = None
        """Whoever began the current hold; None if there is none."""
        self._passing: Container[int] = ()
        self._waiting: list[Callable[[], None]] = []

    def begin(self, owner: object, passing: Container[int]) -> None:
        """Defer all but the `passing` kinds until `release`, or until leadership is lost."""
        self.release()
        self.owner, self._passing = owner, passing

    def defers(self, header: bytes) -> bool:
        return self.owner is not None and header[0] not in self._passing

    def add(self, propose: Callable[[], None]) -> None:
        self._waiting.append(propose)

    def release(self) -> None:
        waiting, self._waiting, self.owner = self._waiting, [], None
        for propose in waiting:
            propose()
