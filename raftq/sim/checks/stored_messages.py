"""Checks that every simulated replica stores each message that is still needed, also after its log is truncated.

A truncation may go past messages that are still needed. Each replica then copies them into kept files
beside its log, and is complete while it has them all. These checks change no replica.

Compaction and `KeptRules` rely on the state machine to say what may go. `check_stored` uses the queue model instead,
so it also finds a state machine that wrongly considers a live message gone.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from raftq.base.batch import Batch
from raftq.base.ids import GroupId, Index, Offset, ReplicaId
from raftq.base.limits import MIB
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Corrupted
from raftq.log.host import Group
from raftq.log.machine import PartitionRetention
from raftq.log.storage.damage import UnrecordedDamageError
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.kept_format import PlacementKey
from raftq.log.storage.kept.lookup import UnrecordedLossError
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.checks.replicated_log import ViolationError

PASSING: Final = "passing releases"
"""The counter of truncations that went past needed messages."""
REPAIRS: Final = "kept repairs"
PACKED: Final = "packing replicas"
"""The counter of replicas that have compacted entries beyond the start of their log."""
COUNTERS: Final = (PASSING, REPAIRS, PACKED)

UNREADABLE = (Corrupted, OSError, UnrecordedDamageError, UnrecordedLossError)
"""The errors of `stored_ranges` on a damaged replica."""


class KeptRules:
    """Checks that only a complete replica is elected, and that only an injected fault loses a kept message."""

    def __init__(self) -> None:
        self.counters: Counter[str] = Counter(dict.fromkeys(COUNTERS, 0))
        self.corrupted: set[str] = set()
        """The nodes whose files a fault has changed."""
        self._truncated_through: dict[GroupId, Index] = {}
        self._incomplete: set[tuple[GroupId, ReplicaId]] = set()
        self._packing: set[tuple[GroupId, ReplicaId]] = set()

    def elected(self, node: str, group: Group) -> None:
        if not group.log.kept.is_complete:
            raise ViolationError(f"{node} leads group {group.group} without all kept messages")

    def observe(self, group: Group) -> None:
        machine, log, key = group.machine, group.log, (group.group, group.replica)
        if not isinstance(machine, QueueMachine):
            return
        if key not in self._packing and log.extent.gone_through > log.compaction.base.index:
            self._packing.add(key)
            self.counters[PACKED] += 1
        # `passing` is set once truncations may go past needed messages. `released[0]` is how far they went.
        if machine.passing and machine.released[0] > self._truncated_through.get(group.group, 0):
            self._truncated_through[group.group] = machine.released[0]
            self.counters[PASSING] += 1
        if not log.kept.is_complete:
            self._incomplete.add(key)
        elif key in self._incomplete:
            self._incomplete.remove(key)
            self.counters[REPAIRS] += 1
        if log.kept._losses and (node := group.nodes[group.replica]) not in self.corrupted:  # noqa: SLF001
            raise ViolationError(f"{node} lost kept messages of group {group.group} on a sound disk: {log.damage[-1]}")


def check_bodies(replicas: Mapping[str, Group]) -> None:
    """Check that each replica of a healed group has every kept message that it needs, and that all agree.

    A replica may have split a batch into single messages. Those must then equal the messages of the other
    replicas' batch.
    """
    wholes: dict[tuple[PlacementKey, int], StoredBatch] = {}
    singles: dict[tuple[PlacementKey, int], StoredBatch] = {}
    for node, replica in replicas.items():
        machine = replica.machine
        if not isinstance(machine, QueueMachine) or machine.passing is None:
            continue
        if not replica.log.kept.is_complete:
            raise ViolationError(f"{node} is incomplete in group {replica.group}")
        for kept in machine.kept():
            name = f"{node}: queue {kept.queue}, partition {kept.partition}"
            try:
                for batch in _passed_batches(replica, machine, kept):
                    key = PlacementKey(kept.queue, kept.partition, kept.arrival)
                    copies = singles if batch.count == 1 else wholes
                    if copies.setdefault((key, batch.base_offset), batch) != batch:
                        raise ViolationError(f"{name} differs at offset {batch.base_offset}")
            except (Corrupted, UnrecordedDamageError, UnrecordedLossError) as error:
                raise ViolationError(f"{name} cannot be read: {error}") from None
    for (key, base_offset), whole in wholes.items():
        for position in range(whole.count):
            offset = Offset(base_offset + position)
            if (single := singles.get((key, offset))) is None:
                continue
            data = Batch(whole.data).single(position)
            if single != whole.single(offset, data):
                raise ViolationError(
                    f"queue {key.queue}, partition {key.partition}: a single differs from its batch at offset {offset}"
                )


def _passed_batches(replica: Group, machine: QueueMachine, kept: PartitionRetention) -> Iterator[StoredBatch]:
    # The offsets from `released` to `passed` have left the log, and the needed ones are in kept files.
    where, start = (kept.queue, kept.partition), kept.released

    def skip_to(stop: Offset) -> None:
        if start < stop and (offset := machine.first_needed(*where, start, stop)) is not None:
            raise Corrupted(f"offset {offset} is skipped")

    while found := replica.log.batches(*where, start, kept.passed, MIB, records_damage=False):
        for batch in found:
            skip_to(batch.base_offset)
            yield batch.copied()
            start = Offset(batch.base_offset + batch.count)
    skip_to(kept.passed)


def check_stored(replicas: Mapping[str, Group], model: QueueModel) -> None:
    """Check every replica, once the group has healed and its replicas are equal. Raises: ViolationError."""
    for where, partition in model.partitions.items():
        needed = list(filter(partition.is_certainly_needed, range(partition.next_offset)))
        for node, replica in replicas.items() if needed else ():
            try:
                ranges = list(stored_ranges(replica, where, needed[0], needed[-1] + 1))
            except UNREADABLE as error:
                raise ViolationError(f"{node} cannot read {where}: {error}") from None
            if lacking := sorted(set(needed).difference(*ranges)):
                raise ViolationError(f"{node} lacks the live offsets {lacking[:10]} of {where}")


def stored_ranges(replica: Group, where: PartitionKey, start: int, stop: int) -> Iterator[range]:
    """Yield the offsets of each batch that the replica stores there. This does not start a repair."""
    while start < stop:
        batches = replica.log.batches(*where, Offset(start), Offset(stop), MIB, records_damage=False)
        if not batches:
            return
        for batch in batches:
            start = batch.base_offset + batch.count
            yield range(batch.base_offset, start)
