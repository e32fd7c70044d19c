"""Keeps the failures of submitted messages, for which no call waits, until the program is told of them."""

import logging
from typing import Final

from raftq.base.call_errors import combined_error
from raftq.base.redaction import printable
from raftq.base.text.quantities import counted
from raftq.client.open_objects import Opened, OpenObjects
from raftq.errors import RaftqError

_log: Final = logging.getLogger("raftq.client")

FAILURES_MAX: Final = 1_000
"""The most errors kept for `flush`. The last one speaks for all later ones."""


class UntoldFailures:
    """Counts the failed messages whose errors neither a `flush` nor their own receipts have raised."""

    def __init__(self) -> None:
        self.count = 0


class SubmitFailures:
    """The failures of one producer. `flush` raises them, or else their receipts, or else the client's `close`.

    Their number is logged as soon as no `flush` will follow, because that `close` may be days away, or never come.
    """

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._errors: list[RaftqError] = []
        self.untold = UntoldFailures()
        self.unreported = 0
        """The number of messages whose failure was neither raised nor logged."""

    def add(self, error: RaftqError, messages: int) -> UntoldFailures:
        """Keep an error. Returns the count that a message's receipt lowers when it raises."""
        self.unreported += messages
        self.untold.count += messages
        if len(self._errors) >= FAILURES_MAX:
            error = combined_error([self._errors.pop(), error])
            error.failed = ()
        self._errors.append(error)
        return self.untold

    def raise_all(self) -> None:
        """Raise an ExceptionGroup of the errors since the last call, if there are any."""
        errors, self._errors = self._errors, []
        self.unreported = 0
        self.untold = UntoldFailures()
        if errors:
            batches = counted(len(errors), "batch", "batches")
            raise ExceptionGroup(f"{batches} for {self._queue!r} failed", errors)

    @property
    def errors(self) -> list[RaftqError]:
        """The errors that no `flush` has raised."""
        return self._errors

    def __str__(self) -> str:
        return f"{counted(self.untold.count, 'message')} submitted to {self._queue!r}"

    def log(self, pending: int = 0) -> None:
        """Warn of the unreported messages, and of `pending` ones for which the program no longer waits."""
        count = self.unreported + pending
        if not count:
            return
        self.unreported = 0
        error = combined_error(self._errors) if self._errors else None
        _log.warning(
            "%s submitted to %r failed, with the outcome %s: %s",
            counted(count, "message"),
            self._queue,
            "unknown" if pending or error is None else error.outcome,
            "no response before the program ended" if error is None else printable(error),
        )


class OpenProducers(OpenObjects[Opened]):
    """A client's open producers, and the failures that none has raised, also of those that have ended."""

    def __init__(self) -> None:
        super().__init__()
        self._failed: dict[SubmitFailures, None] = {}

    def review(self, failures: SubmitFailures) -> None:
        """Keep a producer's failures as long as the program has not been told of all."""
        if failures not in self._failed and len(self._failed) >= FAILURES_MAX:
            self._failed = {each: None for each in self._failed if each.untold.count}
        if not failures.untold.count:
            self._failed.pop(failures, None)
        elif len(self._failed) < FAILURES_MAX:
            self._failed[failures] = None

    def take_error(self) -> ExceptionGroup[RaftqError] | None:
        """Return the error for the client's `close`, once."""
        failed = [failures for failures in self._failed if failures.untold.count]
        self._failed.clear()
        if not failed:
            return None
        others = f", and those of {counted(len(failed) - 1, 'other producer')}," if failed[1:] else ""
        errors = [error for failures in failed for error in failures.errors]
        return ExceptionGroup(f"{failed[0]}{others} failed", errors)


def is_success(ending: BaseException | None) -> bool:
    """Whether a block that ends with this exception tells its caller that all went well, as `sys.exit(0)` does."""
    return ending is None or (isinstance(ending, SystemExit) and ending.code in (None, 0))
