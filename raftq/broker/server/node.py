"""Builds a node from its components and emits the events that they listen for.

    environment (clock, disk, network, entropy)
        -> identity of the data directory -> host (links, bootstrap)
        -> group 0 with the metadata state machine -> queue groups with theirs
        -> router and handlers -> client port

A node with a new data directory waits for its cluster to bootstrap. One that already belongs to a
cluster opens its replicas at the start.
"""

import asyncio
from asyncio import AbstractEventLoop
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import assert_never

from raftq.base.addresses import Address
from raftq.base.env import Environment
from raftq.base.ids import METADATA_GROUP
from raftq.base.observability.logs import logger
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.broker.metadata.replies import Changed
from raftq.broker.queue.effects import Available, DeadLettered, Effect, Ended, Expired, Fenced, Opened
from raftq.broker.server.access.control import AccessControl
from raftq.broker.server.access.forwarding import ForwardingAccess
from raftq.broker.server.admin import (
    chosen_messages,
    cluster,
    damage_check,
    departures,
    federation,
    group_operations,
    growth,
    keys,
    log_lease_operations,
    message_states,
    message_status,
    messages,
    offsets,
    originals,
    schedules,
    sessions,
    waking,
)
from raftq.broker.server.admin.abandon import AbandonOperation
from raftq.broker.server.admin.cluster_facts import FactsOperation
from raftq.broker.server.admin.consumer_list import ConsumerOperations
from raftq.broker.server.admin.create_pacing import CreatePacer
from raftq.broker.server.admin.deaths import DeathReports
from raftq.broker.server.admin.describe import DescribeOperation
from raftq.broker.server.admin.feature_level import LevelRequests
from raftq.broker.server.admin.group_description import GroupDescription
from raftq.broker.server.admin.join import JoinOperation
from raftq.broker.server.admin.log_export import LogExport
from raftq.broker.server.admin.message_details import MessageDetailsOperation
from raftq.broker.server.admin.partition_export import PartitionExport
from raftq.broker.server.admin.partition_import import PartitionImport
from raftq.broker.server.admin.partition_moves import PartitionMoveOperations
from raftq.broker.server.admin.queue_stats import QueueStatsOperation
from raftq.broker.server.admin.queues import QueueOperations
from raftq.broker.server.admin.scaling import ScalingOperations
from raftq.broker.server.admin.status import StatusOperations
from raftq.broker.server.admin.stop_notices import StopNotices
from raftq.broker.server.admin.trial import TrialOperations
from raftq.broker.server.admin.why import WhyOperation
from raftq.broker.server.backup.catalog import BackupCatalog
from raftq.broker.server.backup.cuts import BackupCuts
from raftq.broker.server.context import NodeConfig, NodeContext
from raftq.broker.server.controller.cleanup import GroupCleanup
from raftq.broker.server.controller.cluster import ClusterController
from raftq.broker.server.controller.disk_pressure import DiskPressure
from raftq.broker.server.controller.feature_level import LastReleaseWatch, activation
from raftq.broker.server.controller.leader_balance import LeaderBalancer
from raftq.broker.server.controller.members import MembershipController
from raftq.broker.server.controller.move_control import MoveControl
from raftq.broker.server.controller.offers import RecoveryOffers
from raftq.broker.server.controller.partition_moves import PartitionMover
from raftq.broker.server.controller.queue_expiry import QueueExpiry
from raftq.broker.server.controller.queue_history import QueueHistoryController
from raftq.broker.server.controller.reconcile import Reconciler
from raftq.broker.server.controller.replica_search import ReplicaSearch
from raftq.broker.server.controller.restart import GroupRestarts
from raftq.broker.server.controller.starvation import StarvedLeaderRelief
from raftq.broker.server.dead_letters.forwarder import DeadLetterForwarder
from raftq.broker.server.erasure import ErasureDriver
from raftq.broker.server.events import NodeEvents
from raftq.broker.server.handlers.awaited import AwaitedMessages
from raftq.broker.server.handlers.coalesce import PublishCoalescer
from raftq.broker.server.handlers.disconnect import DisconnectHandler
from raftq.broker.server.handlers.leases import LeaseOperations
from raftq.broker.server.handlers.overload.admission import WriteAdmission
from raftq.broker.server.handlers.publish import PublishHandler
from raftq.broker.server.handlers.read import ReadHandler
from raftq.broker.server.handlers.receive import ReceiveHandler
from raftq.broker.server.handlers.relay import imported
from raftq.broker.server.handlers.relay.guests import GuestOperations
from raftq.broker.server.handlers.relay.sending import RequestRelay
from raftq.broker.server.handlers.settle import SettleHandler
from raftq.broker.server.handlers.transaction import TransactionHandler
from raftq.broker.server.ignored_settings import IgnoredSettings
from raftq.broker.server.keys.delete import DeleteKeyOperation
from raftq.broker.server.keys.indexer import KeyIndexer
from raftq.broker.server.keys.proposing import KeyRemovalFactory
from raftq.broker.server.keys.read import ReadKeyOperation
from raftq.broker.server.keys.upkeep import KeyUpkeep
from raftq.broker.server.listener import ClientListener
from raftq.broker.server.metadata_view import MetadataView
from raftq.broker.server.registry.driver import ShardDriver
from raftq.broker.server.registry.fence import ShardFence
from raftq.broker.server.registry.links import Dial, ShardLinks
from raftq.broker.server.registry.records import RegistryOperations
from raftq.broker.server.registry.shards import ShardOperations
from raftq.broker.server.replicas import floors, recover
from raftq.broker.server.replicas.small_files import correct_small_files
from raftq.broker.server.replicas.store import ReplicaStore
from raftq.broker.server.routing.announcements import LeaderAnnouncements
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import OperationDispatcher
from raftq.broker.server.routing.router import Router
from raftq.broker.server.shutdown import GracefulShutdown
from raftq.broker.server.standby import queues as standby_queues
from raftq.broker.server.standby.partitions import StandbyPartitions
from raftq.broker.server.standby.skipped import SkippedOffsets
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.subscriptions import filter_changes, policy_changes, seek_survey, seeks
from raftq.broker.server.subscriptions.coordinator import SubscriptionCoordinator
from raftq.broker.server.subscriptions.copies import SubscriptionCopies
from raftq.broker.server.subscriptions.revision_upkeep import RevisionUpkeep
from raftq.broker.server.subscriptions.stored_matches import StoredMatches
from raftq.broker.server.subscriptions.unasked import UnaskedDefaults
from raftq.log.host import Group, Host, Identity
from raftq.log.host import identity as identities
from raftq.log.host.copies import rival
from raftq.log.host.roster import removal
from raftq.log.host.steady_clock import SteadyClock
from raftq.log.host.transport.link import Link

