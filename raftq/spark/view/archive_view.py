"""Finds the kinds of the messages in a log archive, as of its end.

The archive stores each Raft group's log as intervals: a snapshot and the entries after it. A state has only the
records of its last hours, so all snapshots from the selected time on are consulted.

Rules:

1. An interval is replayed only if the next snapshot has forgotten messages that were not settled at its start.
2. A state does not say why a message was removed, so the commands are read for a queue that may have removed any.
3. `delete_key` logs its key's digest once it has finished, and from feature level 10 only. So the keys of the messages
   that it has removed are looked up too, and everything before them with the same key counts as erased.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, zip_longest
from operator import itemgetter
from typing import Final, NamedTuple

from raftq.archive.record_format import OffsetRange
from raftq.base import batch
from raftq.base.endings import CANCELLED, KEY_DELETED, REPEATED
from raftq.broker.queue.administration.skipped_offsets import skipped
from raftq.broker.queue.administration.undelivered import queue_delays, recorded_kinds
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.retention_commands import read_note_deleted_key, read_remove_messages
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.client.reading.absent_offsets import NOTHING_ABSENT, OffsetSet
from raftq.errors import Corrupted, RaftqError
from raftq.log.raft.entry import COMMANDS, Entry, commands
from raftq.past.log_events import partitions_in_service
from raftq.spark.archived_logs.archive_source import ArchiveSource
from raftq.spark.archived_logs.interval_parts import IntervalPart, with_indexed_offsets
from raftq.spark.batch_arrays import BatchArrays
from raftq.spark.logs.event_scan import apply
from raftq.spark.logs.log_rows import batch_rows, entry_rows
from raftq.spark.view.message_kinds import Kind, OnDamage, PartitionKinds, QueueKinds, fail

_Key = tuple[int, int]
_FORGETTING: Final = frozenset((layout.RELEASE_HISTORY, layout.RELEASE_PAST, layout.DROP, layout.MOVE))
"""The kinds of command after which a group can lack a record that it had."""
_DISCARDS: Final = {CANCELLED: Kind.CANCELLED, REPEATED: Kind.DUPLICATE}


def kinds_in_archive(source: ArchiveSource, on_damage: OnDamage = fail) -> QueueKinds:
    """The kinds of the selected messages. If `on_damage` returns, what that interval would have told is missing."""
    collector = _Collector(source.queues, on_damage)
    catalog = source.catalog
    # A removal, or a cancellation in another group, can come at any later time.
    reads_to_end = any(
        queue.config.get("index_keys") or catalog.moves.get(queue_id)
        for queue_id, queue in catalog.queues.items()
        if collector.is_wanted(queue_id)
    )
    for group, selected in source.intervals().items():
        parts = source.parts_from_start(group)
        keys = {part.key for part in selected}
        # A selected part whose files are missing is no longer among the `parts`.
        if present := [position for position, part in enumerate(parts) if part.key in keys]:
            collector.add_group(parts[present[0] :], len(parts) if reads_to_end else len(present))
        elif reads_to_end:
            collector.add_group(parts, len(parts))
    for key, message_key, offset in _erased_messages(source, collector.of_kind(Kind.ERASED), on_damage):
        collector.add_erased_key(key, batch.key_digest(message_key), before=offset + 1)
    found: QueueKinds = {}
    for key in collector.ranges.keys() | collector.delays.keys() | collector.erased_keys.keys():
        listed = collector.ranges[key]
        for explained in (Kind.SUPERSEDED, Kind.ERASED, Kind.SKIPPED):
            for part in listed[explained]:
                listed[Kind.REMOVED].take(*part)
        ranges = {kind: OffsetSet(list(offsets)) for kind, offsets in listed.items() if offsets}
        if more := source.copies.absent.get(key, NOTHING_ABSENT).skipped:
            ranges[Kind.SKIPPED] = more | OffsetSet(list(listed[Kind.SKIPPED]))
        runs = groupby(sorted(collector.delays[key].items()), itemgetter(1))
        delays = [max(run) for _, run in runs]
        found[key] = PartitionKinds(ranges, erased_keys=collector.erased_keys[key], delays=delays)
    return found


def kinds_within(kinds: QueueKinds, stored: Sequence[OffsetRange]) -> QueueKinds:
    """What concerns the offsets that an interval's index lists."""
    spans: dict[_Key, range] = {}
    for each in stored:
        known = spans.get((each.queue, each.partition), each)
        spans[each.queue, each.partition] = range(min(known.start, each.start), max(known.stop, each.stop))
    return {key: kinds[key].within(offsets) for key, offsets in spans.items() if key in kinds}


