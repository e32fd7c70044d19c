"""A test hook on every simulated replica, which reports what the replica does to the checkers (`checks/`).

All groups of all nodes share one `ReplicaMonitor`. It calls the checkers in the callback in which the Raft
core made a decision, so that a violation is raised where it is caused. The violation is also
recorded, in case a caller swallows the exception.

Rules

1. The monitor never changes a node's state.
2. State machine digests are taken at multiples of `DIGEST_EVERY`, and compared across nodes.
"""

from collections.abc import Callable, Sequence

from raftq.base.ids import METADATA_GROUP, GroupId, Index, PartitionNumber, QueueId, ReplicaId, Term, WriteSeq
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.machine import QueueMachine
from raftq.client.message import BaseMessage
from raftq.log.host import Group
from raftq.log.machine import Meta
from raftq.log.raft import Entry, Message, Ready, Role, Write
from raftq.log.raft.entry import COMMANDS, MEMBERSHIP, commands
from raftq.log.raft.membership import decode as decode_membership
from raftq.log.raft.messages import AppendReply, SnapshotReply, TimeoutNow, VoteReply, VoteRequest
from raftq.log.storage.group_log import Condition
from raftq.sim.checks.partition_locations import PartitionLocations
from raftq.sim.checks.prefetch_limit import PrefetchLimit
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.checks.redundancy import INSTALLS, AmnesiaRules, Redundancy
from raftq.sim.checks.replicated_log import (
    CommitQuorum,
    Durability,
    EarlyResponses,
    ElectionSafety,
    LeaderCompleteness,
    LogAgreement,
    LogTimeRules,
    MembershipRules,
    SnapshotMembers,
    ViolationError,
)
from raftq.sim.checks.stored_messages import KeptRules
from raftq.sim.environment.hardware import EPOCH, SimClock
from raftq.sim.environment.virtual_loop import SimLoop

DIGEST_EVERY = 64


