"""Works out which message bodies a forced recovery keeps of a queue group, and which are lost.

Only the state machine knows which messages are needed, so it is replayed to the end of the salvaged log
(`log/storage/salvage.py`). The log keeps the bodies of its unbroken part. Those from before a gap move to *kept
files*, as if the group had truncated its log past them, and the recovery appends the command that says so.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Final

from raftq.base import batch
from raftq.base.env import Disk
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.jumps import NO_JUMPS
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.commands.losses import DiscardLost, LostRange, encode_discard_lost
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import RaftqError
from raftq.log.host.history import complement
from raftq.log.log_replay import AnyMachine, Replay
from raftq.log.machine import PartitionRetention, TruncationBound
from raftq.log.raft.entry import COMMANDS, Buffer, Entry, commands
from raftq.log.storage.entry_flips import has_only_damaged_bodies
from raftq.log.storage.kept.files import KeptFiles
from raftq.log.storage.kept.format import TABLE_ROW_BYTES, KeptFile, PlacementKey, file_name, number_of
from raftq.log.storage.kept.salvage import intact_batches
from raftq.log.storage.reading import StoredBatch, published_at
from raftq.log.storage.salvage import SalvagedLog

_COMMAND_RANGES: Final = 1_000

_Offsets = defaultdict[PlacementKey, RangeSet]


def replayed(log: SalvagedLog, machine: AnyMachine) -> Replay[AnyMachine]:
    """Bring a new state machine to the end of a salvaged log. Raises: RaftqError, OSError."""
    if log.snapshot.index:
        machine.restore(log.snapshot_slices())
    replay = Replay(machine, log.snapshot.index, log.snapshot.log_time)
    for _, entry in log.entries(log.snapshot.index, log.last.index):
        replay.apply(entry)
    return replay


def salvage_log(disk: Disk, directory: str, *, incarnation: int) -> SalvagedLog:
    """Salvage a log, past the entries in which only message bodies are damaged. Raises: OSError.

    Such an entry changes the state as it did before. Taking it for a gap would drop all later ones.
    """
    log = SalvagedLog(disk, directory, incarnation=incarnation)
    with suppress(RaftqError):  # The log then ends before that entry.
        while (entry := log.next_damaged()) is not None:
            if not has_only_damaged_bodies(entry, is_filtered=False):
                break
            replay = replayed(log, QueueMachine())
            # A list, because every step must be taken.
            filtered = [_is_filtered(replay.machine, step.header) for step in replay.steps(entry)]
            if any(filtered) and not has_only_damaged_bodies(entry, is_filtered=True):
                break
            log.continue_after(entry, replay.machine.snapshot())
    return log


def _is_filtered(machine: QueueMachine, header: bytes) -> bool:
    """Whether applying a command reads its messages' headers, for filters or for returned dead letters."""
    if not _is_stamp(header):
        return False
    stamp = batch.read_stamp(header)
    state = machine.partition_state(stamp.queue, stamp.partition)
    return stamp.has_markers or (state is not None and state.filters.matcher is not None)