_log = logger("raftq.server")

_HANDLER_MODULES = (
    chosen_messages,
    cluster,
    damage_check,
    departures,
    federation,
    group_operations,
    imported,
    keys,
    log_lease_operations,
    message_states,
    message_status,
    messages,
    offsets,
    originals,
    schedules,
    sessions,
    standby_queues,
    filter_changes,
    policy_changes,
    seeks,
    waking,
)
"""The modules whose CONTROL handlers are plain functions, which need no component."""


class Node:
    """One node, from `start()` to `stop()`. Bound to the running loop.

    `dial` connects to other clusters. Only a node that stores a shard of a federation's registry needs it.
    """

    def __init__(
        self,
        environment: Environment,
        config: NodeConfig,
        *,
        on_failure: Callable[[BaseException], None] | None = None,
        dial: Dial | None = None,
    ) -> None:
        self._system_clock = environment.clock
        self.clock = SteadyClock(environment, confirm_us=config.tuning.clock_confirm_us)
        self.environment = environment = replace(environment, clock=self.clock)
        self.config = config
        self.loop: AbstractEventLoop = asyncio.get_running_loop()
        self.failure: BaseException | None = None
        self._on_failure = on_failure
        identities.check_pin(config.max_feature_level)
        environment.disk.lock()
        try:
            correct_small_files(environment.disk)
            # If, once wiped, it formed a second cluster.
            is_wiped = rival.set_aside(environment.disk)
            decision = recover.finish(environment)
            if decision is not None:
                _log.warning(
                    "forced recovery finished",
                    groups=[row.group for row in decision.rows],
                    note=decision.positions_warning,
                )
            self.identity = identities.load(environment, name=config.name, members=config.members)
            identities.check_supported(self.identity.level, config.max_feature_level)
            # The incarnation is the random id of this data directory.
            if self.identity.incarnation in self.identity.removed:
                raise removal(config.name)
        except BaseException:
            environment.disk.unlock()
            raise
        self.events = NodeEvents()
        self.host = Host(
            environment,
            identity=self.identity,
            loop=self.loop,
            activating=self._activating,
            activated=self._activated,
            failed=self._fail,
            forwarded=self._forwarded,
            presence=self._status_received,  # The peers' periodic status reports.
            on_link_lost=self.events.link_lost.emit,
            has_queues=self._has_queues,
            supported_level=config.max_feature_level,
            requested_level=config.raise_level_to,
            tuning=config.tuning,
            hooks=config.hooks,
            system_clock=self._system_clock,
        )
        self.host.bootstrap_state.is_joining = config.is_joining or is_wiped
        if is_wiped:
            self.host.bootstrap_state.refused(rival.waiting_text(config.name))
        self.host.on_removed = self._removed
        self._retiring: asyncio.Task[None] | None = None
        self._stored_metadata_index = 0
        """The last index of the metadata log when it was opened."""
        self.metadata = MetadataView()
        self.context = NodeContext(config, environment, self.loop, self.host, self.metadata, config.listen, self.events)
        self.peer_address: Address | None = None
        self._build_components(self.context)
        self._build_registry(self.context, dial)
        self.host.bootstrap_state.is_joining |= self.replicas.is_rejoining

    def _build_components(self, context: NodeContext) -> None:
        """Build the components, the lowest layer first, which also orders the listeners of each event."""
        router = self.router = Router(context)
        calls = self.calls = NodeCalls(context, router)
        self.dispatcher = OperationDispatcher(context, router, calls)
        add = self.dispatcher.add
        add(LeaderAnnouncements(context, calls))
        stats = self.stats = NodeStats(context, router.leaders.announced)
        self.health = GroupHealth(context, router, calls)  # Finds the groups without a quorum.
        self.replicas = ReplicaStore(context, observer=self, is_led=self.health.is_led_elsewhere, fail=self._fail)

        coalescer, relay = (
            PublishCoalescer(context, router, stats),
            # Reaches partitions that have moved to other groups.
            RequestRelay(context, router, calls),
        )
        admission = add(WriteAdmission(context, router))
        publishes = PublishHandler(context, router, stats, coalescer, admission)
        self._neighbours = publishes.neighbours
        self.receive_handler = ReceiveHandler(context, router, calls, stats, relay, publishes.arriving_bytes)
        self.awaited = AwaitedMessages(context)  # The messages that clients wait to see finished.
        add(message_status.AwaitOperation(self.awaited))
        SettleHandler(router, stats, relay, self.awaited)
        TransactionHandler(context, router, calls, stats, relay, admission)
        # The offsets that were left out when a standby (a copy of another cluster's queue) was promoted.
        self._skipped_offsets = add(SkippedOffsets(context))
        queue_use = add(self.receive_handler.queue_use)
        ReadHandler(context, router, queue_use, self._skipped_offsets.has_none)
        indexer = KeyIndexer(context)
        add(ReadKeyOperation(indexer, self._skipped_offsets.of, queue_use.prepare))
        removals = KeyRemovalFactory(context, indexer, self._skipped_offsets.of)
        self.erasure = add(ErasureDriver(context, calls))
        add(DeleteKeyOperation(removals, self.erasure.note_deletion))
        KeyUpkeep(context, calls, removals)
        disconnects = add(DisconnectHandler(context, calls, relay))
        upkeep = self.receive_handler.upkeep
        matches = StoredMatches(context, calls)
        add(SubscriptionCopies(upkeep.is_idle, matches))
        add(seek_survey.SeekSurveys(matches))
        add(group_operations.GroupProposals())
        add(SubscriptionCoordinator(upkeep.renew))
        RevisionUpkeep(context, calls)
        UnaskedDefaults(context, calls)
        add(GuestOperations(relay, upkeep))  # Guests stand in for sessions of other groups.
        add(LeaseOperations(context, stats, relay, upkeep))
        self.access = AccessControl(context, router, self.dispatcher, calls)
        rights = add(ForwardingAccess(self.access.services))
        self.dead_letter_forwarder = DeadLetterForwarder(context, calls, self.health, rights, stats.deaths)

        self._build_control_plane(context, router, calls)
        status = self._build_status(context, router, calls)
        self.listener = ClientListener(
            context, router, coalescer, disconnects, self.access.services, stats.slow_texts, status.routes_checksum
        )
        self.shutdown = GracefulShutdown(context, router, self.listener)

    def _build_status(self, context: NodeContext, router: Router, calls: NodeCalls) -> StatusOperations:
        add = self.dispatcher.add
        logins = self.access.services.authenticator.recent
        facts = add(
            FactsOperation(
                context, self.health, self._controller, self.access.exposed_addresses, logins.rows, self._system_clock
            )
        )
        ignored = IgnoredSettings(context, calls, self.dispatcher.confirmation)
        return add(
            StatusOperations(context, router, self.stats, self.replicas, self.health, facts.of_node, ignored.warnings)
        )

    def _build_control_plane(self, context: NodeContext, router: Router, calls: NodeCalls) -> None:
        add, stats, health, replicas = self.dispatcher.add, self.stats, self.health, self.replicas
        self.disk_pressure = add(DiskPressure(context, calls, stats.rows))
        add(LeaderBalancer(context, calls, stats, self.disk_pressure))
        StarvedLeaderRelief(context, stats)
        members = add(MembershipController(context, calls))
        controller = self._controller = ClusterController(context, router, calls, stats)
        search = add(ReplicaSearch(context, calls, replicas))
        moves = self.move_control = MoveControl(
            context, router, self.dispatcher, calls, controller, stats, health, search
        )
        # Offers the replicas of a forced recovery to group 0.
        offers = add(RecoveryOffers(context, calls, replicas, search))
        restarts = GroupRestarts(context, calls, search)
        self.reconciler = Reconciler(context, router, calls, replicas, members, controller, offers, restarts)
        add(QueueHistoryController(context, router, calls))
        add(QueueExpiry(context, router, calls))
        GroupCleanup(context)
        growth.QueueGrowth(context, router, calls)
        self.partition_mover = PartitionMover(context, router, calls)

        for module in _HANDLER_MODULES:
            add(module)
        pacer = CreatePacer(self._neighbours.has_steady_traffic)
        add(QueueOperations(health, pacer, controller.node_states))
        add(ScalingOperations(controller, health, moves))
        add(StopNotices(calls))
        add(LevelRequests(calls))
        self._last_release = add(LastReleaseWatch(context, self.disk_pressure.has_room))
        add(TrialOperations(context, calls))
        add(AbandonOperation(controller, search))
        self.join = add(JoinOperation(context, router, members))
        add(DescribeOperation(stats))
        add(MessageDetailsOperation(stats))
        add(
            GroupDescription(
                stats, self.receive_handler, self.dead_letter_forwarder, self.erasure, context.metadata.name_of
            )
        )
        add(DeathReports(self.dead_letter_forwarder))
        add(QueueStatsOperation(stats))
        add(ConsumerOperations(stats))
        add(WhyOperation(stats, health))
        add(LogExport(context))
        add(PartitionMoveOperations(moves.watch, moves.loads, self.partition_mover))
        add(PartitionExport(context, router, calls))
        imports = add(PartitionImport(context, router, stats.rows))
        add(BackupCuts(context, calls))
        add(BackupCatalog(context, self.access.master_keys))
        add(StandbyPartitions(context, imports))

    def _build_registry(self, context: NodeContext, dial: Dial | None) -> None:
        links = ShardLinks(context, self.calls, self.access.master_keys, dial)
        driver = ShardDriver(context, self.router, self.calls, links)
        fence = ShardFence(context, self.router, self.calls, links)
        self.registry = self.dispatcher.add(RegistryOperations(links, driver, fence))
        self.dispatcher.add(ShardOperations(links, self.access.master_keys))

    @property
    def stopped(self) -> bool:
        return self.context.stopped

    @property
    def has_retired(self) -> bool:
        """Whether it was removed from the cluster while it was serving."""
        return self._retiring is not None and bool(self.host.links.peer_levels)

    @property
    def client_address(self) -> Address:
        return self.context.client_address

    async def start(self) -> None:
        """Open the peer and client ports. The cluster may not have bootstrapped yet on return.

        Raises: OSError when an address is taken; ClusterMismatch, Corrupted.
        """
        self.disk_pressure.free_ballast()  # Recovery has to write.
        self.peer_address = Address(*await self.host.verify(*self.context.peer_listen()))
        if self.stopped:
            return
        self.context.client_address = Address(
            *await self.listener.start(self.config.listen.host, self.config.listen.port)
        )
        if self.failure is not None:
            self.listener.close()
            raise self.failure
        self.host.start()
        _log.info(
            "node is listening",
            node=self.config.name,
            clients=str(self.client_address),
            advertised=str(self.context.advertised_address()),
            peers=str(self.peer_address),
            state=self.host.identity.state,
        )
        self.access.start(self.listener.review, [self.client_address, self.peer_address])
        self.clock.start()
        self.reconciler.start()
        self.stats.start(self.listener)

    @property
    def knows_queues(self) -> bool:
        """Whether the metadata are as new as before this start, and have the cluster's first groups."""
        machine = self.metadata.machine
        return machine is not None and len(machine.groups()) > 1 and self._has_replayed_metadata()

    def _has_replayed_metadata(self) -> bool:
        group = self.host.groups.get(METADATA_GROUP)
        if group is None:
            return False
        # A queue that was created in this run takes no messages before its entry is applied.
        return group.applied_index >= min(group.raft.last_index, self._stored_metadata_index)

    def _has_queues(self) -> bool:
        """Whether the cluster may have a user's queue; true while that is not known."""
        machine = self.metadata.machine
        if machine is None or not self._has_replayed_metadata():
            return True
        return any(queue.name not in SYSTEM_QUEUES for queue in machine.queues_after(0))

    def _activating(self, identity: Identity) -> None:
        self.replicas.create_metadata(identity)

    def _activated(self, identity: Identity) -> None:
        self.identity = identity
        self.replicas.open_metadata(identity)
        self._stored_metadata_index = self.host.groups[METADATA_GROUP].raft.last_index
        self.applied(self.host.groups[METADATA_GROUP])  # It may have loaded a snapshot.
        self.host.links.members_changed()

    def _removed(self) -> None:
        if self._retiring is None and not self.stopped:
            identity = self.host.identity
            with suppress(OSError):  # The other nodes refuse this directory anyway.
                removed = (*identity.removed, identity.incarnation)
                self.host.bootstrap_state.store(replace(identity, removed=removed))
            self._retiring = self.loop.create_task(self._retire())

    async def _retire(self) -> None:
        _log.warning("node was removed from the cluster", node=self.config.name)
        await self.stop()
        if self._on_failure is not None:
            self._on_failure(removal(self.config.name))

    def _forwarded(self, link: Link, stream: int, body: memoryview) -> None:
        self.router.from_peer(link, stream, body)

    def _status_received(self, name: str, body: memoryview) -> None:
        self.stats.receive(name, body)

    async def stop(self) -> None:
        """Transfer leaderships, redirect clients and close every log cleanly."""
        if self.stopped:
            return
        self._last_release.stop()
        await self.shutdown.run()
        await self.access.flush()
        self.close()

    def close(self) -> None:
        """Stop immediately. Safe to call at any time."""
        if self.stopped:
            return
        self.context.stopped = True
        self.events.closing.emit()
        self.host.stop()
        self.events.closed.emit()
        self.environment.disk.unlock()

    # --- Group events (host.GroupObserver) -----------------------------------------------------------

    def activation(self, group: Group) -> bytes | None:
        floor = max(self.host.links.floor, self.replicas.floor_of(group.group))
        return activation(group, self.host.identity.level) or floors.jump_command(group, floor)

    def led(self, group: Group) -> None:
        self.events.led.emit(group)

    def follows(self, group: Group) -> None:
        self.events.follows.emit(group)

    def deposed(self, group: Group) -> None:
        self.events.deposed.emit(group)

    def disk_full(self, group: Group) -> None:
        self.events.disk_full.emit(group)

    def effects(self, group: Group, effects: Sequence[Effect | Changed]) -> None:
        seen: set[tuple[int, str]] = set()
        for effect in effects:
            # A move has taken a partition out of service, or put it in.
            if isinstance(effect, (Fenced, Opened)):
                self.receive_handler.moved(group, effect.queue)
            if isinstance(effect, Available):
                key = (effect.queue, effect.subscription)
                if key not in seen:
                    seen.add(key)
                    self.receive_handler.available(group, effect.queue, effect.subscription)
            elif isinstance(effect, Ended):  # A subscription was deleted.
                self.receive_handler.ended(group, effect.queue, effect.subscription)
            elif isinstance(effect, DeadLettered):
                self.dead_letter_forwarder.wake(group, effect[:3])
            elif isinstance(effect, Opened):
                self._skipped_offsets.record(group, effect.queue)
                self.dead_letter_forwarder.scan([effect.queue])
            elif isinstance(effect, Fenced):
                self.dead_letter_forwarder.fenced(group, effect.queue, effect.partition)
            elif not isinstance(effect, (Expired, Changed)):  # These need no action here.
                assert_never(effect)

    def applied(self, group: Group) -> None:
        if group.group == METADATA_GROUP and self.metadata.refresh():
            self.events.metadata_changed.emit()
        self.events.applied.emit(group)

    def lost_state(self, group: Group) -> None:
        self.replicas.mark_state_lost(group.group)

    def failed(self, _group: Group, error: BaseException) -> None:
        self._fail(error)

    def _fail(self, error: BaseException) -> None:
        """Stop immediately after a disk failure, or when the cluster rejects this node's identity."""
        _log.error("node is stopping after a fatal error", error=str(error))
        self.failure = error
        self.close()
        if self._on_failure is not None:
            self._on_failure(error)
