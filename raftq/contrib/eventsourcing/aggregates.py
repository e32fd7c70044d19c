"""Stores each aggregate of the `eventsourcing` library as one key of a log, and finds its events with few reads.

A message's key is the aggregate's id, and its body is the event's state. "Version" here always means the library's
number of an event. The library selects by version (`select_events`), and a log is read by offset.

An aggregate's versions can arrive out of order, as when a snapshot is taken of an earlier one. Such a message also
names the highest version so far, in the header `highest`. The history is then searched backward from its end, until
that header shows that no earlier message matters.

A history is *ascending* if its versions have all arrived in order. A range of versions is then a range of offsets, and
can be found by binary search. The last message says so, and thus spares a search from reading the others. A writer adds
that mark only if it knows the earlier messages to be ascending. After a message without the mark, the history counts
as unordered until it is read whole.

An aggregate's *head* describes its latest message. The head's *token* is the key's version in raftq, for
compare-and-set. The heads of recently used aggregates are cached, so that a save needs no read.

Rules:
1. A head is only a guess. A save appends on the condition that the token is unchanged, so a stale head
   costs a conflict, and never lets a wrong write through. Threads may therefore store heads in any order.
2. A token counts only in its own queue. A log that was created again or restored uses the same tokens for
   other histories, so a head has the id of its queue, and the append expects that too.
3. Below feature level 10, a forced recovery of a Raft group keeps the queue's id and uses tokens again, so
   a head from before it could let a version be saved twice. It restarts a node, so all heads are
   forgotten when a connection breaks. The client may not notice that, so they are also forgotten once the
   log has not responded for `SILENCE_SECONDS`, which is shorter than the outage before a recovery.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple, TypeVar
from uuid import UUID

from eventsourcing.domain import CanInitAggregate, CanMutateAggregate
from eventsourcing.persistence import DataError, Notification, StoredEvent
from eventsourcing.utils import TopicError, resolve_topic

from raftq import BlockingMessage, Client, KeyHistory
from raftq.base.env.clock import monotonic_seconds
from raftq.base.jumps import NO_JUMPS
from raftq.client.internal.log_pages import PagedLog, connection_epoch
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import OffsetOutOfRange

Value = TypeVar("Value")

SILENCE_SECONDS: Final = 3.0
GENERATION_KEYS: Final = 4_096

Messages = Sequence[BaseMessage]

_GROWTH: Final = 8
"""How many times further each step of a backward search reaches."""
_SLACK: Final = 32
"""Reading this many unwanted events costs less than another request."""
_COUNT_MAX: Final = 1 << 62
_PAGE_ENDS_MAX: Final = 1_024


def key_of(originator_id: UUID | str) -> bytes:
    return str(originator_id).encode()


def headers_of(event: StoredEvent, highest: int, *, is_ascending: bool) -> dict[str, str | int]:
    """Return an event's headers. `highest` and `is_marked_ascending` describe the key's history with it included."""
    headers: dict[str, str | int] = {"topic": event.topic, "version": event.originator_version}
    if isinstance(event.originator_id, UUID):
        headers["uuid"] = True
    if highest > event.originator_version:
        headers["highest"] = highest
    if is_ascending:
        headers["asc"] = True
    return headers


def needs_predecessor(event: StoredEvent) -> bool:
    """Whether the library applies this event only to the version before it. A creation can have any version."""
    try:
        kind = resolve_topic(event.topic)
    except TopicError:
        return False
    return isinstance(kind, type) and issubclass(kind, CanMutateAggregate) and not issubclass(kind, CanInitAggregate)


def queue_id_of(message: BaseMessage) -> int:
    return message.source.target.queue_id


def is_marked_ascending(message: BaseMessage) -> bool:
    """Whether the history of its key is known to be ascending up to this message."""
    return bool(message.headers.get("asc"))


def topic_of(message: BaseMessage) -> str:
    return _header(message, "topic", str)


def version_of(message: BaseMessage) -> int:
    return _header(message, "version", int)


def highest_of(message: BaseMessage) -> int:
    """The highest version among this message and the earlier ones of its key."""
    return _header(message, "highest" if "highest" in message.headers else "version", int)


def event_of(message: BaseMessage) -> StoredEvent:
    version = version_of(message)
    name = (message.key or b"").decode()
    originator_id = UUID(name) if message.headers.get("uuid") else name
    return StoredEvent(originator_id, version, topic_of(message), message.body)


def notification_of(message: BaseMessage) -> Notification:
    return Notification(**vars(event_of(message)), id=message.offset + 1)


def _header(message: BaseMessage, name: str, kind: type[Value]) -> Value:
    if not isinstance(value := message.headers.get(name), kind):
        raise DataError(f"offset {message.offset} of {message.queue!r} is not a stored event")
    return value


class KeyHead(NamedTuple):
    """The end of one key's history."""

    queue_id: int | None
    """None if the key has no message."""
    token: int | None
    highest: int | None
    """The highest version among its events; in a tracking log, the position."""
    is_ascending: bool = False
    """Whether the events are known to be stored in the order of their versions."""

    def is_below(self, version: int) -> bool:
        return self.highest is None or self.highest < version


