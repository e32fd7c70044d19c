"""Implements the `eventsourcing` library's `select_events`: finds one aggregate's events with few reads.

The library selects by version, and a log is read by offset. If an aggregate's versions were stored in order,
its history is *ascending*: a range of versions is then a range of offsets, and can be found by binary search.
Any other history is searched backward from its end, until the `highest` header (the highest version so far)
shows that no earlier message matters.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

from raftq import BlockingMessage, Client, KeyHistory
from raftq.base.jumps import NO_JUMPS
from raftq.client.internal.logs import PagedLog
from raftq.client.internal.messages import BaseMessage
from raftq.contrib.eventsourcing import events
from raftq.contrib.eventsourcing.heads import KeyHead, RecentHeads
from raftq.errors import OffsetOutOfRange

Messages = Sequence[BaseMessage]

_GROWTH: Final = 8
"""How many times further each step of a backward search reaches."""
_SLACK: Final = 32
"""Reading this many unwanted events costs less than another request."""
_COUNT_MAX: Final = 1 << 62
_PAGE_ENDS_MAX: Final = 1_024


class EventSelection(NamedTuple):
    """The arguments of the library's `select_events`."""

    gt: int | None
    lte: int | None
    desc: bool
    limit: int | None

    def includes(self, version: int) -> bool:
        is_above = self.gt is None or version > self.gt
        return is_above and (self.lte is None or version <= self.lte)

    def apply(self, messages: Messages) -> list[BaseMessage]:
        wanted = [message for message in messages if self.includes(events.version_of(message))]
        wanted.sort(key=events.version_of, reverse=self.desc)
        return wanted[: self.limit]

    def preceding_version(self) -> int | None:
        """The version with which the page before this one would have ended."""
        if not self.desc:
            return self.gt
        return None if self.lte is None else self.lte + 1

    def oldest_count(self) -> int | None:
        """How many of the oldest messages should do, or None if it is better to begin with the newest."""
        has_limit = self.limit is not None
        if (self.desc and has_limit) or (self.gt is not None and self.gt > _SLACK):
            return None
        # These are estimates, for versions that begin at 0 or 1.
        counts = []
        if self.limit is not None:
            unwanted = 0 if self.gt is None else max(self.gt + 1, 0)
            counts.append(unwanted + self.limit)
        if self.lte is not None:
            counts.append(self.lte + 1)
        return _clamp(min(counts), 1, _COUNT_MAX) if counts else None

    def newest_count(self) -> int | None:
        """How many of the newest messages to try first. None stands for all."""
        if self.desc and self.limit is not None:
            return self.limit
        return None if self.gt is None else _GROWTH

    def is_within_oldest(self, oldest: Messages) -> bool:
        """Whether no later message matters, provided that the history is ascending."""
        if self.lte is not None and events.version_of(oldest[-1]) >= self.lte:
            return True
        return len(self.apply(oldest)) == self.limit

    def is_within_newest(self, newest: Messages) -> bool:
        """Whether no earlier message matters. `newest` is in reverse order."""
        earlier_max = events.highest_of(newest[-1])
        if self.gt is not None and earlier_max <= self.gt:
            return True
        if not self.desc or self.limit is None:
            return False
        versions = map(events.version_of, newest)
        certain = [version for version in versions if version >= earlier_max]
        return len(list(filter(self.includes, certain))) >= self.limit


class NewestEvents(NamedTuple):
    """The end of a key's history."""

    messages: Messages
    """In reverse order."""
    head: KeyHead
    is_whole: bool


class _SeekResult(NamedTuple):
    """Where a seek has ended. A read that goes forward starts at `low`, and one that goes back at `high`."""

    low: BaseMessage
    high: BaseMessage


class _LogReplacedError(Exception):
    """The log was created again between two reads, so what the first has shown is invalid."""


