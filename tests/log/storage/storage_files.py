"""Reads the files of a simulated disk as an offline tool does."""

from storage_world import INCARNATION, ReplicaStorage

from raftq.log.storage.file_access import open_directory
from raftq.log.storage.offline_reader import entries_in
from raftq.log.storage.segment import SEGMENT_HEADER_BYTES, UnitHeader, UnitScanner, seed_of


def directory_of(world: ReplicaStorage, tmp_path):
    """The simulated disk's files on a real one."""
    for path in world.disk.paths():
        (tmp_path / path.rpartition("/")[2]).write_bytes(world.disk.contents(path))
    return open_directory(tmp_path)


def read_all(replica, open_file) -> list:
    found = []
    for live in replica.ranges:
        file = open_file(live.name)
        entries = list(entries_in(file, live))
        assert [entry.entry.index for entry in entries] == list(range(live.first_index, live.last_index + 1))
        found += entries
        file.close()
    return found


def units_of(world: ReplicaStorage, path: str) -> list[UnitHeader]:
    sequence = int(path.rpartition("-")[2].removesuffix(".log"))
    file = world.disk.open(path)
    seed = seed_of(INCARNATION, sequence)
    return [found.header for found in UnitScanner(file, seed, start=SEGMENT_HEADER_BYTES, stop=None)]


def find_unit(world: ReplicaStorage, write_seq: int) -> tuple[str, UnitHeader]:
    """The newest copy of the unit of a write."""
    for path in reversed(world.segments()):
        for header in units_of(world, path):
            if header.write_seq == write_seq and not header.flags:
                return path, header
    raise AssertionError(f"no unit of write {write_seq}")