UNWRITTEN: Final = KeyHead(queue_id=None, token=None, highest=None, is_ascending=True)


class RecentHeads:
    """The heads of one log's last `GENERATION_KEYS` keys, and of at most as many before them.

    It has no lock, which a forked child could inherit in a held state. A race can only lose heads.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._newer: dict[bytes, KeyHead] = {}
        self._older: dict[bytes, KeyHead] = {}
        self._responded_at = monotonic_seconds()
        self._epoch = connection_epoch(self._client)

    def __len__(self) -> int:
        return len(self._newer) + len(self._older)

    def recall(self, key: bytes) -> KeyHead | None:
        self._forget_after_outage()
        head = self._newer.get(key)
        return self._older.get(key) if head is None else head

    def remember(self, key: bytes, head: KeyHead) -> None:
        """Store a head that the log has just reported or confirmed."""
        self._forget_after_outage()
        self._responded_at = monotonic_seconds()
        if head.token is not None and head.queue_id is None:  # See rule 2.
            return
        if len(self._newer) >= GENERATION_KEYS:
            self._older = self._newer
            self._newer = {}
        self._newer[key] = head

    def _forget_after_outage(self) -> None:
        epoch = connection_epoch(self._client)
        is_silent = monotonic_seconds() - self._responded_at > SILENCE_SECONDS
        if is_silent or epoch is not self._epoch:
            self._newer = {}
            self._older = {}
            self._epoch = epoch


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
        wanted = [message for message in messages if self.includes(version_of(message))]
        wanted.sort(key=version_of, reverse=self.desc)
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
        if self.lte is not None and version_of(oldest[-1]) >= self.lte:
            return True
        return len(self.apply(oldest)) == self.limit

    def is_within_newest(self, newest: Messages) -> bool:
        """Whether no earlier message matters. `newest` is in reverse order."""
        earlier_max = highest_of(newest[-1])
        if self.gt is not None and earlier_max <= self.gt:
            return True
        if not self.desc or self.limit is None:
            return False
        versions = map(version_of, newest)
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
            self._page_ends[key, version_of(last)] = last.offset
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
        if not history.messages or version_of(history.messages[0]) != version:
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
        queue_id = queue_id_of(history.messages[0])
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
            queue_id = queue_id_of(last)
            is_ascending = is_marked_ascending(last)
            if not is_ascending:
                # The last message has no mark. One read of the whole history makes up for that,
                # and the next save then stores the mark.
                known = self._recall(key, queue_id, history.version)
                was_checked = known is not None and known.is_ascending
                is_ascending = was_checked or (is_whole and _descend(messages))
            head = KeyHead(queue_id, history.version, highest_of(last), is_ascending)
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
        lte = version_of(last)
        if selection.lte is not None:
            lte = min(lte, selection.lte)
        count = _COUNT_MAX if selection.limit is None else min(selection.limit, _COUNT_MAX)
        if gt is not None and not selection.desc and count < lte - gt:
            lowest = gt + 1
            start = self._seek(key, range(lowest - _SLACK, lowest + 1), last).low
            unwanted = _clamp(lowest - version_of(start), 0, _SLACK)
            messages = self._read(key, last, after=start.offset - 1, count=count + unwanted)
            # A message that was appended meanwhile may be out of order.
            return [message for message in messages if message.offset <= last.offset]
        if gt is not None:
            count = min(count, lte - gt)
        if count <= 0:
            return []
        start = self._seek(key, range(lte, lte + _SLACK + 1), last).high
        unwanted = _clamp(version_of(start) - lte, 0, _SLACK)
        return self._read(key, last, after=start.offset + 1, count=count + unwanted, reverse=True)

    def _seek(self, key: bytes, window: range, last: BaseMessage) -> _SeekResult:
        """Find a message whose version is in `window`, or else the nearest ones around it.

        Interpolation needs one step if the key's messages are spread evenly over the log. Every other
        step bisects instead, so that an uneven spread still takes a logarithmic number of steps.
        """
        if version_of(last) < window.stop:
            return _SeekResult(last, last)
        [low] = self._read(key, last, after=-1, count=1)
        if version_of(low) >= window.start:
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
                version = version_of(message)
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
        if not messages or queue_id_of(messages[0]) != queue_id_of(last):
            raise _LogReplacedError
        return messages


def _descend(messages: Messages) -> bool:
    versions = map(version_of, messages)
    return all(first > second for first, second in pairwise(versions))


def _share_below(window: range, low: BaseMessage, high: BaseMessage) -> float:
    """Return the share of the versions from `low` to `high` that are below the middle of the window."""
    middle = (window.start + window.stop) // 2
    lowest = version_of(low)
    return (middle - lowest) / (version_of(high) - lowest)


def _clamp(value: int, lowest: int, highest: int) -> int:
    return max(lowest, min(value, highest))