class SalvagedBodies:
    """The state of a queue group at the end of a salvaged log, and the bodies that it has.

    Raises: RaftqError if the state cannot be loaded; OSError.
    """

    def __init__(self, log: SalvagedLog) -> None:
        self._log = log
        self._machine = machine = QueueMachine()
        self.replay = replayed(log, machine)
        self._partitions = dict(_partitions_of(machine))
        self._log_starts: dict[PlacementKey, Offset] = {}
        """Each partition's first offset in the unbroken log."""
        self._stored: _Offsets = defaultdict(RangeSet)
        """The offsets whose bodies are in the unbroken log or in `kept_files`."""
        self.kept_files: list[KeptFile] = []
        """The listed kept files that stay in use."""
        self._sound_files: set[int] = set()
        self.unreadable_files: set[int] = set()
        """The kept files with read errors. They are replaced, or a node would wait for them and then exit."""
        self.moved_bytes = 0
        """The size of the batches that `moved` yields."""
        self.lost: tuple[LostRange, ...] = ()
        truncation_point, _ = machine.released
        self._is_beyond_truncation = log.base.index > truncation_point
        self._may_keep = machine.passing is not None or self._is_beyond_truncation
        if self._may_keep or not log.is_as_stored:
            self._find_bodies()

    @property
    def published(self) -> int:
        """The number of offsets that the group's partitions have assigned."""
        return sum(needs.end for needs in self._partitions.values())

    def count_unmarked(self) -> int:
        """Count the messages that were sent in the entries after the commit index. Raises: Corrupted, OSError."""
        entries = self._log.entries(self._log.commit_index, self._log.last.index)
        return sum(stamp.count for _, entry in entries for stamp, _ in _publishes(entry))

    @property
    def truncates(self) -> bool:
        """Whether the recovery must truncate the log, so that replicas expect kept files before its base."""
        # A replica may have carried out an ordinary truncation, and then lost its command with the log's tail.
        is_compacted = self._log.base.index == self._log.stored.released
        is_ordinary = self._machine.passing is None and not (self.moved_bytes or self.lost)
        return self._is_beyond_truncation and not (is_compacted and is_ordinary)

    @property
    def uses_kept_files(self) -> bool:
        return self.truncates or self._machine.passing is not None

    @property
    def has_sound_files(self) -> bool:
        """Whether every batch in `kept_files` verifies."""
        return len(self._sound_files) == len(self.kept_files)

    def commands(self) -> list[bytes]:
        """The commands that make the state agree with the bodies that exist."""
        headers = []
        if self.truncates:
            bounds = tuple(self._truncation_bounds())
            base = self._log.base
            headers.append(self._machine.release_past_command(base.index, base.chain, bounds))
        for at in range(0, len(self.lost), _COMMAND_RANGES):
            headers.append(encode_discard_lost(DiscardLost(self.lost[at : at + _COMMAND_RANGES])))
        if headers and self._machine.level < LOWEST_LIVE_LEVEL:
            headers.insert(0, encode_activate_level(LOWEST_LIVE_LEVEL))
        return headers

    def moved(self) -> Iterator[tuple[PlacementKey, StoredBatch]]:
        """Yield each batch that is wanted, and is neither in the unbroken log nor in `kept_files`."""
        if not self._may_keep:
            return
        taken: _Offsets = defaultdict(RangeSet)
        for key, found, is_history in self._loose_batches():
            start, stop = found.base_offset, _stop_of(found)
            is_new = any(any(taken[key].missing(*gap)) for gap in self._stored[key].missing(start, stop))
            if is_new and self._is_wanted(key, found, is_history=is_history):
                taken[key].include(start, stop)
                yield key, found

    def dropped(self) -> tuple[LostRange, ...]:
        """The offsets that the entries after the end of the log had assigned, as far as they are readable."""
        stops: dict[tuple[QueueId, PartitionNumber], int] = {}
        for key, stop in self._stops_after_the_end():
            stops[key[:2]] = max(stops.get(key[:2], 0), stop)
        ranges = []
        for (queue, partition), stop in sorted(stops.items()):
            needs = self._machine.kept_of(queue, partition)
            start = 0 if needs is None else needs.end
            if start < stop:
                ranges.append(LostRange(queue, partition, start, stop))
        return tuple(ranges)

    def retained(self) -> Iterator[LostRange]:
        """The offsets from each partition's first needed message to its end, without its jumps."""
        for key, needs in sorted(self._partitions.items()):
            first = self._machine.first_needed(key.queue, key.partition, needs.released, needs.end)
            partition = self._machine.partition_state(key.queue, key.partition)
            jumps = NO_JUMPS if partition is None else partition.jumps
            for offsets in () if first is None else jumps.missing(first, needs.end):
                yield LostRange(key.queue, key.partition, *offsets)

    def _find_bodies(self) -> None:
        log = self._log
        for _, entry in log.entries(log.base.index, log.last.index):
            for stamp, body in _publishes(entry):
                key = _key_of(stamp)
                self._log_starts.setdefault(key, stamp.base_offset)
                if len(body) >= batch.HEADER_BYTES:  # Compaction leaves only a digest.
                    self._stored[key].include(stamp.base_offset, stamp.base_offset + stamp.count)
        files = KeptFiles(log.names, log.open_file)
        for file in list(files.files.values()):
            self._take_kept_file(files, file)
        self.unreadable_files |= files.unreadable_files
        moved: _Offsets = defaultdict(RangeSet)
        for key, found in self.moved():
            moved[key].include(found.base_offset, _stop_of(found))
            self.moved_bytes += len(found.data) + TABLE_ROW_BYTES
        self.lost = tuple(each for key in sorted(self._partitions) for each in self._lost_in(key, moved[key]))

    def _take_kept_file(self, files: KeptFiles, file: KeptFile) -> None:
        for piece in file.pieces:
            if damage := files.verify(piece):
                files.exclude(damage)
        if any(piece in files.unreadable_pieces for piece in file.pieces):
            self.unreadable_files.add(file.number)
            return
        newest = max(max(files.table(piece).indexes, default=0) for piece in file.pieces)
        if newest > self._log.last.index:
            return  # Its offsets will be used again, so a read could return the wrong body.
        self.kept_files.append(file)
        if not any(piece in files.excluded for piece in file.pieces):
            self._sound_files.add(file.number)
        for piece in file.pieces:
            table = files.table(piece)
            for start, stop in zip(table.bases, table.stops, strict=True):
                if stop <= self._log_starts.get(piece.key, stop):  # Reads take the rest from the log.
                    self._stored[piece.key].include(start, stop)

    def _loose_batches(self) -> Iterator[tuple[PlacementKey, StoredBatch, bool]]:
        """Yield the intact batches from before the unbroken log, and whether audits may still want each."""
        log = self._log
        for key, found in self._batches_in_entries():
            yield key, found, found.index > log.stored.released
        for number, key, found in self._batches_in_unsound_files():
            if found.index <= log.base.index:
                yield key, found, number in self.unreadable_files

    def _stops_after_the_end(self) -> Iterator[tuple[PlacementKey, int]]:
        """Yield the offset after each batch of the dropped entries, whether its body is intact or not."""
        log = self._log
        if log.last.index == log.known_index:
            return
        next_offsets = {key: needs.end for key, needs in self._partitions.items()}
        for copy, entry in log.entries(log.last.index):
            for stamp, _ in _publishes(entry):
                key = _key_of(stamp)
                if copy.is_intact or stamp.base_offset == next_offsets.get(key, 0):
                    next_offsets[key] = Offset(stamp.base_offset + stamp.count)
                    yield key, next_offsets[key]
        for _, key, found in self._batches_in_unsound_files():
            if found.index > log.last.index:
                yield key, _stop_of(found)

    def _batches_in_entries(self) -> Iterator[tuple[PlacementKey, StoredBatch]]:
        """Yield the intact batches of the confirmed entries before the unbroken log.

        No checksum covers the offsets in a damaged entry. They count if they adjoin the batch before or after.
        """
        next_offsets = {key: needs.passed for key, needs in self._partitions.items()}
        doubtful: dict[PlacementKey, StoredBatch] = {}
        log_time = Micros(0)
        for copy, entry in self._log.entries(0, self._log.base.index):
            if copy.is_intact or log_time <= entry.log_time <= self.replay.log_time:
                log_time = entry.log_time
            for stamp, body in _publishes(entry):
                key = _key_of(stamp)
                before = doubtful.pop(key, None)
                if before is not None and _stop_of(before) == stamp.base_offset:
                    yield key, before
                is_expected = stamp.base_offset == next_offsets.get(key, 0)
                next_offsets[key] = Offset(stamp.base_offset + stamp.count)
                if not _is_batch_of(stamp, body):
                    continue
                time = published_at(stamp, log_time)
                found = StoredBatch(stamp.base_offset, stamp.count, entry.index, time, body)
                if copy.is_intact or is_expected:
                    yield key, found
                else:
                    doubtful[key] = found
        for key, found in doubtful.items():
            if key in self._partitions and _stop_of(found) == self._log_start(key):
                yield key, found

    def _log_start(self, key: PlacementKey) -> Offset:
        return self._log_starts.get(key, self._partitions[key].end)

    def _batches_in_unsound_files(self) -> Iterator[tuple[int, PlacementKey, StoredBatch]]:
        """Yield what is intact in the kept files that are damaged or not in use, with each file's number."""
        for number in map(number_of, self._log.names):
            if number is not None and number not in self._sound_files:
                with suppress(OSError), closing(self._log.open_file(file_name(number))) as file:
                    for key, found in intact_batches(file, number):
                        yield number, key, found

    def _is_wanted(self, key: PlacementKey, found: StoredBatch, *, is_history: bool) -> bool:
        needs = self._partitions.get(key)
        start, stop = found.base_offset, _stop_of(found)
        if needs is None or stop <= needs.released or stop > self._log_start(key):
            return False
        if is_history and needs.audit_us:
            return True
        return self._machine.settled(key.queue, key.partition, start, stop) != [(start, stop)]

    def _lost_in(self, key: PlacementKey, moved: RangeSet) -> Iterator[LostRange]:
        machine, needs = self._machine, self._partitions[key]
        transit = machine.transit(key.queue, key.partition)
        if transit and transit.standby and not transit.standby.saved and machine.passing is None:
            return  # Its settled messages may rightly be gone, and it has no state that tells which.
        for gap in self._stored[key].missing(needs.released, needs.end):
            for start, stop in moved.missing(*gap):
                first = machine.first_needed(key.queue, key.partition, Offset(start), Offset(stop))
                if first is not None:
                    settled = machine.settled(key.queue, key.partition, first, Offset(stop))
                    for offsets in complement(settled, first, stop):
                        yield LostRange(key.queue, key.partition, *offsets)

    def _truncation_bounds(self) -> Iterator[TruncationBound]:
        for key, needs in self._partitions.items():
            passed = self._log_start(key)
            if passed > needs.passed:
                yield TruncationBound(
                    queue=key.queue,
                    partition=key.partition,
                    offset=needs.released,
                    passed=passed,
                    arrival=key.arrival,
                    audit_from=needs.released,
                )


