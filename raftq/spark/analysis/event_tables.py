"""Replays part of one Raft group's log into `EventTables`: an Arrow table of events, and one of messages.

This is the first step of an analysis, and runs in Spark tasks. An event is something that happened to a range
of offsets, such as a delivery or an ack; `raftq.past.log_events` and `raftq.past.log_events` define the kinds. Here
the state machine's journal of changes becomes columns directly, because an object for each event costs almost
half as much as the replay itself. The tables depend on nothing but their entries and the state before them,
so they can be saved and serve any later analysis.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.batch import PUBLISH, Batch, Buffer, read_stamp
from raftq.base.endings import FILTERED
from raftq.base.failure_texts import without_ciphertext
from raftq.base.limits import MIB
from raftq.broker.queue.commands import Configure, Release, layout
from raftq.broker.queue.commands.core import Commit
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.move_commands import FENCE
from raftq.broker.queue.commands.recovery_commands import RestartPartition
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.consuming.requeueing import RELEASED
from raftq.broker.queue.effects import GIVEN_BACK, WAITING, MessageChange
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import is_guest_id
from raftq.broker.queue.replies import Published
from raftq.broker.queue.state.in_flight import EXPIRED, INTERRUPTED, VANISHED
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import Corrupted, ProtocolError
from raftq.jobs.calls.job_messages import task_name
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.log.storage.batch_index import stamped
from raftq.past import log_events
from raftq.past.log_events import LogEvent
from raftq.past.partition_routes import Guests, Transitions, state_of
from raftq.spark.analysis.aggregates import QueueLimits
from raftq.spark.analysis.array_columns import TIME, codes, is_among
from raftq.spark.analysis.outages import blocked_sends
from raftq.spark.batch_arrays import BatchArrays
from raftq.spark.header_arrays import addressees

EVENTS: Final = pa.schema(
    {
        **dict.fromkeys(("event", "subscription", "reason"), pa.string()),
        **dict.fromkeys(("queue", "partition", "offset", "count"), pa.int64()),
        **dict.fromkeys(("log_time", "due_at"), TIME),
        **dict.fromkeys(("delivery", "session", "delivery_count"), pa.int64()),
        **dict.fromkeys(("group", "move", "index", "position"), pa.int64()),
        **dict.fromkeys(("is_given_back", "is_lost"), pa.bool_()),
    }
)
"""`is_lost` marks a delivery that was requeued because its consumer had vanished."""
MESSAGES: Final = pa.schema(
    {
        **dict.fromkeys(("queue", "partition", "offset"), pa.int64()),
        "sent_at": TIME,
        "key": pa.binary(),
        **dict.fromkeys(("task", "returned_to"), pa.string()),
    }
)
"""`returned_to` is `QUEUE~SUBSCRIPTION` for a dead letter that was redriven to one subscription."""

LOG: Final = "log"
"""The queue has `retain="log"`, so clients may read it by offset and never consume it."""
CONSUMED: Final = "consumed"
"""A consumer of this log's default subscription has acknowledged a message, however long ago."""
PAUSED: Final = "paused"
RESUMED: Final = "resumed"
LIMITS: Final = "limits"
"""From here on, the queue has the `QueueLimits` in `reason`. A queue without this note has the defaults."""
LEADERLESS: Final = "leaderless"
"""The group's log is silent from `log_time` until a new leader's first entry, at `due_at`."""
BLOCKED: Final = "blocked"
"""The group had no event from `log_time` to `due_at`. A send waited through the last `reason` microseconds."""
NOTES: Final = frozenset((LOG, CONSUMED, PAUSED, RESUMED, LIMITS, LEADERLESS, BLOCKED))
"""The *notes*: kinds of event that only these tables have. They concern a queue or a group, and no message."""