class AggregateHistories:
    """Reads the aggregates of one log of events or snapshots, and caches their latest versions in `heads`."""

    def __init__(self, client: Client, log: str) -> None:
        self._client = client
        self._log = log
        self.heads = RecentHeads(client)
        self._page_ends: dict[tuple[bytes, int], int] = {}
        """By key and version, the offsets of the last events of recent pages."""
        self._jumps = NO_JUMPS
        """The log's jumps, as of the last time that a seek ran into one."""

    def search(self, key: bytes, count: int | None, is_enough: Callable[[Messages], bool]) -> NewestEvents:
        """Read `count` of the newest messages, and then more until they are enough."""
        while True:
            newest = self._read_newest(key, count)
            if count is None or newest.is_whole or is_enough(newest.messages):
                return newest
            count *= _GROWTH

    def select(self, key: bytes, selection: EventSelection) -> list[BaseMessage]:
        if selection.limit == 0:
            return []
        messages = self._select_next_page(key, selection)
        if messages is None:
            count = selection.oldest_count()
            if count is None:
                messages = self._select_from_newest(key, selection)
            else:
                messages = self._select_from_oldest(key, selection, count)
        selected = selection.apply(messages)
        if len(selected) == selection.limit:
            if len(self._page_ends) >= _PAGE_ENDS_MAX:
                self._page_ends.clear()
            last = selected[-1]
            self._page_ends[key, events.version_of(last)] = last.offset
        return selected

    def _select_next_page(self, key: bytes, selection: EventSelection) -> Messages | None:
        """Read on from where an earlier page ended. Return None if that does not give the selection."""
        version = selection.preceding_version()
        if version is None or selection.limit is None:
            return None
        offset = self._page_ends.get((key, version))
        if offset is None:
            return None
        # The read includes the earlier page's last event, to check that it is still at that offset.
        after = offset + 1 if selection.desc else offset - 1
        count = min(selection.limit + 1, _COUNT_MAX)
        try:
            history = self._client.read_key(self._log, key, after=after, limit=count, reverse=selection.desc)
        except OffsetOutOfRange:  # The earlier page is lost.
            return None
        if not history.messages or events.version_of(history.messages[0]) != version:
            return None
        return history.messages if self._is_ascending(key, history) else None

    def _select_from_oldest(self, key: bytes, selection: EventSelection, count: int) -> Messages:
        history = self._client.read_key(self._log, key, limit=count)
        oldest = history.messages
        if len(oldest) < count or oldest[-1].offset == history.version:
            return oldest
        if selection.is_within_oldest(oldest) and self._is_ascending(key, history):
            return oldest
        return self._read_newest(key, None).messages

    def _is_ascending(self, key: bytes, history: KeyHistory[BlockingMessage]) -> bool:
        """Whether the key's whole history is ascending. `history` is a part of it that is not empty."""
        queue_id = events.queue_id_of(history.messages[0])
        head = self._recall(key, queue_id, history.version)
        if head is None:
            head = self._read_newest(key, 1).head
        else:
            self.heads.remember(key, head)
        return head.is_ascending and head.queue_id == queue_id

    def _select_from_newest(self, key: bytes, selection: EventSelection) -> Messages:
        count = selection.newest_count()
        newest = self._read_newest(key, count)
        if count is None or newest.is_whole or selection.is_within_newest(newest.messages):
            return newest.messages
        if newest.head.is_ascending:
            with suppress(_LogReplacedError, OffsetOutOfRange):
                return self._select_ascending(key, selection, newest.messages[0])
        return self.search(key, count * _GROWTH, selection.is_within_newest).messages

    def _read_newest(self, key: bytes, count: int | None) -> NewestEvents:
        history = self._client.read_key(self._log, key, limit=count, reverse=True)
        messages = history.messages
        is_whole = count is None or len(messages) < count
        if messages:
            last = messages[0]
            queue_id = events.queue_id_of(last)
            is_ascending = events.is_ascending(last)
            if not is_ascending:
                # The last message has no mark. One read of the whole history makes up for that,
                # and the next save then stores the mark.
                known = self._recall(key, queue_id, history.version)
                was_checked = known is not None and known.is_ascending
                is_ascending = was_checked or (is_whole and _descend(messages))
            head = KeyHead(queue_id, history.version, events.highest_of(last), is_ascending)
        else:
            head = KeyHead(queue_id=None, token=history.version, highest=None, is_ascending=True)
        self.heads.remember(key, head)
        return NewestEvents(messages, head, is_whole)

    def _recall(self, key: bytes, queue_id: int, token: int | None) -> KeyHead | None:
        """Return the remembered head if it is the one that a read has just reported."""
        head = self.heads.recall(key)
        if head is not None and head.queue_id == queue_id and head.token == token:
            return head
        return None

    # --- Seeking in an ascending history -----------------------------------------------------

    def _select_ascending(self, key: bytes, selection: EventSelection, last: BaseMessage) -> Messages:
        """Read the selection from the history as it was when `last` ended it."""
        gt = selection.gt
        lte = events.version_of(last)
        if selection.lte is not None:
            lte = min(lte, selection.lte)
        count = _COUNT_MAX if selection.limit is None else min(selection.limit, _COUNT_MAX)
        if gt is not None and not selection.desc and count < lte - gt:
            lowest = gt + 1
            start = self._seek(key, range(lowest - _SLACK, lowest + 1), last).low
            unwanted = _clamp(lowest - events.version_of(start), 0, _SLACK)
            messages = self._read(key, last, after=start.offset - 1, count=count + unwanted)
            # A message that was appended meanwhile may be out of order.
            return [message for message in messages if message.offset <= last.offset]
        if gt is not None:
            count = min(count, lte - gt)
        if count <= 0:
            return []
        start = self._seek(key, range(lte, lte + _SLACK + 1), last).high
        unwanted = _clamp(events.version_of(start) - lte, 0, _SLACK)
        return self._read(key, last, after=start.offset + 1, count=count + unwanted, reverse=True)

    def _seek(self, key: bytes, window: range, last: BaseMessage) -> _SeekResult:
        """Find a message whose version is in `window`, or else the nearest ones around it.

        Interpolation needs one step if the key's messages are spread evenly over the log. Every other
        step bisects instead, so that an uneven spread still takes a logarithmic number of steps.
        """
        if events.version_of(last) < window.stop:
            return _SeekResult(last, last)
        [low] = self._read(key, last, after=-1, count=1)
        if events.version_of(low) >= window.start:
            return _SeekResult(low, low)
        high = last
        # The key has no message from `stop` up to the offset of `high`.
        stop: int = last.offset
        bisects = False
        while low.offset + 1 < (stop := self._jumps.skip_back(stop)):
            share = 0.5 if bisects else _share_below(window, low, high)
            bisects = not bisects
            offset = low.offset + int(share * (stop - low.offset))
            offset = self._jumps.skip(_clamp(offset, low.offset + 1, stop - 1))
            try:
                # The second message often shows that the window falls between two neighbors.
                messages = self._read(key, last, after=offset - 1, count=2)
            except OffsetOutOfRange:
                self._jumps = PagedLog(self._client, self._log).jumps()
                if not self._jumps.covers(offset):
                    raise
                continue
            for message in messages:
                version = events.version_of(message)
                if version in window:
                    return _SeekResult(message, message)
                if version >= window.stop:
                    high = message
                    stop = max(offset, low.offset + 1)
                    break
                low = message
        return _SeekResult(low, high)

    def _read(self, key: bytes, last: BaseMessage, *, after: int, count: int, reverse: bool = False) -> Messages:
        """Read where the key is known to have a message.

        Raises: _LogReplacedError if there is none, or if it is not in the queue of `last`.
        """
        history = self._client.read_key(self._log, key, after=after, limit=count, reverse=reverse)
        messages = history.messages
        if not messages or events.queue_id_of(messages[0]) != events.queue_id_of(last):
            raise _LogReplacedError
        return messages


def _descend(messages: Messages) -> bool:
    versions = map(events.version_of, messages)
    return all(first > second for first, second in pairwise(versions))


def _share_below(window: range, low: BaseMessage, high: BaseMessage) -> float:
    """Return the share of the versions from `low` to `high` that are below the middle of the window."""
    middle = (window.start + window.stop) // 2
    lowest = events.version_of(low)
    return (middle - lowest) / (events.version_of(high) - lowest)


def _clamp(value: int, lowest: int, highest: int) -> int:
    return max(lowest, min(value, highest))
