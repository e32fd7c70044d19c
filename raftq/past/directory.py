"""Reads one replica's directory for a replay, without locking or changing it.

The functions take a `Replica`, the result of an earlier scan. It lists the snapshots and the live
ranges: the byte ranges of the log's files that hold its current entries, in order of their indexes.
If the node is running, it may have deleted a listed file since. That raises FileNotFoundError, or Busy
in a remote directory, and never Corrupted, so that callers can scan again instead of reporting damage.
"""

from collections.abc import Iterator
from contextlib import closing
from itertools import chain, islice

from raftq.errors import Corrupted
from raftq.log.log_replay import AnyMachine, Replay
from raftq.log.raft.entry import Entry
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.reader import Replica, entries_in
from raftq.log.storage.snapshots import body_slices, read_header, snapshot_name
from raftq.past.location import Location, open_file
from raftq.past.record import BEGINNING, Start


def starts(directory: Location, replica: Replica) -> list[Start]:
    """The positions from which the log can be replayed, ascending.

    A snapshot counts only if it verifies, if all later entries still have their bodies, and if its
    chain hash (the log's running hash) matches. With another hash, it is the state of some other history.
    """
    lowest_index = replica.replayed_from
    usable = [BEGINNING] if lowest_index == 0 else []
    chains = Chains(directory, replica)
    for stored in sorted(replica.snapshots):
        meta = stored.meta
        if meta is None or stored.index < lowest_index:
            continue
        if chains.at(meta.index) == meta.chain:
            usable.append(start_of(meta))
    return usable


def start_of(meta: SnapshotMeta) -> Start:
    return Start(index=meta.index, log_time=meta.log_time, chain=meta.chain)


def snapshot(directory: Location, replica: Replica, start: Start) -> Iterator[bytes]:
    """The chunks of a snapshot. The file is closed after the last one.

    Raises: Corrupted.
    """
    with closing(open_file(directory, snapshot_name(start.index))) as file:
        _, body_position = read_header(file, replica.incarnation)
        yield from body_slices(file, body_position)


def entries(directory: Location, replica: Replica, start: Start) -> Iterator[Entry]:
    """The entries after `start`.

    Raises: Corrupted if one is missing or fails verification.
    """
    next_index = start.index + 1
    for live in replica.ranges:
        if live.last_index <= start.index:
            continue
        with closing(open_file(directory, live.name)) as file:
            for stored in entries_in(file, live, start.index):
                entry = stored.entry
                if entry.index <= start.index:
                    continue
                if entry.index != next_index or not stored.proved:
                    raise Corrupted(f"entry {next_index} is missing or damaged")
                next_index += 1
                yield entry


def begin(directory: Location, replica: Replica, machine: AnyMachine, start: Start) -> Replay[AnyMachine]:
    """A replay positioned at `start`, which is one of `starts`. `machine` must be new."""
    if start.index:
        slices = snapshot(directory, replica, start)
        # Taking the first slice opens the file. That must happen outside `restore`, which would
        # report a snapshot that the node has just deleted as corrupted.
        first_slice = list(islice(slices, 1))
        machine.restore(chain(first_slice, slices))
    return Replay(machine, start.index, start.log_time)


def entry_at(directory: Location, replica: Replica, index: int) -> Entry | None:
    """The entry at `index`, or None if the replica does not have it."""
    for live in replica.ranges:
        if live.first_index <= index <= live.last_index:
            with closing(open_file(directory, live.name)) as file:
                for stored in entries_in(file, live, index):
                    if stored.entry.index == index:
                        return stored.entry
            return None
    return None


class Chains:
    """Looks up a replica's chain hashes. It reads an entry only if the scan did not note its hash."""

    def __init__(self, directory: Location, replica: Replica) -> None:
        self.directory = directory
        self.replica = replica
        self._by_index: dict[int, bytes | None] = {live.first_index - 1: live.previous_chain for live in replica.ranges}
        self._by_index[replica.base.index] = replica.base.chain
        self._by_index[replica.last_index] = replica.last_chain
        self._by_index[replica.commit_index] = replica.commit_chain

    def at(self, index: int) -> bytes | None:
        """The chain hash stored in the entry at `index`, or None if the replica does not have it."""
        if index not in self._by_index:
            entry = entry_at(self.directory, self.replica, index)
            self._by_index[index] = None if entry is None else entry.chain
        return self._by_index[index]
