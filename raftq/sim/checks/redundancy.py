"""Checks that one lost disk loses nothing: no replica gives up a message that a majority no longer has.

Whenever a replica deletes or supersedes data, each message that a quorum has acknowledged, and that the queue
model still needs, must be readable on a majority of its group's disks.

Rules

1. Only durable bytes count, as a start would read them (`disk_image.py`). What a running replica believes
   to have may be gone after a power loss, or be on no disk at all.
2. A disk that a fault has damaged or destroyed still counts for what it had just before. It excuses
   no message that it never had.
3. A partition that is between two groups may have its majority in either. So may a group between two
   configurations.
4. A reset, a cut tail, a recovery and a dropped replica are checked at once, before a repair can hide the
   loss. The steps of a compaction within `delay_us` are checked together, because there are many.
5. The check draws no randomness and schedules no callback, so a run is the same without it.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import filterfalse
from typing import Final, NamedTuple

from raftq.base.batch import IMPORTED, PUBLISH, read_stamp
from raftq.base.env import Clock
from raftq.base.ids import GroupId, Index, Offset, QueueId, ReplicaId
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.errors import RaftqError
from raftq.log.host.identity import group_directory
from raftq.log.machine import Retaining
from raftq.log.raft import Entry, Membership
from raftq.log.raft.entry import commands
from raftq.log.storage.horizon import HORIZON
from raftq.log.storage.kept.format import MANIFEST, number_of
from raftq.log.storage.patch import range_of
from raftq.log.storage.segment import is_segment
from raftq.past.accounting.times import NEVER
from raftq.sim.checks.disk_image import AcknowledgedBatch, Messages, ReplicaImage
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.checks.replication import ViolationError
from raftq.sim.environment.disk import SimDisk

CHECKS: Final = "redundancy checks"
INSTALLS: Final = "snapshots installed"
"""The counter of snapshots that replicas of queue groups have got from their leaders."""
COMPACTION_DELAY_US: Final = 1_000_000
_REPLICA_MANIFEST: Final = "replicas"


class _Change(NamedTuple):
    """What a replica has done to its files since it was last read."""

    what: str
    check_at: int
    may_cut_log: bool = False


class Redundancy:
    """Follows the acknowledged messages of one cluster, and the disks of its nodes."""

    def __init__(
        self, clock: Clock, models: Mapping[GroupId, QueueModel], partitions: Mapping[PartitionKey, PartitionModel]
    ) -> None:
        self.counters: Counter[str] = Counter({CHECKS: 0, INSTALLS: 0})
        self.disks: dict[str, SimDisk] = {}
        self.nodes: dict[GroupId, dict[ReplicaId, str]] = {}
        """The node of each replica that has ever run."""
        self.memberships: dict[GroupId, Membership] = {}
        """The newest committed configuration of each group."""
        self.truncated: dict[GroupId, Index] = {}
        """The entry up to which each queue group has decided to give up its log."""
        self.machines: dict[GroupId, Retaining] = {}
        """The most advanced state machine of each queue group. It only limits the faults, and excuses no loss."""
        self.lost_ends: set[tuple[GroupId, ReplicaId]] = set()
        """The replicas whose logs a fault has cut. No later fault counts on their votes, whatever their disks say."""
        self.delay_us = COMPACTION_DELAY_US
        self.next_check = NEVER
        """When `check` has something to do."""
        self.clock = clock
        self._models = models
        self._partitions = partitions
        self._messages: dict[PartitionKey, dict[int, AcknowledgedBatch]] = {}
        """The acknowledged messages, until they are found to be needed no more."""
        self._all_messages: dict[PartitionKey, dict[int, AcknowledgedBatch]] = {}
        self._homes: dict[PartitionKey, GroupId] = {}
        """The group in which each partition was last in service."""
        self._unchecked: dict[tuple[str, GroupId], _Change] = {}
        self._images: dict[tuple[str, GroupId], ReplicaImage] = {}
        """The latest image of each replica. Its disk has all that the image has, and perhaps more."""
        self._before_faults: dict[GroupId, dict[tuple[str, int], ReplicaImage]] = {}
        """The images of rule 2, by node and the time of the fault."""

    # --- Disks ---------------------------------------------------------------------------------

    def watch(self, node: str, disk: SimDisk) -> None:
        self.disks[node] = disk
        disk.on_removal = partial(self._removed, node)
        disk.on_rename = partial(self._renamed, node)
        disk.on_damage = partial(self._will_be_damaged, node)

    def _removed(self, node: str, path: str) -> None:
        name = path.rpartition("/")[2]
        if _decides_reads(name) or number_of(name) is not None:
            self._compacted(node, path, f"removed {path}")

    def _renamed(self, node: str, old: str, new: str) -> None:
        name = new.rpartition("/")[2]
        if new == _REPLICA_MANIFEST or old.partition("/")[0] != new.partition("/")[0]:
            for group in self.groups_of("" if new == _REPLICA_MANIFEST else old):
                self.superseded(node, group, f"renamed {old} to {new}")
        elif is_segment(name):
            # Only a recovery writes a segment under a temporary name. It may cut or reset the log.
            for group in self.groups_of(new) if old.startswith(new) else ():
                self.superseded(node, group, "recovered its log")
        elif _decides_reads(name):
            self._compacted(node, new, f"saved {new}")

    def _compacted(self, node: str, path: str, what: str) -> None:
        for group in self.groups_of(path):
            self._note(node, group, _Change(what, self.clock.monotonic() + self.delay_us))

    def superseded(self, node: str, group: GroupId, what: str) -> None:
        """Note a durable change that may have taken entries from the end of the replica's log."""
        self._note(node, group, _Change(what, self.clock.monotonic(), may_cut_log=True))

    def _note(self, node: str, group: GroupId, change: _Change) -> None:
        if group not in self._models:
            return
        earlier = self._unchecked.get((node, group))
        if earlier is None or change.may_cut_log:
            self._unchecked[node, group] = change
            self.next_check = min(self.next_check, change.check_at)
        self._images.pop((node, group), None)

    def _will_be_damaged(self, node: str, path: str) -> None:
        for group in self.groups_of(path):
            images, fault = (self._before_faults.setdefault(group, {}), (node, self.clock.monotonic()))
            if fault not in images:
                images[fault] = ReplicaImage(self.disks[node], group, self.clock)
            self._images.pop((node, group), None)

    @property
    def has_damage(self) -> bool:
        """Whether a fault has damaged or destroyed any disk."""
        return bool(self._before_faults)

    def was_damaged(self, node: str, group: GroupId) -> bool:
        """Whether a fault has ever changed the node's files of this group."""
        return any(damaged == node for damaged, _ in self._before_faults.get(group, ()))

    def groups_of(self, path: str) -> list[GroupId]:
        """The group whose directory has this path. The empty path stands for all."""
        directory = path.partition("/")[0]
        return [group for group in self.nodes if directory in {"", group_directory(group)}]

    # --- Messages ------------------------------------------------------------------------------

    def committed(self, group: GroupId, entry: Entry, replies: Sequence[object]) -> None:
        """Take note of an entry of commands, once the group's model has seen it."""
        for (header, body), reply in zip(commands(entry), replies, strict=True):
            if header[0] != PUBLISH or isinstance(reply, RaftqError):
                continue
            stamp = read_stamp(header)
            if not stamp.flags & IMPORTED:
                batch = AcknowledgedBatch(group, entry.index, stamp.base_offset, bytes(body))
                offsets = range(stamp.base_offset, stamp.base_offset + stamp.count)
                for by_partition in self._messages, self._all_messages:
                    messages = by_partition.setdefault((stamp.queue, stamp.partition), {})
                    messages.update(dict.fromkeys(offsets, batch))
        for where in self._models[group].partitions:
            if self._homes.setdefault(where, group) != group:
                self._homes[where] = group
                # From now on, its old group may delete it.
                self._demand(group, where, self.needed(where), "the partition has moved here")

    def keep_only(self, queues: set[QueueId]) -> None:
        """Forget the messages of all other queues, which are being deleted."""
        for where in [each for each in self._homes if each[0] not in queues]:
            self._messages.pop(where, None)

    def partitions_of(self, group: GroupId) -> list[PartitionKey]:
        return [where for where in self._messages if self._homes[where] == group]

    def needed(self, where: PartitionKey) -> Messages:
        """The partition's messages that are certainly needed. The others are forgotten."""
        messages, model = self._messages.get(where, {}), self._partitions.get(where)
        default = model.subscriptions.get(DEFAULT_SUBSCRIPTION) if model else None
        if model is None or (default is not None and default.may_be_deleted):
            messages.clear()
        else:
            for offset in list(filterfalse(model.is_certainly_needed, messages)):
                del messages[offset]
        return messages

    def indispensable(self, group: GroupId) -> Iterator[tuple[PartitionKey, Messages]]:
        """The messages without which no replica of the group may lead, by partition.

        They include those that the model is unsure of, such as messages that may have expired.
        """
        for where, messages in self._all_messages.items():
            if self._homes[where] != group:
                continue
            first_needed = partial(self.machines[group].first_needed, *where)
            unfinished = {
                offset: batch
                for offset, batch in messages.items()
                if first_needed(Offset(offset), Offset(offset + 1)) is not None
            }
            yield where, {**unfinished, **self.needed(where)}

    # --- The check -----------------------------------------------------------------------------

    def check(self, now: int = NEVER) -> None:
        """Read the replicas that are due by `now`, or else all that have changed. Raises: ViolationError."""
        for (node, group), change in list(self._unchecked.items()):
            if change.check_at <= now:
                del self._unchecked[node, group]
                self._check_replica(node, group, change)
        self.next_check = min((each.check_at for each in self._unchecked.values()), default=NEVER)

    def _check_replica(self, node: str, group: GroupId, change: _Change) -> None:
        """Only the messages that this replica lacks can have lost a copy, so only those are sought elsewhere."""
        self.counters[CHECKS] += 1
        image = self._new_image(node, group)
        for where in self.partitions_of(group):
            needed = self.needed(where)
            if not needed:
                continue
            lacking = {offset: needed[offset] for offset in image.lacking(where, needed)}
            log = image.log
            if log is not None and not log.is_amnesiac and not change.may_cut_log:
                # The entries after the end of its log have not reached this disk yet.
                lacking = {
                    offset: batch
                    for offset, batch in lacking.items()
                    if batch.group != group or batch.entry <= log.last_index
                }
            self._demand(group, where, lacking, f"{node} has {change.what}")

    def _new_image(self, node: str, group: GroupId) -> ReplicaImage:
        image = self._images[node, group] = ReplicaImage(self.disks[node], group, self.clock)
        return image

    def _demand(self, group: GroupId, where: PartitionKey, messages: Messages, event: str) -> None:
        """Check that a majority has each of these messages. Raises: ViolationError."""
        rare = self._without_majority(group, where, messages)
        if where not in self._models[group].partitions:  # Rule 3.
            for other in self._models:
                still_rare = self._without_majority(other, where, {at: messages[at] for at in rare})
                rare = {offset: rare[offset] for offset in still_rare}
        if not rare:
            return
        first, nodes = min(rare), self.nodes[group]
        holders = sorted(nodes[replica] for replica in rare[first])
        voters = sorted(nodes.get(each, "a new node") for each in self.memberships[group].voters)
        raise ViolationError(
            f"group {group}: acknowledged messages are on no majority of disks after {event}: "
            f"{len(rare)} of {where}, from offset {first} (entry {messages[first].entry}), which is "
            f"readable on {'+'.join(holders) or 'none'} of {'+'.join(voters)}"
        )

    def _without_majority(self, group: GroupId, where: PartitionKey, messages: Messages) -> dict[int, set[ReplicaId]]:
        """The offsets of those messages that no majority of the group has, with the voters that have each."""
        membership = self.memberships[group]
        holders: dict[int, set[ReplicaId]] = {offset: set() for offset in messages}
        images = self._evidence(group)
        while holders and (image := next(images, None)) is not None:
            if not membership.is_voter(image.replica):
                continue
            sought = {at: messages[at] for at in holders if image.replica not in holders[at]}
            for offset in sought.keys() - image.lacking(where, sought):
                holders[offset].add(image.replica)
                if _is_majority(holders[offset], membership):
                    del holders[offset]
        return holders

    def _evidence(self, group: GroupId) -> Iterator[ReplicaImage]:
        """Yield images of the group's disks, first those that cost least."""
        nodes = list(dict.fromkeys(self.nodes[group].values()))
        for node in nodes:
            if (node, group) in self._images:
                yield self._images[node, group]
        yield from self._before_faults.get(group, {}).values()
        for node in nodes:
            yield self._new_image(node, group)


def _decides_reads(name: str) -> bool:
    """Whether a file of a replica holds entries, or says which files are read."""
    return name in {HORIZON, MANIFEST} or is_segment(name) or range_of(name) is not None


def _is_majority(replicas: set[ReplicaId], membership: Membership) -> bool:
    return any(
        2 * len(replicas.intersection(voters)) > len(voters) for voters in (membership.voters, membership.outgoing)
    )