class _Progress(NamedTuple):
    """How far a partition has come in one state."""

    recorded_from: int
    settled_below: int
    end: int
    may_have_removed: bool


_NEW: Final = _Progress(0, 0, 0, may_have_removed=False)


class _Collector:
    def __init__(self, queues: Collection[int] | None, on_damage: OnDamage) -> None:
        self.ranges: dict[_Key, dict[Kind, RangeSet]] = defaultdict(lambda: defaultdict(RangeSet))
        self.delays: dict[_Key, dict[int, int]] = defaultdict(dict)
        """The queue's `delay`, by the offset up to which a state has seen it."""
        self.erased_keys: dict[_Key, dict[bytes, int]] = defaultdict(dict)
        self._queues = queues
        self._on_damage = on_damage

    def is_wanted(self, queue: int) -> bool:
        return self._queues is None or queue in self._queues

    def of_kind(self, kind: Kind) -> dict[_Key, RangeSet]:
        return {key: listed[kind] for key, listed in self.ranges.items() if listed[kind]}

    def add_erased_key(self, key: _Key, digest: bytes, *, before: int) -> None:
        erased = self.erased_keys[key]
        erased[digest] = max(erased.get(digest, 0), before)

    def add_group(self, parts: Sequence[IntervalPart], selected: int) -> None:
        """Read the first `selected` parts, and later ones until the messages of those are settled."""
        after = self._add_snapshot(parts[0]) if parts else None
        ends: dict[_Key, _Progress] | None = None
        for number, (part, following) in enumerate(zip_longest(parts, parts[1:]), 1):
            before, after = after, following and self._add_snapshot(following)
            is_adjacent = following is not None and following.start.index == part.last
            try:
                if before is None or after is None or not is_adjacent or self._forgets(part, before, after):
                    self._replay(part)
                elif any(each.may_have_removed for each in after.values()):
                    for entry in part.entries():
                        self._add_removals(entry)
            except Corrupted as error:
                self._on_damage(Corrupted(f"group {part.group}: {part.as_gap(error)}"))
            if number >= selected and after is not None:
                ends = after if ends is None else ends
                if all(key not in after or after[key].settled_below >= each.end for key, each in ends.items()):
                    return

    def _forgets(self, part: IntervalPart, before: dict[_Key, _Progress], after: dict[_Key, _Progress]) -> bool:
        """Whether the snapshots around a part may both lack a record (rule 1)."""
        if any(each.recorded_from > before.get(key, _NEW).settled_below for key, each in after.items()):
            return True
        [(_, stored)] = with_indexed_offsets([part])
        if stored is None:
            return True
        published = {(each.queue, each.partition) for each in stored if self.is_wanted(each.queue)}
        return not (published | before.keys()) <= after.keys()

    def _add_snapshot(self, part: IntervalPart) -> dict[_Key, _Progress] | None:
        """Returns None if it is damaged. The replay of the part reports that."""
        with suppress(Corrupted):
            return self._add_state(part.begin_replay().machine)
        return None

    def _add_state(self, machine: QueueMachine) -> dict[_Key, _Progress]:
        progress: dict[_Key, _Progress] = {}
        for partition in partitions_in_service(machine):
            if not self.is_wanted(partition.queue):
                continue
            key, bounds = (partition.queue, partition.number), partition.bounds
            recorded = recorded_kinds(partition, bounds.released, partition.next_offset)
            for kind, ranges in (
                (Kind.DUPLICATE, recorded.duplicate),
                (Kind.CANCELLED, recorded.cancelled),
                (Kind.REMOVED, bounds.removed),
                (Kind.SKIPPED, [*skipped(partition), *partition.jumps]),
            ):
                for each in ranges:
                    self.ranges[key][kind].include(*each)
            for stop, delay in queue_delays(partition):
                self.delays[key].setdefault(stop, delay)  # A later state may have a delay that no message has got.
            progress[key] = _Progress(
                recorded_from=bounds.records_whole_from(partition.origins.folded_below),
                settled_below=bounds.needed_from,
                end=partition.next_offset,
                # Deleting a key whose messages are all gone leaves no trace in the state.
                may_have_removed=partition.config.index_keys and (partition.is_opted_in or bounds.readable_from > 0),
            )
        return progress

    def _replay(self, part: IntervalPart) -> None:
        replay = part.begin_replay()
        journal = replay.machine.keep_journal()
        try:
            for entry in part.entries():
                if any(header[0] in _FORGETTING for header in _headers(entry)):
                    self._add_state(replay.machine)
                self._add_removals(entry)
                apply(replay, entry)
                # A tick may fold a record at any time.
                for change in journal:
                    if change.reason in _DISCARDS and change.kind == "discarded" and self.is_wanted(change.queue):
                        listed = self.ranges[change.queue, change.partition]
                        listed[_DISCARDS[change.reason]].include(change.start, change.stop)
                journal.clear()
        finally:
            self._add_state(replay.machine)

    def _add_removals(self, entry: Entry) -> None:
        for header in _headers(entry):
            if header[0] == layout.REMOVE_MESSAGES:
                with suppress(RaftqError):  # The state machine has refused it too.
                    command = read_remove_messages(header)
                    kind = Kind.ERASED if command.reason == KEY_DELETED else Kind.SUPERSEDED
                    for each in command.ranges if self.is_wanted(command.queue) else ():
                        self.ranges[command.queue, command.partition][kind].include(*each)
            elif header[0] == layout.NOTE_DELETED_KEY:
                deleted = read_note_deleted_key(header)
                if self.is_wanted(deleted.queue):
                    self.add_erased_key((deleted.queue, deleted.partition), deleted.key_digest, before=deleted.before)


