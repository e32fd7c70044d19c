"""Records the results of acks, nacks, commits and extensions in their messages' `DeliveryState`."""

from collections import Counter
from collections.abc import Iterable, Sequence
from types import TracebackType

from raftq.base.text.plurals import counted
from raftq.client.consuming.reconnect import log
from raftq.client.losses import ENDED
from raftq.client.message import BaseMessage, BatchSource, DeliveryReceipt
from raftq.errors import RaftqError, StaleReceipt, TransactionAborted

_Ranges = Sequence[tuple[BatchSource, int, int]]


class SettleAttempt:
    """A block that settles the ranges. Its error lists those that failed, but if it `is_atomic`, all did."""

    def __init__(self, ranges: _Ranges, *, is_atomic: bool = False) -> None:
        self._ranges = ranges
        self._is_atomic = is_atomic

    def __enter__(self) -> None:
        for source, start, stop in self._ranges:
            if source.state is not None:
                source.state.begin_settling(start, stop)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self._record_failure(error)
            return
        for source, start, stop in self._ranges:
            if source.state is not None:
                source.state.finish_settling(start, stop)

    def _record_failure(self, error: BaseException) -> None:
        failures = Counter(receipts_in(error))
        states = [
            (source.receipt(offset), source.state)
            for source, start, stop in self._ranges
            if source.state is not None
            for offset in range(start, stop)
        ]
        # A message that is named twice is settled once, and stale once.
        mentions = Counter(receipt for receipt, _ in states)
        for receipt, state in states:
            if failures and not self._is_atomic and mentions[receipt] > failures[receipt]:
                state.finish_settling(receipt.offset, receipt.offset + 1)
                continue
            state.fail_settling(receipt.offset)
            if receipt in failures and isinstance(error, (StaleReceipt, TransactionAborted)):
                state.lose(receipt.offset, ENDED)


def record_extension(ranges: _Ranges, deadline_us: int, error: RaftqError | None = None) -> None:
    """Move the deadlines of the ranges, except for what the error of `Settling.settle` lists."""
    failed = set() if error is None else set(receipts_in(error))
    for source, start, stop in ranges:
        if source.state is None:
            continue
        if error is None:
            source.state.extend(start, stop, deadline_us)
            continue
        for offset in range(start, stop):
            if source.receipt(offset) not in failed:
                source.state.extend(offset, offset + 1, deadline_us)
            elif isinstance(error, StaleReceipt):
                source.state.lose(offset, ENDED)


def record_losses(messages: Iterable[BaseMessage], reason: str) -> None:
    """Record that the library takes these messages from the application."""
    for message in messages:
        message.source.lose(message.offset, reason)


def is_known_lost(message: BaseMessage) -> bool:
    """Whether a loss is recorded. Unlike `is_lost`, this does not make a missed deadline final."""
    state = message.source.state
    return state is not None and message.offset in state.losses


def warn_of_losses(messages: Sequence[BaseMessage], reason: str) -> None:
    """Log one line for these messages of one queue, except for deliveries that have had theirs."""
    messages = [each for each in messages if each.source.state and not each.source.state.was_logged]
    for message in messages:
        assert message.source.state is not None
        message.source.state.was_logged = True
    if messages:
        first = messages[0]
        log.warning(
            "lost %s of queue %r (first %d/%d), which another consumer may get: %s",
            counted(len(messages), "message"),
            first.queue,
            first.partition,
            first.offset,
            reason,
        )


def receipts_in(error: BaseException) -> list[DeliveryReceipt]:
    """Return the receipts of the messages that could not be settled."""
    failed = error.failed if isinstance(error, RaftqError) else ()
    return [each for each in failed if isinstance(each, DeliveryReceipt)]
