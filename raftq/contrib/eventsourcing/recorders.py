"""Implements the `eventsourcing` library's recorders and subscriptions on raftq logs with one partition.

Each aggregate is one indexed key, whose *head* has its latest version (`aggregates.py`). An insert checks the
library's constraints against the heads, and appends on the condition that they have not changed. It first tries
cached heads. After a conflict it reads them and checks again: only a broken constraint is an error.

A constraint is reported as broken only after a read. A remembered head may be of a log that has since been
restored, and that lacks the version in question.
"""

import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    DataError,
    IntegrityError,
    Notification,
    OperationalError,
    ProcessRecorder,
    StoredEvent,
    Subscription,
    Tracking,
    TrackingRecorder,
)

from raftq import BlockingMessage, Client, Receipt
from raftq.client.internal.log_pages import LogPageRequest, PagedLog
from raftq.contrib.eventsourcing import aggregates
from raftq.contrib.eventsourcing.aggregates import (
    UNWRITTEN,
    AggregateHistories,
    EventSelection,
    KeyHead,
    Messages,
    RecentHeads,
)
from raftq.errors import Conflict, CrossGroupTransaction, MessageTooLarge, OffsetOutOfRange, QueueNotFound, RaftqError

Result = TypeVar("Result")

_log: Final = logging.getLogger("raftq.client")

_FIRST_VERSIONS: Final = (0, 1)
"""An aggregate whose first event is saved is almost certainly new, so its key is not read first."""
ALLOW_GAPS: Final = "RAFTQ_ALLOW_GAPS"


@contextmanager
def library_errors() -> Iterator[None]:
    try:
        yield
    except MessageTooLarge as error:
        raise DataError(str(error)) from error
    except RaftqError as error:
        advice = ""
        if error.reason == "lost_history":
            advice = f". Rebuild what has processed the lost events, or accept the loss with {ALLOW_GAPS}=yes"
        raise OperationalError(f"{error}{advice}") from error


class _CheckedAppend(NamedTuple):
    """The messages of one insert for one log, and the heads that they were checked against."""

    log: str
    bodies: list[bytes]
    keys: list[bytes]
    headers: list[dict[str, str | int]] | None
    before: dict[bytes, KeyHead]
    """A head's `token` is raftq's version of the key, for compare-and-set; `highest` is the library's."""
    after: dict[bytes, KeyHead]
    """The new heads, without their queue ids and tokens."""
    heads: RecentHeads

    def append_with(self, append: Callable[..., Result]) -> Result:
        """Call the `append` of a client or of a transaction."""
        # A later queue has a higher id. If the heads disagree, the lowest id is that of a deleted queue,
        # and expecting it makes the append fail.
        queue_ids = [head.queue_id for head in self.before.values() if head.queue_id is not None]
        return append(
            self.log,
            self.bodies,
            keys=self.keys,
            headers=self.headers,
            expected_versions={key: head.token for key, head in self.before.items()},
            expected_queue_id=min(queue_ids, default=None),
        )

    def remember(self, receipts: Sequence[Receipt]) -> None:
        last_positions = {key: position for position, key in enumerate(self.keys)}
        for key, position in last_positions.items():
            receipt = receipts[position]
            head = self.after[key]._replace(queue_id=receipt.queue_id, token=receipt.version)
            self.heads.remember(key, head)


class _PrepareAppends(Protocol):
    """Checks an insert against the library's constraints, and returns its appends."""

    def __call__(self, *, may_recall: bool) -> list[_CheckedAppend]:
        """Check an insert against heads that it reads, or with `may_recall` also remembered ones."""


def _insert(client: Client, prepare: _PrepareAppends) -> list[int]:
    """Commit writes until there is no conflict, and return their offsets."""
    with library_errors():
        try:
            return _commit(client, prepare(may_recall=True))
        except Conflict:
            pass
        except (QueueNotFound, CrossGroupTransaction) as error:
            # The logs may have been created again, which the reads find out.
            if error.outcome != "not_applied":
                raise
        while True:
            with suppress(Conflict):
                return _commit(client, prepare(may_recall=False))


def _commit(client: Client, writes: list[_CheckedAppend]) -> list[int]:
    if len(writes) == 1:
        receipts = list(writes[0].append_with(client.append))
    else:
        with client.transaction() as tx:
            for write in writes:
                write.append_with(tx.append)
        receipts = list(tx.receipts)
    start = 0
    for write in writes:
        stop = start + len(write.keys)
        write.remember(receipts[start:stop])
        start = stop
    return [receipt.offset for receipt in receipts]


def _without_predecessor(stored: Sequence[StoredEvent], writes: list[_CheckedAppend]) -> dict[bytes, KeyHead]:
    """The heads of the aggregates whose first new event needs a version that is not stored."""
    first_events = {aggregates.key_of(event.originator_id): event for event in reversed(stored)}
    heads = {key: writes[0].before[key] for key in first_events}
    return {
        key: heads[key]
        for key, event in first_events.items()
        if event.originator_version > (heads[key].highest or 0) + 1 and aggregates.needs_predecessor(event)
    }


