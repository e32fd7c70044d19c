"""Finds the messages that a stopped replica has lost although they are still needed, for `inspection.py`.

When a log is truncated past such a message, a dead letter for example, each replica copies it to a *kept
file*. Only the state machine knows which messages are needed, so it is replayed to the end of the log.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import NamedTuple

from raftq import batch
from raftq.host.history import complement
from raftq.ids import Offset
from raftq.log_replay import Replay
from raftq.machine import PartitionRetention
from raftq.queue.commands.losses import LostRange
from raftq.queue.machine import QueueMachine
from raftq.raft.entry import COMMANDS, Entry, commands
from raftq.raft.ready import SnapshotMeta
from raftq.storage.kept.files import KeptFiles
from raftq.storage.kept.format import PlacementKey
from raftq.storage.offline import OpenFile
from raftq.storage.reader import Replica, entries_in
from raftq.storage.snapshots import body_slices, read_header, snapshot_name


class LostMessages(NamedTuple):
    """The needed messages from before its log that a replica lacks."""

    ranges: tuple[LostRange, ...] = ()
    uses_kept_files: bool = False
    obstacle: str = ""
    """Why they cannot be determined, or cannot be given up."""

    @property
    def messages(self) -> int:
        return sum(each.stop - each.start for each in self.ranges)

    def describe(self) -> list[str]:
        """Describe the loss in one line for each partition."""
        partitions: dict[tuple[int, int], list[LostRange]] = {}
        for each in self.ranges:
            partitions.setdefault(each[:2], []).append(each)
        return [
            f"kept messages of queue {queue}, partition {number} are lost here: "
            f"{LostMessages(tuple(rows)).messages} from offset {rows[0].start} to {rows[-1].stop - 1}"
            for (queue, number), rows in partitions.items()
        ]


def find_losses(
    stored: Replica, snapshot: SnapshotMeta, names: Sequence[str], open_file: OpenFile
) -> LostMessages:
    """Find the losses of a queue group's replica whose log has no gaps. Raises: RaftqError, OSError."""
    machine, log_starts = _replay(stored, snapshot, open_file)
    truncated_through, _ = machine.released
    # A compacted log can begin above that point too, if the truncation's entry was lost with its tail.
    begins_at_peer_snapshot = not stored.released
    if begins_at_peer_snapshot and truncated_through < stored.base.index:
        return LostMessages(obstacle="it has a peer's snapshot, but not yet its messages")
    if machine.passing is None:  # No truncation has gone past a needed message.
        return LostMessages()
    files = KeptFiles(names, open_file)
    for file in files.files.values():
        for piece in file.pieces:
            if damage := files.verify(piece):
                files.exclude(damage)
    lost = sorted(
        each for kept in machine.kept() for each in _lost(machine, kept, files, log_starts)
    )
    return LostMessages(tuple(lost), uses_kept_files=True)


def _entries(stored: Replica, open_file: OpenFile) -> Iterator[Entry]:
    for live in stored.ranges:
        with closing(open_file(live.name)) as file:
            yield from (each.entry for each in entries_in(file, live))


def _replay(
    stored: Replica, snapshot: SnapshotMeta, open_file: OpenFile
) -> tuple[QueueMachine, dict[PlacementKey, Offset]]:
    """The state after the last entry, and each partition's first offset in the log."""
    machine = QueueMachine()
    with closing(open_file(snapshot_name(snapshot.index))) as file:
        machine.restore(body_slices(file, read_header(file, stored.incarnation)[1]))
    replay = Replay(machine, snapshot.index, snapshot.log_time)
    starts: dict[PlacementKey, Offset] = {}
    for entry in _entries(stored, open_file):
        if entry.index > snapshot.index:
            replay.apply(entry)
        for header, _ in commands(entry) if entry.kind == COMMANDS else ():
            if len(header) == batch.STAMP_BYTES and header[0] == batch.PUBLISH:
                stamp = batch.read_stamp(header)
                # The stamp is a publish's header. `arrival` rises each time the partition moves here.
                key = PlacementKey(stamp.queue, stamp.partition, stamp.arrival)
                starts.setdefault(key, stamp.base_offset)
    return machine, starts


def _lost(
    machine: QueueMachine,
    kept: PartitionRetention,
    files: KeptFiles,
    log_starts: dict[PlacementKey, Offset],
) -> Iterator[LostRange]:
    key = PlacementKey(kept.queue, kept.partition, kept.arrival)
    # The messages below `released` are not needed.
    position, end = int(kept.released), min(kept.end, log_starts.get(key, kept.end))
    while position < end:
        gaps, position = files.gaps(key, position, end)
        for start, stop in gaps:
            if (
                first := machine.first_needed(key.queue, key.partition, Offset(start), Offset(stop))
            ) is not None:
                settled = machine.settled(key.queue, key.partition, first, Offset(stop))
                yield from (
                    LostRange(key.queue, key.partition, *each)
                    for each in complement(settled, first, stop)
                )