def _partitions_of(machine: QueueMachine) -> Iterator[tuple[PlacementKey, PartitionRetention]]:
    """Every partition that is in service or moving. `machine.kept` leaves out idle ones."""
    in_service = [(queue, partition) for queue, partition, _ in machine.partitions()]
    for queue, partition in (*in_service, *machine.transits):
        needs = machine.kept_of(QueueId(queue), PartitionNumber(partition))
        if needs is not None:
            yield PlacementKey(needs.queue, needs.partition, needs.arrival), needs


def _publishes(entry: Entry) -> Iterator[tuple[batch.Stamp, Buffer]]:
    for header, body in commands(entry) if entry.kind == COMMANDS else ():
        if _is_stamp(header):
            with suppress(RaftqError):
                yield batch.read_stamp(header), body


def _is_stamp(header: bytes) -> bool:
    return len(header) == batch.STAMP_BYTES and header[0] == batch.PUBLISH


def _stop_of(found: StoredBatch) -> Offset:
    return Offset(found.base_offset + found.count)


def _key_of(stamp: batch.Stamp) -> PlacementKey:
    return PlacementKey(stamp.queue, stamp.partition, stamp.arrival)


def _is_batch_of(stamp: batch.Stamp, body: Buffer) -> bool:
    try:
        header = batch.verify_checksum(body)
    except RaftqError:
        return False
    return (header.queue, header.partition, header.count) == (stamp.queue, stamp.partition, stamp.count)