class RaftqAggregateRecorder(AggregateRecorder):
    """Stores the events or snapshots of aggregates."""

    def __init__(self, client: Client, log: str) -> None:
        self.client = client
        self.log = log
        self._histories = AggregateHistories(client, log)

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        _insert(self.client, partial(self._prepare, stored_events, **kwargs))
        return None

    def _prepare(self, stored: Sequence[StoredEvent], *, may_recall: bool, **_kwargs: Any) -> list[_CheckedAppend]:
        if not stored:
            return []
        keys = [aggregates.key_of(event.originator_id) for event in stored]
        versions: dict[bytes, list[int]] = {}
        for key, event in zip(keys, stored, strict=True):
            versions.setdefault(key, []).append(event.originator_version)
        before = {key: self._checked_head(key, new, may_recall=may_recall) for key, new in versions.items()}
        after = dict(before)
        headers = []
        for key, event in zip(keys, stored, strict=True):
            head = after[key]
            version = event.originator_version
            highest = version if head.highest is None else max(head.highest, version)
            is_ascending = head.is_ascending and head.is_below(version)
            after[key] = KeyHead(queue_id=None, token=None, highest=highest, is_ascending=is_ascending)
            headers.append(aggregates.headers_of(event, highest, is_ascending=is_ascending))
        bodies = [event.state for event in stored]
        return [_CheckedAppend(self.log, bodies, keys, headers, before, after, self._histories.heads)]

    def _checked_head(self, key: bytes, new: list[int], *, may_recall: bool) -> KeyHead:
        """Return a head whose history has none of the `new` versions. Raises: IntegrityError."""
        lowest = min(new)
        has_repeats = len(set(new)) < len(new)
        if may_recall and not has_repeats:
            head = self._histories.heads.recall(key)
            if head is None and lowest in _FIRST_VERSIONS:
                head = UNWRITTEN
            if head is not None and head.is_below(lowest):
                return head

        def is_enough(messages: Messages) -> bool:
            return aggregates.highest_of(messages[-1]) < lowest

        newest = self._histories.search(key, 1, is_enough)
        stored_versions = map(aggregates.version_of, newest.messages)
        if has_repeats or not set(new).isdisjoint(stored_versions):
            raise IntegrityError(f"a version of {key.decode()!r} would be recorded twice")
        return newest.head

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        selection = EventSelection(gt=gt, lte=lte, desc=desc, limit=limit)
        with library_errors():
            messages = self._histories.select(aggregates.key_of(originator_id), selection)
        return [aggregates.event_of(message) for message in messages]