_KINDS: Final = log_events.KINDS | log_events.ANALYSIS_KINDS | log_events.MARKERS | NOTES | {FILTERED}
_SCHEDULED_KINDS: Final = frozenset(("redriven", WAITING))
_TASK_CHARACTERS_MAX: Final = 300
_CHANGES_MAX: Final = 50_000
_BATCH_BYTES_MAX: Final = 16 * MIB
"""With this many changes or bytes, the tables end before the next entry, which bounds a task's memory."""


class EventTables(NamedTuple):
    """The events and the messages of consecutive log entries, in the schemas `EVENTS` and `MESSAGES`."""

    events: pa.Table
    messages: pa.Table


EMPTY: Final = EventTables(EVENTS.empty_table(), MESSAGES.empty_table())


def of_messages(rows: pa.Table) -> EventTables:
    """Tables without events, from rows that have the columns of `MESSAGES` up to `task`."""
    rows = rows.append_column("returned_to", pa.nulls(len(rows)))
    return EMPTY._replace(messages=rows.select(MESSAGES.names).cast(MESSAGES))


def queue_names(table: pa.Table, names: Mapping[int, str]) -> pa.Array:
    """The name of each row's queue, or null."""
    distinct = pa.array(map(names.get, table["queue"].unique().to_pylist()), pa.string())
    return distinct.take(codes(table["queue"]))


def joined(pieces: Iterable[EventTables]) -> EventTables:
    event_tables, message_tables = zip(*pieces, strict=True)
    return EventTables(
        events=pa.concat_tables(event_tables).combine_chunks(),
        messages=pa.concat_tables(message_tables).combine_chunks(),
    )


def event_tables_of(
    group: int, replay: Replay[QueueMachine], steps: Iterable[AppliedCommand], *, in_full: bool = False
) -> Iterator[EventTables]:
    """Yield tables of consecutive entries. The first also lists the state at the start. `steps` must be lazy.

    `in_full` adds what only a `History` needs; see `_FullEventRecorder`.

    Raises: Corrupted, after it has yielded what precedes the damage.
    """
    recorder = (_FullEventRecorder if in_full else _EventRecorder)(group, replay.machine)
    recorder.add_events(log_events.opening(replay))
    recorder.add_events(log_events.open_deliveries(replay))
    for partition in log_events.partitions_in_service(replay.machine):
        recorder.add_options(partition, replay.index, replay.log_time)
    recorder.add_events(_consumed_logs(replay))
    try:
        for step in steps:
            if step.meta.position == 0 and recorder.is_full():
                yield recorder.take()
            if not step.header and replay.log_time:  # An empty command is a new leader's first.
                silence = log_events.marker(LEADERLESS, replay)
                recorder.add_events([silence._replace(index=step.meta.index, due_at=step.meta.log_time)])
            recorder.add_step(step)
    except Corrupted:
        yield recorder.take()
        raise
    recorder.add_events(_consumed_logs(replay))
    recorder.add_events([log_events.marker(log_events.ENDED, replay)])
    yield recorder.take()


def _consumed_logs(replay: Replay[QueueMachine]) -> Iterator[LogEvent]:
    """Yield a `CONSUMED` note for each log whose default subscription has ever settled a message.

    Without these, a log whose consumer died before the analyzed time would pass for one that needs none.
    """
    consumed = {}
    for partition in log_events.partitions_in_service(replay.machine):
        default = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
        if partition.config.retain == "log" and default is not None and default.settled:
            consumed[partition.queue] = partition
    for partition in consumed.values():
        note = log_events.partition_event(CONSUMED, partition, index=replay.index, log_time=replay.log_time)
        yield note._replace(count=0)


def task_names(bodies: pa.Array) -> pa.Array:
    """The task that each body calls, or null."""
    may_call = np.asarray(pc.match_substring_regex(bodies, '"task"').fill_null(False), bool)
    names = list(map(task_name, bodies.filter(may_call).to_pylist()))
    # A sender can choose any text, and Arrow refuses a lone surrogate.
    storable = {
        name: name[:_TASK_CHARACTERS_MAX].encode(errors="backslashreplace").decode() for name in set(names) if name
    }
    found = pa.array([storable.get(name or "") for name in names], pa.string())
    return found.take(pa.array(may_call.cumsum() - 1, mask=~may_call))


