"""The model of `submit`, `flush` and `close`: a submitted message is stored, or the program is told.

It is told by a `flush` that raises, or else by `close`, which raises and logs one warning for each producer.
"""

import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.client.producing.receipts import PendingReceipt
from raftq.errors import RaftqError
from raftq.sim.programs.model import ClientModel, GivenMessage

_WARNING: Final = re.compile(r"(\d+) messages? submitted to '(.*?)' failed")


class FailureCount(NamedTuple):
    """What one warning says."""

    queue: str
    messages: int


WARNINGS: Final = ContextVar[list[FailureCount] | None]("WARNINGS", default=None)
"""Collects the warnings of the program whose code is running."""


class _WarningHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        warnings = WARNINGS.get()
        match = _WARNING.match(record.getMessage())
        if warnings is not None and match:
            warnings.append(FailureCount(match[2], int(match[1])))


@contextmanager
def collecting_warnings() -> Iterator[None]:
    """Pass the clients' warnings to `WARNINGS`. A run with programs needs this throughout."""
    log = logging.getLogger("raftq.client")
    level = log.level
    handler = _WarningHandler(logging.WARNING)
    log.setLevel(min(log.getEffectiveLevel(), logging.WARNING))
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(level)


@dataclass
class Submission:
    """A message that `submit` has accepted."""

    message: GivenMessage
    pending: PendingReceipt
    began: float
    is_before_close: bool
    is_raised: bool = False
    """Whether a flush has raised its failure."""
    is_raised_before_close: bool = False

    @property
    def error(self) -> RaftqError | None:
        try:
            if self.pending.done():
                self.pending.result()
        except RaftqError as error:
            return error
        return None


@dataclass
class ProducerHistory:
    """What was submitted to one producer."""

    queue: str
    opened: float
    submissions: list[Submission] = field(default_factory=list)

    def flush_raised(self, *, is_closing: bool) -> None:
        for submission in self.submissions:
            if submission.error is not None:
                submission.is_raised = True
                submission.is_raised_before_close |= not is_closing


def check_flushed(model: ClientModel, submissions: Sequence[Submission]) -> None:
    """Check what was submitted before a flush that has just ended."""
    for submission in submissions:
        if not submission.pending.done():
            model.report("silent flush", f"{submission.message} is still pending")
        elif submission.error is not None and not submission.is_raised:
            model.report("silent flush", f"{submission.message} has failed: {submission.error}")


def check_closed(model: ClientModel, producers: Sequence[ProducerHistory]) -> None:
    """Check the producers of a client whose `close` has just returned."""
    for producer in producers:
        pending = [each.message for each in producer.submissions if not each.pending.done()]
        if pending:
            model.report("forgotten by close", f"{len(pending)} are pending, such as {pending[0]}")


def check_raised(model: ClientModel, producers: Sequence[ProducerHistory], *, has_raised: bool) -> None:
    """Check that a client whose every `close` flushed has raised if, and only if, it had a failure to report."""
    failed = [each for producer in producers for each in producer.submissions if each.error is not None]
    untold = [each.message for each in failed if not each.is_raised]
    if untold and not has_raised:
        model.report("silent close", f"{len(untold)} have failed, such as {untold[0]}")
    if has_raised and all(each.is_raised_before_close for each in failed):
        model.report("close raised", "flushes had raised every failure")


def check_warnings(model: ClientModel, producers: Sequence[ProducerHistory], warnings: Sequence[FailureCount]) -> None:
    """Match a closed client's warnings with its producers.

    A failure that a flush raised during or after the close may be counted too.
    """
    expected = []
    for producer in producers:
        failed = [each for each in producer.submissions if each.error is not None]
        fewest = sum(not each.is_raised for each in failed)
        most = sum(not each.is_raised_before_close for each in failed)
        if most:
            expected.append((producer.queue, range(fewest, most + 1)))
    model.counters["warnings of close"] += len(warnings)
    if not _can_match(expected, warnings):
        model.report("wrong warnings", f"a client logged {warnings} for the failures {expected}")


def _can_match(expected: Sequence[tuple[str, range]], warnings: Sequence[FailureCount]) -> bool:
    if not warnings:
        return all(0 in counts for _, counts in expected)
    first, *others = warnings
    return any(
        _can_match([*expected[:position], *expected[position + 1 :]], others)
        for position, (queue, counts) in enumerate(expected)
        if first.queue == queue and first.messages in counts
    )