class ReplicaMonitor:
    """The `GroupHooks` of all groups of one simulated cluster."""

    def __init__(self, loop: SimLoop) -> None:
        self.elections = ElectionSafety()
        self.agreement = LogAgreement()
        self.completeness = LeaderCompleteness()
        self.durability = Durability()
        self.quorum = CommitQuorum()
        self.members = MembershipRules()
        self.snapshot_members = SnapshotMembers()
        self.log_time = LogTimeRules()
        self.early_responses = EarlyResponses()
        self.locations = PartitionLocations()
        """The partitions' models, shared by all groups because partitions move."""
        self.kept = KeptRules()
        """Checks that needed messages survive the truncation of the log."""
        self.models: dict[GroupId, QueueModel] = {}
        self.has_queue_models = True
        self.redundancy = Redundancy(SimClock(loop), self.models, self.locations.partitions)
        """Checks that needed messages stay on a majority of disks."""
        self.amnesia = AmnesiaRules(self.redundancy)
        self.prefetch_limits: dict[object, PrefetchLimit] = {}
        """The consumers that are being checked, by their owners."""
        self.observers: list[Callable[[GroupId, QueueMachine, Sequence[object]], None]] = []
        """Callbacks that get the replies to each entry that a queue model has checked."""
        self.on_commit: list[Callable[[Entry, Sequence[object]], None]] = []
        """Callbacks that get each entry of commands in a queue group, and its replies, when first applied."""
        self.on_metadata: list[Callable[[MetadataMachine], None]] = []
        """Callbacks that get the metadata after each of its entries is first applied."""
        self.applied_index: dict[GroupId, Index] = {}
        """The last index that any replica of each group has applied."""
        self.violations: list[str] = []
        self.entries_applied = 0
        self.highest_term: dict[GroupId, Term] = {}
        self.handed_over: dict[tuple[GroupId, Term], bool] = {}
        """The terms whose leaders began a leadership transfer."""
        self._loop = loop
        self._recorder = _ViolationRecorder(self)
        self._led: dict[tuple[str, GroupId], Term] = {}
        self._discarding: dict[Group, list[tuple[WriteSeq, str]]] = {}
        """The unsynced writes of each replica that reset its log or truncate its tail."""
        self._replicas: dict[GroupId, dict[ReplicaId, Group]] = {}
        """The latest instance of each replica, even if its process has ended."""

    # --- host.GroupHooks --------------------------------------------------------------------------

    def restored(self, group: Group) -> None:
        node = _replica_name(group)
        replicas = self._replicas.setdefault(group.group, {})
        if (before := replicas.get(group.replica, group)) is not group:
            # A sync lets acknowledgements through without a Ready, so the last one may be unreported.
            self.durability.synced(_replica_name(before), group.group, before.outgoing.persisted)
            self._discarding.pop(before, None)
        replicas[group.replica] = group
        self.redundancy.nodes.setdefault(group.group, {})[group.replica] = group.nodes[group.replica]
        self.log_time.started(group.nodes[group.replica])
        self.agreement.restored(node, group.group, group.applied_index)
        is_intact = group.log.condition is Condition.OK
        with self.recording():
            self.amnesia.restored(node, group)
            self.durability.restored(node, group.group, group.log.last_index, is_intact=is_intact)

    def ready(self, group: Group, ready: Ready) -> None:
        with self.recording():
            node, raft = _replica_name(group), group.raft
            self.early_responses.nothing_is_owed()
            self.kept.observe(group)
            snapshot = group.log.snapshot
            self.snapshot_members.stored(node, group.group, snapshot.index, snapshot.membership)
            self.amnesia.ready(node, group, ready)
            if ready.write is not None:
                self._wrote(node, group, ready.write)
            self._promised(node, group, ready)
            self._check_disks(group)
            if ready.apply and raft.role is Role.LEADER:
                self._committed(node, group, ready.apply[-1].index)
            if raft.term > self.highest_term.get(group.group, 0):
                self.highest_term[group.group] = raft.term
            if raft.role is Role.LEADER and self._led.get((node, group.group)) != raft.term:
                self._led[node, group.group] = raft.term
                self._elected(node, group)

    def _check_disks(self, group: Group) -> None:
        """Check the disks that have given up data, of this replica or of any other."""
        unsynced = self._discarding.get(group)
        while unsynced and unsynced[0][0] <= group.outgoing.persisted:
            _, what = unsynced.pop(0)
            self.redundancy.superseded(group.nodes[group.replica], group.group, what)
        if self._loop.now >= self.redundancy.next_check:
            self.redundancy.check(self._loop.now)

    def answering(self, group: Group, entry: Entry, predicted: Sequence[object]) -> None:
        """Check a leader that is about to send predicted responses, before it has applied the entry."""
        with self.recording():
            node = _replica_name(group)
            self.durability.synced(node, group.group, group.outgoing.persisted)
            self._counted_itself(node, group)
            self._committed(node, group, entry.index)
            self.early_responses.sent(node, group.group, entry.index, predicted)

    def applied(self, group: Group, entry: Entry, replies: Sequence[object]) -> None:
        with self.recording():
            node, number = _replica_name(group), group.group
            self.entries_applied += 1
            self.early_responses.applied(node, number, entry.index, replies)
            self.agreement.applied(node, number, entry.index)
            # `chain` is the log's running hash up to the entry.
            self.agreement.committed(node, number, entry.index, entry.chain)
            if group.raft.role is Role.LEADER:
                self.completeness.committed(number, entry.index, entry.chain, group.raft.term)
            if entry.index % DIGEST_EVERY == 0:
                self.agreement.digest(node, number, entry.index, group.machine.digest())
            if entry.index > self.applied_index.get(number, 0):
                self.applied_index[number] = entry.index
                self._first_applied(group, entry, replies)

    def _first_applied(self, group: Group, entry: Entry, replies: Sequence[object]) -> None:
        if entry.kind == MEMBERSHIP:
            self.snapshot_members.committed(group.group, entry.index, decode_membership(commands(entry)[0].header))
        memberships = self.redundancy.memberships
        if entry.kind == MEMBERSHIP or group.group not in memberships:
            memberships[group.group] = group.raft.membership_at(entry.index)
        if isinstance(group.machine, MetadataMachine):
            staying = (each for each in group.machine.queues() if each.state != "deleting")
            self.redundancy.keep_only({each.queue for each in staying})
            for note_metadata in self.on_metadata:
                note_metadata(group.machine)
            return
        assert isinstance(group.machine, QueueMachine)
        self.redundancy.truncated[group.group] = group.machine.released[0]
        self.redundancy.machines[group.group] = group.machine
        if self.has_queue_models:
            self._check_entry(group, entry, replies)
        for note_commit in self.on_commit if entry.kind == COMMANDS else ():
            note_commit(entry, replies)

    def _check_entry(self, group: Group, entry: Entry, replies: Sequence[object]) -> None:
        """Pass an entry to the queue model. Only the first replica to apply it does so."""
        machine = group.machine
        assert isinstance(machine, QueueMachine)
        if (model := self.models.get(group.group)) is None:
            model = QueueModel(self.locations)
            self.models[group.group] = model
        if entry.kind == COMMANDS:
            meta = Meta(entry.index, entry.term, entry.log_time, 0)
            model.now = self._loop.now
            for (header, body), reply in zip(commands(entry), replies, strict=True):
                model.command(meta, header, body, reply)
            model.after_entry(machine, meta, EPOCH + self._loop.now)
            self.redundancy.committed(group.group, entry, replies)
            for limit in self.prefetch_limits.values():
                limit.applied(group.group, machine, commands(entry), replies, self.locations)
            for observe in self.observers:
                observe(group.group, machine, replies)

    def model_of(self, queue: QueueId, partition: PartitionNumber) -> QueueModel | None:
        """The model of the group that hosts the partition; None while it is not in service."""
        return next((model for model in self.models.values() if (queue, partition) in model.partitions), None)

    def has_delivered(self, message: BaseMessage) -> bool:
        """Whether a message that a client received matches a delivery in the log."""
        source = message.source
        where, session = (source.target.queue_id, message.partition), source.target.session
        return self.locations.has(where, source.delivery, session, message.offset, source.delivery_count)

    def _wrote(self, node: str, group: Group, write: Write) -> None:
        number = group.group
        if write.reset is not None:
            self.redundancy.counters[INSTALLS] += number != METADATA_GROUP
            what = f"installed the snapshot at {write.reset.index}"
            self._discarding.setdefault(group, []).append((write.seq, what))
        if write.truncate_from:
            what = f"truncated its log from {write.truncate_from}"
            self._discarding.setdefault(group, []).append((write.seq, what))
            chain = group.log.chain(write.truncate_from)
            self.agreement.truncated(node, number, write.truncate_from, chain)
            self.durability.truncated(node, number, write.truncate_from)
        for entry in write.entries:
            self.agreement.appended(node, number, entry.index, entry.term, entry.chain)
            if self._is_own(group, entry):
                now = self._loop.now
                self.log_time.stamped(number, term=entry.term, log_time=entry.log_time, now=now)
                if entry.kind == MEMBERSHIP:
                    self._changed(node, group, entry.index)
        if write.entries:
            first = write.entries[0].index
            self.durability.wrote(node, number, write.seq, first=first, last=write.last_index)
        self.durability.wrote_vote(node, number, write.seq, write.term, write.vote)

    @staticmethod
    def _is_own(group: Group, entry: Entry) -> bool:
        return group.raft.role is Role.LEADER and entry.term == group.raft.term

    def _changed(self, node: str, group: Group, index: Index) -> None:
        raft, before_index = group.raft, Index(index - 1)
        before = raft.log.membership_at(before_index)
        while before_index > raft.log.floor and (raft.log.membership_at(Index(before_index - 1)) is before):
            before_index = Index(before_index - 1)
        self.members.changed(
            node,
            group.group,
            before,
            raft.log.membership_at(index),
            before_index=before_index,
            commit_index=raft.commit_index,
            term_start=raft.term_start,
        )

    def _committed(self, node: str, group: Group, index: Index) -> None:
        raft, number = group.raft, group.group
        promised = {
            replica: self.durability.promised(_replica_name(other), number, synced=other.outgoing.persisted)
            for replica, other in self._replicas[number].items()
        }
        # The entry committed under the current configuration or the one before it.
        memberships = (raft.membership, raft.membership_at(index))
        self.quorum.committed(node, number, index, promised=promised, memberships=memberships)

    def _promised(self, node: str, group: Group, ready: Ready) -> None:
        """Check outgoing acknowledgements and votes against the write that each one waits for."""
        durability, number, now = self.durability, group.group, group.outgoing.persisted
        durability.synced(node, number, now)
        later = max(now, ready.after_seq)
        for after, messages in ((now, ready.send_now), (later, ready.send_after)):
            for message in messages:
                if isinstance(message, AppendReply):
                    if message.success:
                        durability.acknowledged(node, number, message.match_index, after=after)
                elif isinstance(message, SnapshotReply):
                    if message.installed:
                        durability.acknowledged(node, number, message.index, after=after)
                elif isinstance(message, TimeoutNow):
                    self.handed_over[number, message.term] = True
                elif _is_vote(message):
                    durability.voted(node, number, message.term, after=after)
        self._counted_itself(node, group)

    def _counted_itself(self, node: str, group: Group) -> None:
        counted = group.raft.matches.get(group.replica)
        if counted is not None:
            self.durability.acknowledged(node, group.group, Index(counted), after=group.outgoing.persisted)

    def _elected(self, node: str, group: Group) -> None:
        raft = group.raft
        name = group.nodes[group.replica]
        self._loop.record(f"leads {group.group} term {raft.term}", name)
        self.elections.leader_elected(node, group.group, raft.term)
        self.kept.elected(node, group)
        self.completeness.leader_elected(
            node, group.group, raft.term, last_index=raft.last_index, chain_at=raft.log.chain
        )

    def recording(self) -> "_ViolationRecorder":
        """A context manager: a violation inside it is recorded and ends the run, even if caught."""
        return self._recorder

    def record(self, violation: ViolationError) -> None:
        self.violations.append(str(violation))
        context = {"message": "a checker saw a violation", "exception": violation}
        self._loop.call_exception_handler(context)


class _ViolationRecorder:
    """The context manager of `ReplicaMonitor.recording`. It is entered often, so one instance is reused."""

    __slots__ = ("_monitor",)

    def __init__(self, monitor: ReplicaMonitor) -> None:
        self._monitor = monitor

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, ViolationError):
            self._monitor.record(error)


def _is_vote(message: Message) -> bool:
    """Whether a message grants a vote, or requests votes and so implies the candidate's own."""
    if isinstance(message, VoteReply):
        return message.granted and not message.pre
    return isinstance(message, VoteRequest) and not message.pre


def _replica_name(group: Group) -> str:
    """The checkers' name for a replica. A replacement does not inherit its predecessor's promises."""
    return f"{group.nodes[group.replica]} as replica {group.replica}"
