"""The library's recorders and subscriptions, on logs of one partition with indexed keys.

An insert reads its keys, checks the library's constraints, and appends on the condition that the
keys have not changed. After a conflict it checks again: only a broken constraint is an error.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any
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

from raftq.client.blocking import Client
from raftq.client.blocking.transaction import BlockingTransaction
from raftq.client.message import BaseMessage
from raftq.client.reading.requests import QueueReads
from raftq.client.reading.skipped import Skipped
from raftq.client.results import QueueDescription
from raftq.contrib.eventsourcing import events
from raftq.errors import Conflict, MessageTooLarge, OffsetOutOfRange, RaftqError
from raftq.ids import Partition

_GROWTH = 8
"""How many times further each step of a backward search reaches."""


@contextmanager
def library_errors() -> Iterator[None]:
    try:
        yield
    except MessageTooLarge as error:
        raise DataError(str(error)) from error
    except RaftqError as error:
        raise OperationalError(str(error)) from error


def _commit(client: Client, stage: Callable[[BlockingTransaction], None]) -> list[int]:
    """Repeat a transaction until it has no conflict, and return its offsets."""
    while True:
        with library_errors(), suppress(Conflict):
            with client.transaction() as tx:
                stage(tx)
            return [receipt.offset for receipt in tx.receipts]


def _below(messages: Iterator[BaseMessage], stop: int) -> Iterator[BaseMessage]:
    """The messages whose offsets are below `stop`. Counting them would not do, since a promotion skips offsets."""
    for message in messages:
        if message.offset >= stop:
            return
        yield message
        if message.offset == stop - 1:
            return  # Reading one more could take another request, or raise at a gap beyond `stop`.


def _skipped_offsets(client: Client, log: QueueDescription) -> Skipped:
    """Those of the log's only partition. They are cached, so most calls make no request."""
    router = client._inner._router  # noqa: SLF001 - the client has no public call for them.

    async def ask() -> Skipped:
        info = await router.queue(log.name, client.timeout)
        if info.id != log.id:
            info = await router.recent_queue(log.name, client.timeout)
        return await QueueReads(router, info, client.timeout).skipped(Partition(0))

    return client._bridge.run(ask())  # noqa: SLF001


class RaftqAggregateRecorder(AggregateRecorder):
    """Stores the events or snapshots of aggregates."""

    def __init__(self, client: Client, log: str) -> None:
        self.client = client
        self.log = log

    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        _commit(self.client, lambda tx: self._stage(tx, stored_events, **kwargs))
        return None

    def _stage(
        self, tx: BlockingTransaction, stored: Sequence[StoredEvent], **_kwargs: Any
    ) -> None:
        if not stored:
            return
        keys = [events.key_of(event.originator_id) for event in stored]
        versions: dict[bytes, list[int]] = {}
        for key, event in zip(keys, stored, strict=True):
            versions.setdefault(key, []).append(event.originator_version)
        expected, highest, headers = {}, {}, []
        for key, new in versions.items():
            expected[key], highest[key] = self._check_new(key, new)
        for key, event in zip(keys, stored, strict=True):
            highest[key] = max(highest[key], event.originator_version)
            headers.append(events.headers_of(event, highest[key]))
        bodies = [event.state for event in stored]
        tx.append(self.log, bodies, keys=keys, headers=headers, expected_versions=expected)

    def _check_new(self, key: bytes, new: list[int]) -> tuple[int | None, int]:
        """Return the key's token, and the aggregate's highest version or else its first new one."""
        found, token = self._search(key, 1, lambda found: events.highest_of(found[-1]) < min(new))
        if len(set(new).difference(map(events.version_of, found))) < len(new):
            raise IntegrityError(f"a version of {key.decode()!r} would be recorded twice")
        return token, events.highest_of(found[0]) if found else new[0]

    def _search(
        self, key: bytes, limit: int | None, is_enough: Callable[[Sequence[BaseMessage]], bool]
    ) -> tuple[Sequence[BaseMessage], int | None]:
        """Return enough of the key's messages, newest first, and its token."""
        while True:
            found = self.client.read_key(self.log, key, limit=limit, reverse=True)
            if limit is None or len(found.messages) < limit or is_enough(found.messages):
                return found.messages, found.version
            limit *= _GROWTH

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        def is_wanted(version: int) -> bool:
            return (gt is None or version > gt) and (lte is None or version <= lte)

        def is_enough(found: Sequence[BaseMessage]) -> bool:
            bound = events.highest_of(found[-1])
            if gt is not None and bound <= gt:
                return True
            top = sum(is_wanted(each) and each >= bound for each in map(events.version_of, found))
            return desc and limit is not None and top >= limit

        first_step = limit if desc and limit else None if gt is None else _GROWTH
        with library_errors():
            found, _ = self._search(events.key_of(originator_id), first_step, is_enough)
        wanted = [each for each in found if is_wanted(events.version_of(each))]
        wanted.sort(key=events.version_of, reverse=desc)
        return [events.event_of(each) for each in wanted[:limit]]


