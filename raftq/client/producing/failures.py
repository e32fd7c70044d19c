"""Keeps the failures of submitted messages, for which no call waits, until the program is told of them."""

import logging
from typing import Final

from raftq.base.outcomes import combined
from raftq.base.redaction import printable
from raftq.base.text.plurals import counted
from raftq.errors import RaftqError

_log: Final = logging.getLogger("raftq.client")

FAILURES_MAX: Final = 1_000
"""The most errors kept for `flush`. The last one speaks for all later ones."""


class SubmitFailures:
    """The failures of one producer. `flush` raises them, or else closing logs their number."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._errors: list[RaftqError] = []
        self.unreported = 0
        """The number of messages whose failure was neither raised nor logged."""

    def add(self, error: RaftqError, messages: int) -> None:
        self.unreported += messages
        if len(self._errors) >= FAILURES_MAX:
            error = combined([self._errors.pop(), error])
            error.failed = ()
        self._errors.append(error)

    def raise_all(self) -> None:
        """Raise an ExceptionGroup of the errors since the last call, if there are any."""
        errors, self._errors = self._errors, []
        self.unreported = 0
        if errors:
            batches = counted(len(errors), "batch", "batches")
            raise ExceptionGroup(f"{batches} for {self._queue!r} failed", errors)

    def log(self, pending: int = 0) -> None:
        """Warn of the unreported messages, and of `pending` ones for which the program no longer waits."""
        count = self.unreported + pending
        if not count:
            return
        self.unreported = 0
        error = combined(self._errors) if self._errors else None
        _log.warning(
            "%s submitted to %r failed, with the outcome %s: %s",
            counted(count, "message"),
            self._queue,
            "unknown" if pending or error is None else error.outcome,
            "no response before the program ended" if error is None else printable(error),
        )