class _EventRecorder:
    """Collects the rows of `EventTables`. They are plain tuples, which the garbage collector soon ignores."""

    def __init__(self, group: int, machine: QueueMachine) -> None:
        self._group = group
        self._machine = machine
        self._journal = machine.keep_journal()
        self._transitions = Transitions(machine)
        self._guests = Guests()
        self._log_queues: set[int] = set()
        self._paused_queues: set[int] = set()
        self._limits: dict[int, QueueLimits] = {}
        self._changes: list[tuple[object, ...]] = []
        """The fields of a `MessageChange`, and then its index and log time."""
        self._sends: list[tuple[int, int, int, int]] = []
        """The queue, partition, first offset and time of each of `_batches`."""
        self._batches: list[Buffer] = []
        self._batch_bytes = 0
        self._timed_sends: list[tuple[int, int]] = []
        """The position in `_batches` and the log index of each send whose delay only an outage explains."""
        self._crowded_queues: set[int] = set()
        """Those that have been half full. Their senders may have waited for room, which is no outage."""

    def is_full(self) -> bool:
        return len(self._changes) >= _CHANGES_MAX or self._batch_bytes >= _BATCH_BYTES_MAX

    def add_step(self, step: AppliedCommand) -> None:
        command = step.header[0] if step.header else 0
        index = step.meta.index
        now = step.meta.log_time
        if command == PUBLISH:
            self._add_publish(step)
        # RELEASE requeues a session's messages. Without `goodbye`, its client did not close in good order.
        has_vanished = command == layout.RELEASE and not _is_goodbye(step)
        for change in self._journal:
            if change.kind in _SCHEDULED_KINDS:
                self._add_scheduled(change, index, now)
            elif command == layout.TICK and change.kind == INTERRUPTED:
                self._add(change._replace(kind=EXPIRED), index, now)
            elif has_vanished and change.kind == RELEASED:
                self._add(change._replace(kind=INTERRUPTED), index, now)
            else:
                self._add(change, index, now)
        self._journal.clear()
        if command == layout.MOVE:
            transition = self._transitions.after(step)
            if transition is not None and transition.command.action != FENCE:
                self.add_events(log_events.backlog(transition.partition, index=index, log_time=now))
                self.add_events(log_events.arrival(transition.partition, step))
                self.add_options(transition.partition, index, now)
        elif command in {layout.CONFIGURE, layout.OPEN_AT_FLOOR}:
            configure = decode(step.header)
            if isinstance(configure, RestartPartition):
                configure = configure.partition
            assert isinstance(configure, Configure)
            for partition in self._machine.partitions_of(configure.queue):
                # A new queue states even the defaults, which end the limits of a deleted namesake.
                self.add_options(partition, index, now, with_defaults=True)

    def add_options(self, partition: Partition, index: int, now: int, *, with_defaults: bool = False) -> None:
        """Add a note for each option of the partition's queue that an analysis needs, if it has changed."""
        self._note_if_crowded(partition)
        note = log_events.partition_event(LOG, partition, index=index, log_time=now)._replace(count=0)
        if partition.config.retain == "log" and partition.queue not in self._log_queues:
            self._log_queues.add(partition.queue)
            self.add_events([note])
        if partition.config.paused != (partition.queue in self._paused_queues):
            self._paused_queues ^= {partition.queue}
            self.add_events([note._replace(event=PAUSED if partition.config.paused else RESUMED)])
        limits = QueueLimits.of(partition.config)
        implied = None if with_defaults else QueueLimits()
        if limits != self._limits.get(partition.queue, implied):
            self._limits[partition.queue] = limits
            self.add_events([note._replace(event=LIMITS, reason=limits.to_json())])

    def _note_if_crowded(self, partition: Partition) -> None:
        messages = partition.config.messages_share(partition.number)
        size = partition.config.bytes_share(partition.number)
        if (messages or size) and not partition.has_room(-(-messages // 2), size // 2):
            self._crowded_queues.add(partition.queue)

    def add_events(self, found: Iterable[LogEvent]) -> None:
        for event in found:
            change = MessageChange(
                event.event,
                queue=event.queue,
                partition=event.partition,
                subscription=event.subscription or "",
                start=event.offset,
                stop=event.stop,
                reason=event.reason or "",
                delivery=event.delivery or 0,
                session=event.session or 0,
                delivery_count=event.delivery_count or 0,
                due=event.due_at,
                move=event.move,
            )
            self._add(change, event.index, event.log_time)

    def _add(self, change: MessageChange, index: int, now: int) -> None:
        # A partition that has moved here from another group has stand-in ids for that group's sessions.
        if is_guest_id(change.session):
            change = change._replace(session=self._guests.shown(self._machine, change.session))
        self._changes.append((*change, index, now))

    def _add_scheduled(self, change: MessageChange, index: int, now: int) -> None:
        partition = log_events.partition_of(self._machine, change)
        for start, stop, due in log_events.due_times(partition, change.start, change.stop, now):
            self._add(change._replace(start=start, stop=stop, due=due), index, now)

    def _add_publish(self, step: AppliedCommand) -> None:
        offsets = stamped(step.header)
        assert offsets is not None, "the state machine has read the header"
        queue, number, first, end = offsets
        if not isinstance(step.applied.reply, Published):
            # The copy that a partition move imports stands in for an original that the source may lack.
            stamp = read_stamp(step.header)
            if stamp.is_imported:
                self._add_batch(step.body, (queue, number, first, stamp.appended_at))
            return
        now = step.meta.log_time
        self._add_batch(step.body, (queue, number, first, now))
        partition = state_of(self._machine, queue, number)
        assert partition is not None, "it has accepted the batch"
        self._note_if_crowded(partition)
        if partition.queue not in self._crowded_queues:
            self._timed_sends.append((len(self._batches) - 1, step.meta.index))
        self._add_sent(partition, first, end, step)

    def _add_sent(self, partition: Partition, first: int, end: int, step: AppliedCommand) -> None:
        for wanted in self._wanted(partition, first, end, step) or [("", first, end)]:
            self._add_waits(partition, wanted, step)

    def _add_waits(self, partition: Partition, wanted: tuple[str, int, int], step: AppliedCommand) -> None:
        """Record that new messages wait in a subscription or, if its name is "", that they were `published`."""
        name, low, high = wanted
        meta = step.meta
        kind = WAITING if name else "published"
        place = partition.queue, partition.number, name
        for start, stop, due in log_events.due_times(partition, low, high, meta.log_time):
            change = MessageChange(kind, *place, start, stop, due=due, move=partition.last_move)
            self._changes.append((*change, meta.index, meta.log_time))

    def _wanted(self, partition: Partition, first: int, end: int, step: AppliedCommand) -> list[tuple[str, int, int]]:
        """The ranges of a new batch that each subscription wants. The others are taken off the journal.

        With their events, an analysis would cost as much as if every subscription got every message. For the
        balance, one event `FILTERED` has in `reason` all subscriptions that rejected `count` messages of the batch.
        """
        if not partition.has_filtered:
            return [(name, first, end) for name in partition.subscriptions]
        filtered = {name: RangeSet() for name in partition.subscriptions}
        others = []
        for change in self._journal:
            if change.kind == "discarded" and change.reason == FILTERED:
                filtered[change.subscription].add(change.start, change.stop)
            else:
                others.append(change)
        self._journal[:] = others
        by_count = defaultdict(list)
        for name, own in filtered.items():
            if own:
                by_count[own.count()].append(name)
        for count, names in by_count.items():
            place = partition.queue, partition.number, ""
            note = MessageChange(FILTERED, *place, first, first + count, json.dumps(names))
            self._add(note, step.meta.index, step.meta.log_time)
        return [(name, *part) for name, own in filtered.items() for part in own.missing(first, end)]

    def _add_batch(self, data: Buffer, send: tuple[int, int, int, int]) -> None:
        self._sends.append(send)
        self._batches.append(data)
        self._batch_bytes += len(data)

    def _add_blocked_sends(self) -> None:
        timed, self._timed_sends = self._timed_sends, []
        if not timed:
            return
        places, indexes = np.array(timed).T
        headers = BatchArrays(self._batches).headers[places]
        stored_at = np.array(self._sends)[places, -1]
        event_times = np.fromiter((change[-1] for change in self._changes), np.int64)
        for queue, start, stop, waited in blocked_sends(headers, stored_at, event_times):
            index = int(indexes[np.searchsorted(stored_at, stop)])
            self._add(MessageChange(BLOCKED, queue, 0, "", 0, 0, str(waited), due=stop), index, start)

    def take(self) -> EventTables:
        """The rows since the last call. Raises: Corrupted."""
        self._add_blocked_sends()
        changes, self._changes = self._changes, []
        sends, self._sends = self._sends, []
        batches, self._batches = self._batches, []
        self._batch_bytes = 0
        try:
            tables = [MESSAGES.empty_table(), *_message_tables(np.array(sends), batches)]
        except ProtocolError as error:
            raise Corrupted(f"a batch cannot be read: {error}") from error
        return EventTables(_event_table(self._group, changes), pa.concat_tables(tables))


class _FullEventRecorder(_EventRecorder):
    """Also records each send as `published`, filtered messages, `FILTER` notes and the column `transaction`."""

    def __init__(self, group: int, machine: QueueMachine) -> None:
        super().__init__(group, machine)
        self._filters: dict[tuple[int, int, int, str], str] = {}
        self._transaction = range(0)
        """The positions, in this entry, of a COMMIT and the publishes after it."""
        self._transactions: dict[int, int] = {}
        """The column `transaction`, by position in `_changes`."""
        self._has_stepped = False

    def add_step(self, step: AppliedCommand) -> None:
        if not self._has_stepped:
            # A reader that has the log before these tables drops the notes of its start.
            self._filters.clear()
            self._has_stepped = True
        meta = step.meta
        if meta.position == 0:
            self._transaction = range(0)
        if step.header and step.header[0] == layout.COMMIT:
            commit = decode(step.header)
            assert isinstance(commit, Commit)
            self._transaction = range(meta.position, meta.position + 1 + len(commit.stamps))
        first = len(self._changes)
        super().add_step(step)
        if meta.position in self._transaction:
            places = range(first, len(self._changes))
            self._transactions |= dict.fromkeys(places, self._transaction.start)

    def _add(self, change: MessageChange, index: int, now: int) -> None:
        super()._add(change, index, now)
        if change.kind in {"delivered", log_events.HELD}:
            partition = log_events.partition_of(self._machine, change)
            self._add_filter(partition, change.subscription, index, now)

    def _add_sent(self, partition: Partition, first: int, end: int, step: AppliedCommand) -> None:
        self._add_waits(partition, ("", first, end), step)
        for name in partition.subscriptions:
            self._add_filter(partition, name, step.meta.index, step.meta.log_time)
            self._add_waits(partition, (name, first, end), step)

    def _add_filter(self, partition: Partition, name: str, index: int, now: int) -> None:
        text = partition.subscriptions[name].filter
        key = (partition.queue, partition.number, partition.last_move, name)
        if self._filters.get(key) != text:
            self._filters[key] = text
            note = log_events.partition_event(log_events.FILTER, partition, index=index, log_time=now)
            self.add_events([note._replace(subscription=name, reason=text, count=0)])

    def take(self) -> EventTables:
        transactions, self._transactions = self._transactions, {}
        recorded = super().take()
        column = pa.array(map(transactions.get, recorded.events["position"].to_pylist()), pa.int64())
        return recorded._replace(events=recorded.events.append_column("transaction", column))


def _is_goodbye(step: AppliedCommand) -> bool:
    release = decode(step.header)
    assert isinstance(release, Release)
    return release.goodbye


def _event_table(group: int, changes: list[tuple[object, ...]]) -> pa.Table:
    if not changes:
        return EVENTS.empty_table()
    names = (*MessageChange._fields, "index", "log_time")
    fields = dict(zip(names, zip(*changes, strict=True), strict=True))
    # Each ciphertext is unique, so no error of an encrypted queue would count as a common one.
    shown = {reason: without_ciphertext(reason) for reason in set(fields["reason"])}
    fields["reason"] = tuple(map(shown.get, fields["reason"]))
    kinds = pa.array(fields["kind"], pa.string()).dictionary_encode()
    renamed = [log_events.RENAMED.get(kind, kind) for kind in kinds.dictionary.to_pylist()]
    columns = fields | {
        "event": pa.array(renamed).take(kinds.indices),
        "offset": fields["start"],
        "count": np.array(fields["stop"]) - np.array(fields["start"]),
        "due_at": fields["due"],
        "group": np.full(len(changes), group),
        "position": np.arange(len(changes)),
        "is_given_back": pc.equal(kinds, GIVEN_BACK),
        "is_lost": pc.or_(pc.equal(kinds, INTERRUPTED), _blames_crash(kinds, fields["reason"])),
    }
    # The journal has 0 or "" in a field that does not apply.
    absent = {"subscription": "", "reason": "", "delivery": 0, "session": 0, "delivery_count": 0}
    for name, nothing in absent.items():
        values = pa.array(fields[name], EVENTS.field(name).type)
        columns[name] = pc.if_else(pc.equal(values, nothing), None, values)
    table = pa.table(columns, EVENTS)
    return table.filter(is_among(table["event"], _KINDS))


def _blames_crash(kinds: pa.Array, reasons: tuple[object, ...]) -> pa.Array:
    """Mark the requeues that followed a crash. Only the reason tells, as later TICKs finish a large session's."""
    return pc.and_(pc.equal(kinds, RELEASED), pc.equal(pa.array(reasons, pa.string()), VANISHED))


def _message_tables(sends: np.ndarray, batches: list[Buffer]) -> Iterator[pa.Table]:
    """Decode batches into tables, decompressing a few at a time because they can grow a thousandfold."""
    if not batches:
        return
    codecs = BatchArrays(batches).headers["codec"].tolist()
    plain: list[Buffer] = []
    size = 0
    for done, (data, codec) in enumerate(zip(batches, codecs, strict=True), 1):
        plain.append(Batch(data).data if codec else data)
        size += len(plain[-1])
        if size >= _BATCH_BYTES_MAX or done == len(batches):
            yield _message_table(sends[done - len(plain) : done], BatchArrays(plain))
            plain = []
            size = 0


def _message_table(sends: np.ndarray, batches: BatchArrays) -> pa.Table:
    queues, partitions, offsets, times = sends.T
    columns = {
        "queue": batches.spread(queues),
        "partition": batches.spread(partitions),
        "offset": batches.numbered(offsets),
        "sent_at": batches.spread(times),
        "key": batches.keys(),
        "task": task_names(batches.bodies()),
        "returned_to": _returned_to(batches),
    }
    return pa.table(columns, MESSAGES)


def _returned_to(batches: BatchArrays) -> pa.Array:
    times = batches.column("time", "<i8", "base_time")
    names = np.full(len(times), None)
    for row, addressee in addressees(batches.raw_headers(), times).items():
        names[row] = f"{addressee.queue}~{addressee.subscription}"
    return pa.array(names, pa.string())