class RaftqApplicationRecorder(RaftqAggregateRecorder, ApplicationRecorder):
    """Also numbers all events: a notification's id is its offset plus one."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int]:
        offsets = _commit(self.client, lambda tx: self._stage(tx, stored_events, **kwargs))
        return [offset + 1 for offset in offsets[: len(stored_events)]]

    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        first = max((start or 0) - inclusive_of_start, 0)
        with library_errors(), self.client.reader(self.log, start=first, follow=False) as reader:
            if stop is not None and stop <= first:
                return []
            found = map(events.notification_of, reader if stop is None else _below(reader, stop))
            try:
                return [*islice((n for n in found if not topics or n.topic in topics), limit)]
            except OffsetOutOfRange:
                if reader.next_offset != first:  # A gap, and not a start beyond the end.
                    raise
                return []

    def max_notification_id(self) -> int | None:
        with library_errors():
            log = self.client.describe_queue(self.log)
            end = log.partitions[0].next_offset
            if not end:
                return None
            return _skipped_offsets(self.client, log).end_before(end) or None

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        return RaftqSubscription(self, gt, topics)


class RaftqSubscription(Subscription[RaftqApplicationRecorder]):
    """Follows an application's events, and waits through outages."""

    def __init__(
        self, recorder: RaftqApplicationRecorder, gt: int | None, topics: Sequence[str]
    ) -> None:
        super().__init__(recorder, gt, topics)
        self._first = max(gt or 0, 0)
        start = min(self._first, recorder.max_notification_id() or 0)
        self._reader = recorder.client.reader(recorder.log, start=start, reconnect=True)

    def stop(self) -> None:
        super().stop()
        self._reader.close()

    def __next__(self) -> Notification:
        while not self._has_been_stopped:
            try:
                found = events.notification_of(next(self._reader))
            except RaftqError as error:
                # An application may close right after it has stopped its subscriptions.
                raise (
                    StopIteration if self._has_been_stopped else OperationalError(error)
                ) from error
            if found.id > self._first and (not self._topics or found.topic in self._topics):
                return found
        raise StopIteration


class RaftqTrackingRecorder(TrackingRecorder):
    """Stores the position in each upstream application, with its name as the key."""

    def __init__(self, client: Client, tracking_log: str) -> None:
        self.client = client
        self.tracking_log = tracking_log

    def insert_tracking(self, tracking: Tracking) -> None:
        _commit(self.client, lambda tx: self._stage_tracking(tx, tracking))

    def max_tracking_id(self, application_name: str) -> int | None:
        with library_errors():
            return self._position(application_name.encode())[0]

    def _position(self, key: bytes) -> tuple[int | None, int | None]:
        found = self.client.read_key(self.tracking_log, key, limit=1, reverse=True)
        return int(found.messages[0].body) if found.messages else None, found.version

    def _stage_tracking(self, tx: BlockingTransaction, tracking: Tracking) -> None:
        key, new = tracking.application_name.encode(), tracking.notification_id
        position, token = self._position(key)
        if position is not None and new <= position:
            raise IntegrityError(f"{tracking.application_name!r} is processed up to {position}")
        tx.append(self.tracking_log, [b"%d" % new], keys=[key], expected_versions={key: token})


class RaftqProcessRecorder(RaftqApplicationRecorder, RaftqTrackingRecorder, ProcessRecorder):
    """Stores events and the position of their cause in one transaction."""

    def __init__(self, client: Client, log: str, tracking_log: str) -> None:
        RaftqApplicationRecorder.__init__(self, client, log)
        RaftqTrackingRecorder.__init__(self, client, tracking_log)

    def _stage(self, tx: BlockingTransaction, stored: Sequence[StoredEvent], **kwargs: Any) -> None:
        super()._stage(tx, stored)
        if (tracking := kwargs.get("tracking")) is not None:
            self._stage_tracking(tx, tracking)