def _headers(entry: Entry) -> list[bytes]:
    return [header for header, _body in commands(entry) if header] if entry.kind == COMMANDS else []


def _erased_messages(
    source: ArchiveSource, erased: dict[_Key, RangeSet], on_damage: OnDamage
) -> Iterator[tuple[_Key, bytes, int]]:
    """Yield the partition, key and offset of each erased message (rule 3)."""
    for group in source.intervals() if erased else ():
        for part, stored in with_indexed_offsets(source.parts_from_start(group)):
            if stored is None or any(
                erased.get((each.queue, each.partition), RangeSet()).overlaps(each.start, each.stop) for each in stored
            ):
                try:
                    yield from _messages_at(part, erased)
                except Corrupted as error:
                    on_damage(error)


def _messages_at(part: IntervalPart, wanted: dict[_Key, RangeSet]) -> Iterator[tuple[_Key, bytes, int]]:
    """Yield the partition, key and offset of the wanted messages in a part. Raises: Corrupted."""
    queues = frozenset(queue for queue, _ in wanted)
    for entry in entry_rows(part.chunk()):
        for row in batch_rows(entry, check=False, queues=queues):
            if row.error:
                raise Corrupted(f"group {part.group}: {row.error}")
            key, base = (row.stamp.queue, row.stamp.partition), row.stamp.base_offset
            ranges = list(wanted[key].covered(base, base + row.stamp.count)) if key in wanted else []
            if ranges and row.header is not None:
                keys = BatchArrays([batch.unpacked(row.data, row.header)[0]]).keys().to_pylist()
                yield from ((key, keys[at - base], at) for each in ranges for at in range(*each) if keys[at - base])
