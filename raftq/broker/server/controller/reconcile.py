"""The reconciler: brings this node in line with the metadata and reports its progress back.

The metadata, which Raft group 0 stores, is the desired state, as for a Kubernetes controller. Every node
compares it with its own after each metadata change and each election it wins, and at least once a second.
All steps are idempotent and any node can resume them, so a crash half way loses nothing. After a change of
queues only the last step below runs at once.

    every node                    registers its client address, follows the member list, creates
                                  and reports new replicas, and runs those of active groups
    the leader of group 0         creates the queue groups of a new cluster
    the leader of any group       activates the agreed feature level; changes and reports members
    the leader of a queue group   configures, drops and reports partitions
"""

from asyncio import TimerHandle
from collections.abc import Callable

from raftq.base.ids import METADATA_GROUP, PartitionNumber, QueueId
from raftq.base.limits import MAX_REASON_BYTES
from raftq.base.observability.logs import logger
from raftq.base.placement.plan import hosts_matter
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import (
    Command,
    Configure,
    ConfigureCluster,
    Drop,
    EnsureGroups,
    JoinNode,
    MetadataMachine,
    PartitionDropped,
    PartitionReady,
    PartitionRefused,
    RegisterNode,
    ReplicaCreated,
    ReplicaLost,
    ReplicaWork,
    Seal,
    encode,
)
from raftq.broker.queue import commands
from raftq.broker.queue.administration.withholding import withholding_command
from raftq.broker.queue.commands.jump import at_floor
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.replies import DropWaits
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.controller.cluster import ClusterController
from raftq.broker.server.controller.feature_level import activation, applied_level
from raftq.broker.server.controller.members import MembershipController
from raftq.broker.server.controller.metadata_successor import MetadataSuccessor
from raftq.broker.server.controller.moves import advance_metadata_group, advance_move
from raftq.broker.server.controller.new_groups import first_groups
from raftq.broker.server.controller.offers import RecoveryOffers
from raftq.broker.server.controller.peer_address import next_peer_address
from raftq.broker.server.controller.placement_repair import may_have_arrived
from raftq.broker.server.controller.restart import GroupRestarts
from raftq.broker.server.controller.work_backlog import WorkBacklog
from raftq.broker.server.replicas import floors
from raftq.broker.server.replicas.store import ReplicaStore
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.errors import QueueNotEmpty, QueueNotFound, RaftqError
from raftq.log.host import Group, LogPosition

_log = logger("raftq.server")

_RETRY_SECONDS = 0.1
"""The interval while work remains, such as a report that failed for lack of a leader."""

_IDLE_SECONDS = 1.0
"""The interval when idle. A pass is cheap, and picks up work that a race has missed."""

_IN_FLIGHT_MAX = 256
"""No further partition is configured or dropped while this many commands await their result."""


