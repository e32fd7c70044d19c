"""Reads what a node would find if it were started on a copy of a simulated disk.

The copy is opened by the real crash recovery, and shares nothing with the running node. Every message that it
returns is compared with the acknowledged one. `redundancy.py` counts the copies that are found in this way.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from itertools import chain
from typing import Final, NamedTuple

from raftq.base.batch import PUBLISH, Batch, Buffer, read_stamp
from raftq.base.env import Clock
from raftq.base.ids import METADATA_GROUP, NOBODY, GroupId, Index, Offset, ReplicaId
from raftq.base.limits import KIB, MIB
from raftq.broker.server.replicas import manifest
from raftq.errors import Corrupted
from raftq.log.host import identity
from raftq.log.host.identity import group_directory
from raftq.log.raft.entry import COMMANDS, commands
from raftq.log.storage.group_log import GroupLog, Sizes, StoredBatch
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.environment.disk import SimDisk

_BOOT: Final = 0
"""No machine has this boot id, so recovery does not count on the page cache."""
_SIZES: Final = Sizes(segment_bytes_first=4 * KIB)
_READ_BYTES: Final = 64 * MIB


class AcknowledgedBatch(NamedTuple):
    """A publish as its group committed it."""

    group: GroupId
    entry: Index
    base_offset: int
    data: bytes


Messages = Mapping[int, AcknowledgedBatch]
"""Some messages of one partition: the batch of each, by offset."""


class ReplicaImage:
    """One group's files on one disk, at one instant. They are opened when they are first needed.

    With `scans`, the index files are left out. Recovery then meets all corruption at once, which a running
    node would find only by and by.
    """

    def __init__(self, disk: SimDisk, group: GroupId, clock: Clock, *, scans: bool = False) -> None:
        directory = group_directory(group)

        def is_wanted(path: str) -> bool:
            parent, _, name = path.rpartition("/")
            return parent in {"", directory} and not (scans and _is_index(name))

        # Index files are never synced. They only save time, because each read is verified.
        self._disk = disk.copy(is_wanted=is_wanted, keeps_unsynced=_is_index)
        self._group = group
        self._clock = clock

    @cached_property
    def _owner(self) -> tuple[ReplicaId, int]:
        """The replica that a start would run from these files, and its incarnation."""
        node = identity.stored(self._disk, boot=_BOOT)
        if node is None or node.state != "active":
            return NOBODY, 0
        entry = manifest.load(self._disk).get(self._group, manifest.NOTHING)
        incarnation = entry.incarnation or node.incarnation
        if self._group == METADATA_GROUP:
            return node.metadata_replica(), incarnation
        return (entry.replica if entry.is_finished else NOBODY), incarnation

    @property
    def replica(self) -> ReplicaId:
        """`NOBODY` if the disk has none, or has given it up."""
        return self._owner[0]

    @cached_property
    def log(self) -> GroupLog | None:
        replica, incarnation = self._owner
        directory = group_directory(self._group)
        if replica == NOBODY or not GroupLog.exists(self._disk, directory):
            return None
        return GroupLog.open(
            self._disk,
            self._clock,
            directory,
            incarnation=incarnation,
            boot=_BOOT,
            sizes=_SIZES,
            keeps_history=self._group != METADATA_GROUP,
        )

    def lacking(self, where: PartitionKey, messages: Messages) -> set[int]:
        """The offsets of those messages that cannot be read, or that differ from the acknowledged ones."""
        lacking = set(messages)
        if self.log is None or not lacking:
            return lacking
        stored = _stored(self.log, where, sorted(lacking))
        for base_offset, count, data in chain(stored, _unconfirmed(self.log, where)):
            lacking.difference_update(_equal_offsets(messages, base_offset, count, data))
        return lacking


def _is_index(path: str) -> bool:
    return path.endswith(".index")


def _stored(log: GroupLog, where: PartitionKey, offsets: list[int]) -> Iterator[tuple[int, int, Buffer]]:
    """Yield the first offset, the count and the data of the readable batches that may have these offsets."""
    stop = Offset(offsets[-1] + 1)
    read_to = 0
    is_damaged = False
    for offset in map(Offset, offsets):
        if offset < read_to:
            continue
        batches = None if is_damaged else _read(log, where, offset, stop)
        if batches is None:
            # One bad batch or one hole fails a whole read, so the others are read singly.
            is_damaged = True
            batches = _read(log, where, offset, Offset(offset + 1)) or []
        elif not batches:
            return
        for batch in batches:
            yield batch.base_offset, batch.count, batch.data
            read_to = batch.base_offset + batch.count


def _unconfirmed(log: GroupLog, where: PartitionKey) -> Iterator[tuple[int, int, Buffer]]:
    """Like `_stored`, for the entries that a snapshot has set aside. Repair can use those."""
    for entry in log.unconfirmed_entries():
        with suppress(Corrupted):
            for header, body in commands(entry) if entry.kind == COMMANDS else ():
                if header[0] == PUBLISH and (stamp := read_stamp(header))[:2] == where:
                    yield stamp.base_offset, stamp.count, body


def _read(log: GroupLog, where: PartitionKey, start: Offset, stop: Offset) -> list[StoredBatch] | None:
    try:
        return log.batches(*where, start, stop, _READ_BYTES)
    except Corrupted:
        return None


def _equal_offsets(messages: Messages, base_offset: int, count: int, data: Buffer) -> Iterable[int]:
    """The offsets at which a stored batch has the acknowledged message. A replica may have split the batch."""
    offsets = range(base_offset, base_offset + count)
    acknowledged = next(filter(None, map(messages.get, offsets)), None)
    if acknowledged is None:
        return ()
    stored = bytes(data)
    if (acknowledged.base_offset, acknowledged.data) == (base_offset, stored):
        return offsets
    position = base_offset - acknowledged.base_offset
    is_single = count == 1 and Batch(acknowledged.data).single(position) == stored
    return offsets if is_single else ()