class RaftqApplicationRecorder(RaftqAggregateRecorder, ApplicationRecorder):
    """Also numbers all events: a notification's id is its offset plus one."""

    allow_gaps = False
    """Whether a reader of notifications goes on from a position in lost history, and over trimmed events."""

    def __init__(self, client: Client, log: str) -> None:
        RaftqAggregateRecorder.__init__(self, client, log)
        self._pages = PagedLog(client, log)

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int]:
        offsets = _insert(self.client, partial(self._prepare, stored_events, **kwargs))
        return [offset + 1 for offset in offsets[: len(stored_events)]]

    def _prepare(self, stored: Sequence[StoredEvent], *, may_recall: bool, **_kwargs: Any) -> list[_CheckedAppend]:
        """Also refuse an event whose predecessor was lost in a restore. Its aggregate could never be loaded again."""
        writes = super()._prepare(stored, may_recall=may_recall)
        detached = _without_predecessor(stored, writes)
        if detached and may_recall:  # Another process may have saved the versions in between.
            writes = super()._prepare(stored, may_recall=False)
            detached = _without_predecessor(stored, writes)
        if detached:
            self._check_not_lost(detached)
        return writes

    def _check_not_lost(self, detached: dict[bytes, KeyHead]) -> None:
        """Raise IntegrityError if the log has gone back, unless a deletion explains the missing events."""
        log = self.client.describe_queue(self.log)
        if not log.partitions[0].jumps:
            return
        for key, head in detached.items():
            may_be_deleted = head.highest is None and (head.token is not None or log.config.get("forget_keys"))
            if not may_be_deleted:
                raise IntegrityError(
                    f"{key.decode()!r} is saved from a version that a restore, a promotion or a recovery has lost; "
                    "load it again, and restart an application that caches aggregates"
                )

    def _checked_head(self, key: bytes, new: list[int], *, may_recall: bool) -> KeyHead:
        """Check as the base class does. A deleted history only warns, because a snapshot may replace its events."""
        head = super()._checked_head(key, new, may_recall=may_recall)
        is_deleted = head.token is not None and head.highest is None
        if is_deleted and min(new) not in _FIRST_VERSIONS:
            _log.warning(
                "saving events to %r for an aggregate whose earlier events were deleted; "
                "if it was erased, repeat the deletion",
                self.log,
            )
        return head

    def select_notifications(
        self,
        start: int | None,
        limit: int | None,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        def is_wanted(message: BlockingMessage) -> bool:
            return not topics or aggregates.topic_of(message) in topics

        # The offset after a notification equals its id.
        first = 0 if start is None else start
        if inclusive_of_start:
            first -= 1
        count = sys.maxsize if limit is None else limit
        page = LogPageRequest(
            start=max(first, 0),
            stop=stop,
            limit=count,
            is_wanted=is_wanted,
            allows_gaps=self.allow_gaps,
            follows_message=not inclusive_of_start,
        )
        with library_errors():
            messages = self._pages.read(page)
        return [aggregates.notification_of(message) for message in messages]

    def max_notification_id(self) -> int | None:
        with library_errors():
            return self._pages.end() or None

    def subscribe(self, gt: int | None = None, topics: Sequence[str] = ()) -> Subscription[ApplicationRecorder]:
        # This refuses an id beyond the end. The subscription would otherwise skip the events that get the ids up to it.
        self.select_notifications(gt, 0, inclusive_of_start=False)
        return RaftqSubscription(self, gt, topics)


class RaftqSubscription(Subscription[RaftqApplicationRecorder]):
    """Follows an application's events, and waits through outages."""

    def __init__(self, recorder: RaftqApplicationRecorder, gt: int | None, topics: Sequence[str]) -> None:
        super().__init__(recorder, gt, topics)
        self._reader = recorder.client.reader(
            recorder.log, partition=0, start=max(gt or 0, 0), skip_duplicates=False, reconnect=True
        )
        self._gap: OffsetOutOfRange | None = None
        """A reader raises it only once, and a projection that tried again would then go on."""

    def stop(self) -> None:
        super().stop()
        self._reader.close()

    def __next__(self) -> Notification:
        while not self._has_been_stopped:
            try:
                with library_errors():
                    message = self._next_message()
            except OperationalError as error:
                # An application may close right after it has stopped its subscriptions.
                raise (StopIteration if self._has_been_stopped else error) from error.__cause__
            if message is None:
                break
            found = aggregates.notification_of(message)
            if not self._topics or found.topic in self._topics:
                return found
        raise StopIteration

    def _next_message(self) -> BlockingMessage | None:
        """Wait for the next event, and return None once the reader is closed."""
        while self._gap is None:
            try:
                return next(self._reader, None)
            except OffsetOutOfRange as gap:
                if self._recorder.allow_gaps and gap.reason != "not_written_yet":
                    _log.warning("%s", gap)
                else:
                    self._gap = gap
        raise self._gap


class RaftqTrackingRecorder(TrackingRecorder):
    """Stores the position in each upstream application, with its name as the key."""

    def __init__(self, client: Client, tracking_log: str) -> None:
        self.client = client
        self.tracking_log = tracking_log
        self._tracking_heads = RecentHeads(client)

    def insert_tracking(self, tracking: Tracking) -> None:
        _insert(self.client, partial(self._prepare_tracking, tracking))

    def max_tracking_id(self, application_name: str) -> int | None:
        with library_errors():
            return self._read_tracking_head(application_name.encode()).highest

    def _read_tracking_head(self, key: bytes) -> KeyHead:
        history = self.client.read_key(self.tracking_log, key, limit=1, reverse=True)
        head = KeyHead(queue_id=None, token=history.version, highest=None)
        if history.messages:
            [last] = history.messages
            head = head._replace(queue_id=aggregates.queue_id_of(last), highest=int(last.body))
        self._tracking_heads.remember(key, head)
        return head

    def _prepare_tracking(self, tracking: Tracking, *, may_recall: bool) -> list[_CheckedAppend]:
        key = tracking.application_name.encode()
        position = tracking.notification_id
        head = self._tracking_heads.recall(key) if may_recall else None
        if head is None or not head.is_below(position):
            head = self._read_tracking_head(key)
        if not head.is_below(position):
            raise IntegrityError(f"{tracking.application_name!r} is processed up to {head.highest}")
        write = _CheckedAppend(
            log=self.tracking_log,
            bodies=[b"%d" % position],
            keys=[key],
            headers=None,
            before={key: head},
            after={key: KeyHead(queue_id=None, token=None, highest=position)},
            heads=self._tracking_heads,
        )
        return [write]


class RaftqProcessRecorder(RaftqApplicationRecorder, RaftqTrackingRecorder, ProcessRecorder):
    """Stores events and the position of their cause in one transaction."""

    def __init__(self, client: Client, log: str, tracking_log: str) -> None:
        RaftqApplicationRecorder.__init__(self, client, log)
        RaftqTrackingRecorder.__init__(self, client, tracking_log)

    def _prepare(self, stored: Sequence[StoredEvent], *, may_recall: bool, **kwargs: Any) -> list[_CheckedAppend]:
        writes = super()._prepare(stored, may_recall=may_recall)
        if (tracking := kwargs.get("tracking")) is not None:
            writes += self._prepare_tracking(tracking, may_recall=may_recall)
        return writes