class Reconciler:
    """One node's reconciler."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        calls: NodeCalls,
        replicas: ReplicaStore,
        members: MembershipController,
        controller: ClusterController,
        offers: RecoveryOffers,
        restarts: GroupRestarts,
    ) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._replicas = replicas
        self._members = members
        self._successor = MetadataSuccessor(context, calls, replicas, members)
        self._controller = controller
        self._offers = offers  # Offers the replicas of a forced recovery to group 0.
        self._restarts = restarts  # Builds the first commands of a lost group that restarts empty.
        self._timer: TimerHandle | None = None
        self._woken = False
        self._is_retry_armed = False
        self._partitions_woken = False
        self._groups: object = None
        """The metadata's groups at the last full pass."""
        self._in_flight: set[object] = set()
        self._backlog = WorkBacklog(self._wake_partitions)
        context.events.led.listen(self._led)
        context.events.metadata_changed.listen(self._metadata_changed)
        context.events.closing.listen(self.stop)

    def start(self) -> None:
        self._arm(_RETRY_SECONDS)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def wake(self) -> None:
        """Reconcile in the next loop iteration."""
        if not self._woken and not self._context.stopped:
            self._woken = True
            self._context.loop.call_soon(self._reconcile)

    def _metadata_changed(self) -> None:
        view = self._context.metadata
        if view.changed and view.machine is not None and view.machine.groups() == self._groups:
            self._wake_partitions()
        else:
            self.wake()

    def _wake_partitions(self) -> None:
        if not self._partitions_woken:
            self._partitions_woken = True
            self._context.loop.call_soon(self._reconcile_partitions)

    def _reconcile_partitions(self) -> None:
        """Reconcile only the partitions. A full pass follows soon, for any other change that came with these."""
        self._partitions_woken = False
        machine = self._context.metadata.machine
        if self._context.stopped or machine is None:
            return
        self._retry_soon()
        for group in list(self._context.host.groups.values()):
            if group.leading:
                self._activate_level(group)
                self._reconcile_group(machine, group)

    def _led(self, _group: Group) -> None:
        self.wake()

    def _activate_level(self, group: Group) -> None:
        """Raise a group to the agreed feature level and to the peers' floor. Both can rise during a leader's term."""
        host = self._context.host
        header = activation(group, host.identity.level) or floors.jump_command(group, host.links.floor)
        if header is not None:
            self._propose(group, ("level", group.group), header, lambda _: None)

    def _require_level(self) -> None:
        """Store in this node's identity at least the highest feature level that one of its replicas has applied.

        That retries a failed write, and covers replicas that a recovery copied from another node.
        """
        host = self._context.host
        host.levels.advance(at_least=max(map(applied_level, host.groups.values()), default=1))

    def _retry_soon(self) -> None:
        """Schedule a full pass. A running retry timer is kept, so that repeated failures cannot postpone it."""
        if not self._is_retry_armed:
            self._arm(_RETRY_SECONDS)

    def _arm(self, seconds: float) -> None:
        self.stop()
        self._is_retry_armed = seconds == _RETRY_SECONDS
        # Proposals that fail because the node is closing also end up here.
        if not self._context.stopped:
            self._timer = self._context.loop.call_later(seconds, self._reconcile)

    def _reconcile(self) -> None:
        self._woken = False
        if self._context.stopped:
            return
        machine = self._context.metadata.machine
        is_changing = False
        try:
            if machine is not None:
                self._groups = machine.groups()
                self._members.follow(machine)
                self._require_level()
                self._register(machine)
                if not self._replicas.is_busy:
                    is_changing = self._successor.advance()
                    is_changing |= self._offers.advance(machine, self._report)
                    is_changing |= self._replicas.drop_moved(machine)
                    is_changing |= self._reconcile_replicas(machine)
                self._reconcile_cluster(machine)
                for group in list(self._context.host.groups.values()):
                    if group.leading:
                        self._activate_level(group)
                        is_changing |= self._advance_move(machine, group)
                        is_changing |= self._members.change(machine, group, self._report)
                        self._reconcile_group(machine, group)
                    else:
                        self._backlog.forget(group.group)
        except OSError as error:
            # A full disk may have space later. Only completed steps were reported.
            _log.error("reconcile step failed", error=str(error))
        finally:
            self._arm(_RETRY_SECONDS if self._in_flight or is_changing else _IDLE_SECONDS)

    def _advance_move(self, machine: MetadataMachine, group: Group) -> bool:
        if group.group == METADATA_GROUP:
            return advance_metadata_group(machine, group, self._controller.view(machine))
        return advance_move(machine, group, self._report)

    # --- Commands, at most one in flight per key ------------------------------------------------

    def _report(self, key: object, command: Command) -> None:
        """Propose a command to group 0. If it fails, the next pass proposes it again."""
        if key in self._in_flight:
            return
        self._in_flight.add(key)

        def answered(reply: object) -> None:
            self._in_flight.discard(key)
            if isinstance(reply, WireError):
                self._retry_soon()

        self._calls.send(ops.PROPOSE_METADATA(command=encode(command)), answered)

    def _propose(self, group: Group, key: object, header: bytes, done: Callable[[object], None]) -> None:
        if key in self._in_flight:
            return
        self._in_flight.add(key)

        def applied(reply: object, _position: LogPosition | None) -> None:
            self._in_flight.discard(key)
            done(reply)

        group.propose(header, b"", applied, reserve=True)

    # --- Every node ---------------------------------------------------------------------------

    def _register(self, machine: MetadataMachine) -> None:
        context = self._context
        identity = context.host.identity
        address = context.advertised_address()
        known = machine.node(identity.name)
        labels = context.config.labels or (known.labels if known else {})
        if known is None or (known.host, known.port, known.labels) != (*address, labels):
            self._report(
                "register",
                RegisterNode(
                    name=identity.name,
                    incarnation=identity.incarnation,
                    host=address.host,
                    port=address.port,
                    labels=labels,
                ),
            )
        if (next_address := next_peer_address(context)) is not None:
            host, port = next_address
            moved = JoinNode(name=identity.name, incarnation=identity.incarnation, host=host, port=port)
            self._report("peer address", moved)

    def _reconcile_replicas(self, machine: MetadataMachine) -> bool:
        """Create and run this node's replicas; returns whether a restarted group still needs one."""
        identity = self._context.host.identity
        work = machine.work_for_node(identity.name, identity.incarnation)
        for replica in work.create:
            if self._replicas.is_plain(replica):  # An empty log, created in the background below.
                continue
            first: list[bytes] | None = []
            # A `generation` marks a lost group that restarts empty.
            if replica.generation and self._replicas.is_new(replica):
                first = self._restarts.first_commands(machine, replica)
            created = None if first is None else self._replicas.create(replica, first)
            if created is None:
                continue
            if not created:
                self._report_lost(replica)
                continue
            self._report(
                ("created", replica.group, replica.replica),
                ReplicaCreated(group=replica.group, replica=replica.replica, incarnation=identity.incarnation),
            )
        for replica in work.keep:
            if not self._replicas.exists(replica.group):
                self._report_lost(replica)
        fresh = []
        for replica in work.run:
            if self._replicas.is_fresh(replica):  # Created in the background, and not run yet.
                fresh.append(replica)
            elif not self._replicas.run(replica):
                self._report_lost(replica)
        if fresh:
            self._replicas.run_later(fresh, self._disk_work_ended)
        elif plain := list(filter(self._replicas.is_plain, work.create)):
            self._replicas.create_later(plain, self._disk_work_ended)
        return any(replica.generation for replica in work.create)

    def _disk_work_ended(self, error: OSError | None) -> None:
        if error is None:
            self.wake()
        elif not self._context.stopped:
            _log.error("reconcile step failed", error=str(error))

    def _report_lost(self, replica: ReplicaWork) -> None:
        self._report(
            ("lost", replica.group, replica.replica),
            ReplicaLost(
                group=replica.group, replica=replica.replica, incarnation=self._context.host.identity.incarnation
            ),
        )

    def _reconcile_cluster(self, machine: MetadataMachine) -> None:
        """Create the queue groups of a new cluster, if this node leads group 0."""
        # A dedicated group is reserved for one partition.
        has_none = all(each.is_dedicated or not each.group for each in machine.groups())
        if has_none and self._router.leading(METADATA_GROUP) is not None:
            count = self._context.config.groups or len(self._context.host.identity.members)
            factor = self._context.config.replication_factor
            nodes = self._controller.node_states(machine)
            if factor != machine.settings.replication_factor:
                self._report("factor", ConfigureCluster(replication_factor=factor))
            elif not hosts_matter(nodes):
                self._report("groups", EnsureGroups(count=count, replicas=factor))
            elif count != machine.settings.groups:
                # This commits before any group, so that the next leader creates the rest if this one fails halfway.
                self._report("groups", ConfigureCluster(groups=count))
            else:  # Some nodes share a host, but not all.
                first = len(machine.groups())
                for command in first_groups(nodes, first=first, count=count, factor=factor):
                    self._report(("group", command.group), command)

    # --- The leader of a queue group ----------------------------------------------------------

    def _reconcile_group(self, machine: MetadataMachine, group: Group) -> None:
        for work in self._backlog.take(machine, group.group, _IN_FLIGHT_MAX - len(self._in_flight)):
            partition = (work.queue, work.partition)
            if ("done", *partition, work.version) in self._in_flight:
                continue
            if isinstance(work, Drop):
                # A forced drop first moves the messages to the dead-letter queue, if there is one.
                forward = work.force and _has_dead_letter_queue(machine, work.queue)
                if forward and _must_wait(group, *partition):
                    continue
                dropped = PartitionDropped(queue=work.queue, partition=work.partition)
                header = commands.encode_drop(*partition, force=work.force, forward=forward)
                self._execute(group, work, header, dropped)
            elif not _awaits_repair(machine, group, *partition):
                ready = PartitionReady(queue=work.queue, partition=work.partition, version=work.version)
                config = QueueConfig.from_map(work.config)
                if config.index_keys and not config.is_log:
                    self._withhold_expired(group, work)
                # A seal, the first step of an unforced deletion, makes the partition refuse publishes.
                header = commands.encode_configure(*partition, work.version, config, sealed=isinstance(work, Seal))
                if machine_of(group).partition_state(*partition) is None:
                    header = at_floor(machine.floor_of(work.queue), header)
                self._execute(group, work, header, ready)

    def _withhold_expired(self, group: Group, work: Configure | Seal) -> None:
        """Hide expired messages from readers when `retain="log"` is switched off: they may have a deleted key."""
        partition = machine_of(group).partition_state(work.queue, work.partition)
        if partition is not None and (header := withholding_command(partition, partition.bounds.floor)):
            self._propose(group, ("withhold", work.queue, work.partition), header, lambda _: None)

    def _execute(self, group: Group, work: Configure | Seal | Drop, header: bytes, report: Command) -> None:
        """Propose the command to the group, then report its result to group 0."""

        def done(reply: object) -> None:
            if isinstance(reply, QueueNotEmpty):
                refused = PartitionRefused(
                    queue=work.queue,
                    partition=work.partition,
                    version=work.version,
                    reason=str(reply)[:MAX_REASON_BYTES],
                )
                self._report(("refused", work.queue, work.partition, work.version), refused)
            # QueueNotFound: the partition was dropped by a deletion that a recovery of group 0 lost.
            elif isinstance(reply, (RaftqError, DropWaits)) and not isinstance(reply, QueueNotFound):
                self._retry_soon()
            else:
                key = ("done", work.queue, work.partition, work.version)
                self._report(key, self._with_index(report, group))

        self._propose(group, ("work", work.queue, work.partition, work.version), header, done)

    def _with_index(self, report: Command, group: Group) -> Command:
        """Add the log index to a drop's report: the queue's name is kept until the log is truncated past it."""
        if isinstance(report, PartitionDropped):
            return PartitionDropped(report.queue, report.partition, group.applied_index)
        return report


def _has_dead_letter_queue(machine: MetadataMachine, queue: QueueId) -> bool:
    found = machine.queue_by_id(queue)
    return found is not None and bool(found.config.get("dead_letter_queue"))


def _must_wait(group: Group, queue: QueueId, partition: PartitionNumber) -> bool:
    """Whether a partition that is being deleted still has dead letters, so that another drop would do nothing."""
    return machine_of(group).is_emptying(queue, partition)


def _awaits_repair(machine: MetadataMachine, group: Group, queue: QueueId, partition: PartitionNumber) -> bool:
    """Whether a log that was recovered after quorum loss may lack the move that brought the partition here.

    Configuring the partition would then create an empty one.
    """
    found = machine.queue_by_id(queue)
    if machine.repair is None or found is None or not may_have_arrived(found):
        return False
    return all(each.number != partition for each in machine_of(group).partitions_of(queue))
