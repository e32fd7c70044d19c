"""Tracks a consumer's unacknowledged messages, and when the application took each.

A message is tracked from its arrival until it is settled, requeued or lost. Consecutive messages of one batch
share a `BatchSource`. Each source is tracked with one byte per message, so a thousand prefetched messages need
only a few objects.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from raftq.base.batch import Batch
from raftq.base.ids import GroupId, Offset
from raftq.client.consuming.settle import SourceRange
from raftq.client.message import BaseMessage, BatchSource, Target


class _TrackedSource:
    """One source, and which of its messages are no longer tracked."""

    __slots__ = ("gone", "left", "since", "source")

    def __init__(self, source: BatchSource) -> None:
        self.source = source
        self.left = source.stop - source.start
        self.gone = bytearray(self.left)
        self.since: dict[int, int] = {}
        """When the application took each message, in order; only with `max_handling_time`."""

    def ranges(self) -> Iterator[SourceRange]:
        """Yield the ranges that are still unacknowledged."""
        source, gone = self.source, self.gone
        start = gone.find(0)
        while start >= 0:
            stop = gone.find(1, start)
            stop = len(gone) if stop < 0 else stop
            yield SourceRange(source, source.start + start, source.start + stop)
            start = gone.find(0, stop)


class UnackedMessages:
    """One consumer's unacknowledged messages; `count` is their number."""

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        """The size of the batches that these messages keep in memory."""
        self._runs_by_batch: dict[Batch, int] = {}
        self._runs: dict[BatchSource, _TrackedSource] = {}

    def add(self, messages: Sequence[BaseMessage]) -> None:
        """Track new messages. Others of their sources, which the receiver has dropped, count as gone."""
        fresh: dict[BatchSource, _TrackedSource] = {}
        whole = 0
        for message in messages:
            source = message.source
            if source not in self._runs:
                fresh[source] = self._runs[source] = _TrackedSource(source)
                whole += source.stop - source.start
                if not (runs := self._runs_by_batch.get(source.batch, 0)):
                    self.bytes += len(source.batch.data)
                self._runs_by_batch[source.batch] = runs + 1
        self.count += whole
        if whole > len(messages):
            arrived = {(message.source, message.offset) for message in messages}
            for source, run in fresh.items():
                for offset in range(source.start, source.stop):
                    if (source, offset) not in arrived:
                        self._end(run, offset)

    def begin(self, message: BaseMessage, now: int) -> None:
        """Record that the application took the message."""
        run = self._runs.get(message.source)
        if run is not None:
            run.since[message.offset] = now

    def end(self, messages: Iterable[BaseMessage]) -> None:
        """Stop tracking settled or requeued messages. Unknown ones are ignored."""
        runs = self._runs
        for message in messages:
            run = runs.get(message.source)
            if run is not None:
                self._end(run, message.offset)

    def holds(self, message: BaseMessage) -> bool:
        run = self._runs.get(message.source)
        return run is not None and not run.gone[message.offset - run.source.start]

    def by_group(self) -> Counter[GroupId]:
        found = Counter[GroupId]()
        for source, run in self._runs.items():
            found[source.target.group] += run.left
        return found

    def ranges(self) -> dict[Target, list[SourceRange]]:
        """Return all tracked ranges."""
        found: dict[Target, list[SourceRange]] = {}
        for source, run in self._runs.items():
            found.setdefault(source.target, []).extend(run.ranges())
        return found

    def within(self, ranges: Iterable[SourceRange]) -> list[BaseMessage]:
        """Return the messages of these ranges that are still tracked, without their bodies."""
        messages = (
            BaseMessage(b"", Offset(offset), source) for source, start, stop in ranges for offset in range(start, stop)
        )
        return list(filter(self.holds, messages))

    def take_overdue(self, before: int) -> list[BaseMessage]:
        """Remove and return the messages whose handling began before the given time."""
        overdue = self.within(
            SourceRange(source, offset, offset + 1)
            for source, run in self._runs.items()
            for offset, since in run.since.items()
            if since < before
        )
        self.end(overdue)
        return overdue

    def _end(self, run: _TrackedSource, offset: int) -> None:
        position = offset - run.source.start
        if not 0 <= position < len(run.gone) or run.gone[position]:
            return
        run.gone[position] = 1
        if run.since:
            run.since.pop(offset, None)
        run.left -= 1
        self.count -= 1
        if not run.left:
            del self._runs[run.source]
            batch = run.source.batch
            self._runs_by_batch[batch] -= 1
            if not self._runs_by_batch[batch]:
                del self._runs_by_batch[batch]
                self.bytes -= len(batch.data)
