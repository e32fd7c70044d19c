"""Reads one replica's directory for a replay, without locking or changing it."""

from collections.abc import Iterator
from contextlib import closing
from itertools import chain, islice

from raftq.errors import Corrupted
from raftq.past.location import Location, open_file
from raftq.past.record import BEGINNING, Start
from raftq.past.replay import AnyMachine, Replay
from raftq.raft.entry import Entry
from raftq.raft.ready import SnapshotMeta
from raftq.storage.reader import Replica, entries_in
from raftq.storage.snapshots import body_slices, read_header, snapshot_name


def starts(directory: Location, replica: Replica) -> list[Start]:
    """The positions from which the log can be replayed, ascending.

    All later entries are present, with their bodies. A snapshot counts if it verifies and its chain
    hash matches the log's.
    """
    lowest = replica.replayed_from
    found = [] if lowest else [BEGINNING]
    chains = Chains(directory, replica)
    for snapshot in sorted(replica.snapshots):
        meta = snapshot.meta
        is_retained = meta is not None and snapshot.index >= lowest
        if meta is not None and is_retained and chains.at(meta.index) == meta.chain:
            found.append(start_of(meta))
    return found


def start_of(meta: SnapshotMeta) -> Start:
    return Start(meta.index, meta.log_time, meta.chain)


def snapshot(directory: Location, replica: Replica, start: Start) -> Iterator[bytes]:
    """The slices of a snapshot. The file is closed after the last one.

    Raises: Corrupted.
    """
    with closing(open_file(directory, snapshot_name(start.index))) as file:
        _, position = read_header(file, replica.incarnation)
        yield from body_slices(file, position)


def entries(directory: Location, replica: Replica, start: Start) -> Iterator[Entry]:
    """The entries after `start`.

    Raises: Corrupted if one is missing or fails verification.
    """
    before = start.index
    for live in replica.ranges:
        if live.last_index <= start.index:
            continue
        with closing(open_file(directory, live.name)) as file:
            for found in entries_in(file, live, start.index):
                if found.entry.index <= start.index:
                    continue
                if found.entry.index != before + 1 or not found.proved:
                    raise Corrupted(f"entry {before + 1} is missing or damaged")
                before = found.entry.index
                yield found.entry


def begin(
    directory: Location, replica: Replica, machine: AnyMachine, start: Start
) -> Replay[AnyMachine]:
    """A replay positioned at `start`, which is one of `starts`. `machine` must be new."""
    if start.index:
        # The file is opened first, because `restore` would report a deleted one as corrupted.
        slices = snapshot(directory, replica, start)
        machine.restore(chain(list(islice(slices, 1)), slices))
    return Replay(machine, start.index, start.log_time)


def entry_at(directory: Location, replica: Replica, index: int) -> Entry | None:
    """The entry at `index`, or None if the replica does not have it."""
    for live in replica.ranges:
        if live.first_index <= index <= live.last_index:
            with closing(open_file(directory, live.name)) as file:
                found = (
                    entry for entry, *_ in entries_in(file, live, index) if entry.index == index
                )
                return next(found, None)
    return None


class Chains:
    """The hash chain values of a replica, cached."""

    def __init__(self, directory: Location, replica: Replica) -> None:
        self.directory = directory
        self.replica = replica
        self._known: dict[int, bytes | None] = {
            live.first_index - 1: live.previous_chain for live in replica.ranges
        }
        self._known[replica.base.index] = replica.base.chain
        self._known[replica.last_index] = replica.last_chain
        self._known[replica.commit_index] = replica.commit_chain

    def at(self, index: int) -> bytes | None:
        """The value stored in the entry at `index`, or None if the replica does not have it."""
        if index not in self._known:
            entry = entry_at(self.directory, self.replica, index)
            self._known[index] = None if entry is None else entry.chain
        return self._known[index]
