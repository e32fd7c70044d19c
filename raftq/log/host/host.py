"""Runs all the Raft groups of one node: it routes their messages, and schedules their Ready loops.

The server creates one `Host`. The groups that need a Ready loop iteration run together in the next event
loop pass, after everything that arrived in this one. One timer serves all groups and fires at the earliest
deadline.
"""

import asyncio
from asyncio import AbstractEventLoop
from collections.abc import Callable, Mapping, Sequence

from raftq.base.env import Clock, Environment
from raftq.base.ids import METADATA_GROUP, ClusterId, GroupId, Micros, ReplicaId
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL, SECOND, SLOW_US
from raftq.base.observability.logs import logger
from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.handshake import DirectoryLineage
from raftq.errors import ClusterMismatch, ProtocolError, RaftqError, UnsupportedVersion
from raftq.log.host import identity as identities
from raftq.log.host.background import BackgroundAllowance
from raftq.log.host.bootstrap import Bootstrap
from raftq.log.host.catch_up import CatchUpBudget
from raftq.log.host.copies import rival, tracker
from raftq.log.host.copies.guard import CopyGuard
from raftq.log.host.copies.store import GenerationStore
from raftq.log.host.delays import slowness
from raftq.log.host.encounters import Encounters
from raftq.log.host.feature_level import ANNOUNCEMENT, LevelAgreement
from raftq.log.host.group import Effect, Group, GroupHooks, GroupObserver
from raftq.log.host.identity import Identity
from raftq.log.host.quiet import QuietGroups
from raftq.log.host.snapshots.kept_files import CopyLock
from raftq.log.host.transport.link import Link
from raftq.log.host.transport.links import Links
from raftq.log.host.transport.peers import Handshake, is_claim
from raftq.log.host.transport.repair_messages import RepairMessage, encode_repair
from raftq.log.host.tuning import DEFAULT_TUNING, Tuning
from raftq.log.machine import Machine
from raftq.log.raft import Message
from raftq.log.raft.messages import AppendReply
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.read_guard import UnreadableLogError

Forwarded = Callable[[Link, int, memoryview], None]
Presence = Callable[[str, memoryview], None]
"""Receives a peer's name and its report of load and consumers (`raftq.broker.presence`)."""

_TIMER_RESOLUTION_US = 1_000
"""uvloop fires a timer up to this much early, and a shorter one at once, which would spin the loop."""

_POSTPONE_US = 5_000
"""A timer that is due within this time is set again if its deadline has moved by more than this.

Each lone entry sets a short deadline that its commit lifts. Waking up costs more than setting a timer.
"""

_log = logger("raftq.host")

_ACTIVATION_RETRY_SECONDS = 1.0

_SILENCE_US = 20 * SECOND
"""How long a node with an older directory waits for a member that is busy, as with opening its logs."""


class Host:
    """Owns a node's replicas, its links to other nodes, and the timer that wakes the replicas.

    `activating` makes the metadata group's replica durable just before the node becomes active; `activated`
    is called once it may run replicas; `failed` when it must stop, because its disk has failed or
    it is not the member that its peers know. `has_queues` tells whether its cluster may store messages.
    `system_clock` is the one behind the environment's clock, if that ignores jumps.
    """

    def __init__(
        self,
        environment: Environment,
        *,
        identity: Identity,
        loop: AbstractEventLoop,
        activating: Callable[[Identity], None],
        activated: Callable[[Identity], None],
        failed: Callable[[OSError | RaftqError], None],
        forwarded: Forwarded,
        presence: Presence,
        on_link_lost: Callable[[str], None],
        has_queues: Callable[[], bool] = lambda: True,
        supported_level: int = FEATURE_LEVEL,
        requested_level: int = LOWEST_LIVE_LEVEL,
        tuning: Tuning = DEFAULT_TUNING,
        hooks: GroupHooks | None = None,
        system_clock: Clock | None = None,
    ) -> None:
        self.environment = environment
        self.loop = loop
        self.groups: dict[GroupId, Group] = {}
        self.is_holding_elections = False
        self.links = Links(environment, identity, self, loop, supported_level, tuning)
        self.delays = self.links.delays
        self.delays.on_change = self._delays_changed
        # Replaces the heartbeats of idle groups by one "beat" per link.
        self._quiet = QuietGroups(self.groups, self.links, environment.clock, loop)
        self._tuning = tuning
        self._hooks = hooks
        self._copy_lock = CopyLock()  # One group at a time copies old messages out of its log.
        # Time slices for background jobs.
        self.background = BackgroundAllowance(loop, environment.clock)
        self.catch_up = CatchUpBudget(environment.clock)  # The bandwidth for lagging replicas.
        self._activated = activated
        self._failed = failed
        self._forwarded = forwarded
        self.presence = presence
        self.last_refusal: tuple[Micros, str] | None = None
        """When and why a peer connection was last refused, by either side."""
        self.on_removed: Callable[[], None] = lambda: None
        """Called, perhaps repeatedly, once this node learns that it is no longer a member."""
        self._on_link_lost = on_link_lost
        self._wanted: list[Group] = []
        self._is_only_group = False
        """Whether only one group runs in this pass, so that its messages are flushed at once."""
        self._armed_at: Micros | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._opening: asyncio.Task[None] | None = None
        self._stopped = False
        self._slowness: tuple[int, list[slowness.Slowness]] = (0, [])
        """An expiry time and the cached result of `slowness`, which every waiting client requests."""
        self.bootstrap_state = Bootstrap(
            identity,
            save=self._save,
            send=lambda node, body: self.links.link(node).send(FrameKind.BOOTSTRAP, body),
            mint=lambda: ClusterId(environment.entropy.bits(128)),
            founding=self._founding,
            activating=activating,
            activated=activated,
        )
        # The generation counts writes to the data directory. With it, the guard detects outdated copies.
        store, run = GenerationStore(environment.disk), environment.entropy.bits(64) or 1
        self._generations = tracker.GenerationTracker(store, self.links, loop, run=run, failed=failed)
        self.guard = CopyGuard(store, self.links, environment, run=run, on_refused=failed, has_queues=has_queues)
        # Agrees with the peers on the feature level.
        self.levels = LevelAgreement(
            self.links,
            self.bootstrap_state.store,
            Encounters(environment, system_clock or environment.clock, run=run),
            environment.clock,
            wait_us=tuning.level_wait_us,
            requested_level=requested_level,
        )
        self.is_claimed = False
        """Whether an existing cluster has dialled this node while it was empty."""

    @property
    def identity(self) -> Identity:
        return self.links.identity

    def _founding(self) -> None:
        self.levels.found_cluster()

    def _save(self, identity: Identity) -> None:
        identities.save(self.environment.disk, identity)
        self.links.identity = identity

    async def verify(self, host: str, port: int) -> tuple[str, int]:
        """Open the peer port, and ask the members whether this data directory may run.

        Returns the port's address.

        Raises: ClusterMismatch, Corrupted, OSError, UnsupportedVersion.
        """
        address = await self.links.listen(host, port)
        await self.guard.verify()
        if self.levels.is_below_live:
            await self._migrate()
        return address

    async def _migrate(self) -> None:
        """Take an older directory to a live level, once every running member has shown its release."""
        deadline = self.environment.clock.monotonic() + _SILENCE_US
        while self.links.silent and not self._stopped and self.environment.clock.monotonic() < deadline:
            await self.guard.verify()
        if not self._stopped:
            self.levels.migrate(self.guard.responded.values(), silent=self.links.silent)

    def start(self) -> None:
        """Open the replicas if the node is active, and then the links. Call it after `verify`."""
        history = self.guard.own_history
        self.levels.start(last_run=history[-1].run if history else 0)
        if self.identity.state == "active":
            self._activated(self.identity)
        if self.guard.has_enough_responses():
            self._open_links()
        else:
            self._opening = self.loop.create_task(self._open_links_later())

    async def _open_links_later(self) -> None:
        await self.guard.await_stragglers()
        self._open_links()

    def _open_links(self) -> None:
        self.delays.start()
        self._quiet.start()
        self._generations.start()
        self.links.open()
        self.bootstrap_state.begin()
        self.levels.advance()

    def refuse_to_run(self, error: ClusterMismatch) -> None:
        """Stop the node, because its data directory does not belong with the other nodes."""
        self._failed(error)

    def warnings(self) -> list[str]:
        """Problems with members that do not keep this node from serving."""
        # A rival is a second cluster that this node has founded by mistake.
        kept = rival.warnings(self.environment.disk, self.identity.name)
        return [*self.bootstrap_state.warnings(), *self.guard.warnings(), *self.links.warnings(), *kept]

    def slowness(self) -> list[slowness.Slowness]:
        """What this node finds slow at present: its disk, its links or its process."""
        now = self.environment.clock.monotonic()
        if now >= self._slowness[0]:
            logs = (group.log for group in self.groups.values() if group.log.shortage is None)
            sync_age = max((log.sync_age(now) for log in logs), default=0)
            found = list(slowness.find(self.delays, self.identity.name, sync_age=sync_age))
            self._slowness = (now + SLOW_US, found)
        return self._slowness[1]

    def _delays_changed(self) -> None:
        for group in self.groups.values():
            group.delays_changed()

    def stop(self) -> None:
        """Close every log cleanly, and then the links."""
        if self._stopped:
            return
        self._stopped = True
        self.background.stop()
        if self._timer is not None:
            self._timer.cancel()
        for group in self.groups.values():
            group.stop()
        if self._opening is not None:
            self._opening.cancel()
        self._generations.stop()
        self.delays.stop()
        self._quiet.stop()
        self.links.close()

    def add_group(
        self,
        group: GroupId,
        *,
        replica: ReplicaId,
        nodes: Mapping[ReplicaId, str],
        log: GroupLog,
        machine: Machine[Effect],
        observer: GroupObserver[Effect],
        may_vote: bool = True,
    ) -> Group:
        """Start running a replica whose log has been recovered."""
        assert group not in self.groups
        member = Group(
            group=group,
            replica=replica,
            nodes=nodes,
            log=log,
            machine=machine,
            environment=self.environment,
            loop=self.loop,
            send=self._send,
            send_repair=self._send_repair,
            schedule=self._schedule,
            observer=observer,
            budget=self.catch_up,
            delays=self.delays,
            background=self.background,
            copy_lock=self._copy_lock,
            may_vote=may_vote,
            tuning=self._tuning,
            hooks=self._hooks,
        )
        member.raft.is_held = self.is_holding_elections
        self.groups[group] = member
        for node in self.links.up():
            member.link_changed(node, is_up=True)
        member.wake_for_maintenance()
        return member

    def hold_elections(self, *, is_held: bool) -> None:
        """Keep all replicas from campaigning, or let them again."""
        self.is_holding_elections = is_held
        for member in self.groups.values():
            member.raft.is_held = is_held

    def remove_group(self, group: GroupId) -> None:
        member = self.groups.pop(group, None)
        if member is not None:
            self._quiet.removed(group)
            member.stop()

    def change_members(self, identity: Identity) -> None:
        """Store the metadata group's new member list durably. Raises: OSError, with nothing changed."""
        if identity.incarnation in identity.removed:  # The incarnation is the data directory's id.
            self.on_removed()
            return
        self.bootstrap_state.members_changed(identity)
        self.links.members_changed()

    # --- Ready loop iterations ------------------------------------------------------------------

    def _schedule(self, group: Group) -> None:
        if not self._wanted:
            self.loop.call_soon(self._run)
        self._wanted.append(group)

    def _run(self) -> None:
        wanted, self._wanted = self._wanted, []
        if self._stopped:
            return
        self._is_only_group = len(wanted) == 1
        try:
            for group in wanted:
                try:
                    written = group.raft.persistence.seq
                    group.iterate()
                    if group.raft.persistence.seq != written:
                        self._generations.wrote()
                except Exception as error:
                    group.crashed(error)
        finally:
            self._is_only_group = False
            self._arm()

    def _arm(self, *, delay_min: int = 0) -> None:
        if self._stopped:
            return  # The last iteration may have stopped the node.
        earliest: Micros | None = None
        for group in self.groups.values():
            if (earliest is None or group.deadline < earliest) and not group.quarantined:
                earliest = group.deadline
        if earliest is None:
            return
        now, armed_at = self.environment.clock.monotonic(), self._armed_at
        if armed_at is not None and armed_at <= earliest:
            is_needless = armed_at - now < _POSTPONE_US < earliest - armed_at
            if not is_needless:
                return
        if self._timer is not None:
            self._timer.cancel()
        self._armed_at = earliest
        delay = max(earliest - now, delay_min) / 1_000_000
        self._timer = self.loop.call_later(delay, self._on_timer)

    def _on_timer(self) -> None:
        self._armed_at = None
        self._timer = None
        now = self.environment.clock.monotonic()
        for group in self.groups.values():
            if group.deadline <= now:
                group.wake()
        if not self._wanted:
            self._arm(delay_min=_TIMER_RESOLUTION_US)

    def _send(self, group: Group, messages: Sequence[Message]) -> None:
        links: dict[Link, None] = {}
        for message in messages:
            node = group.nodes.get(message.to)
            if node is not None:
                link = self.links.link(node)
                link.add_raft(group.group, message)
                links[link] = None
        for link in links:
            if self._is_only_group:
                link.flush()
            elif isinstance(messages[-1], AppendReply):
                link.flush_first()  # A commit may be waiting for it.
            else:
                link.flush_soon()

    # --- Link events and incoming messages ------------------------------------------------------

    def link_up(self, node: str) -> None:
        self.levels.link_up(node)
        self.bootstrap_state.link_up(node)
        self._generations.link_up(node)
        for group in self.groups.values():
            group.link_changed(node, is_up=True)

    def link_lost(self, node: str) -> None:
        if self._stopped:
            return
        self.links.log_event("link lost", node, node)
        self.bootstrap_state.link_lost(node)
        self._quiet.lost(node)
        for group in self.groups.values():
            group.link_changed(node, is_up=False)
        self._on_link_lost(node)

    def peer_delayed(self, node: str, micros: int) -> None:
        for group in self.groups.values():
            group.peer_delayed(node, micros)

    def beat(self, node: str, body: memoryview) -> None:
        self._quiet.received(node, body)

    def raft_message(self, node: str, group: GroupId, message: Message) -> None:
        member = self.groups.get(group)
        if member is None:
            return  # Not created yet, or already removed. The core tolerates lost messages.
        if member.nodes.get(message.sender, node) != node:
            raise ProtocolError(f"node {node} sent as another node's replica of group {group}")
        if message.to != member.replica or message.sender not in member.nodes:
            return  # For this node's previous replica, or from one not yet in the local metadata.
        member.step(message)

    def _send_repair(self, node: str, group: GroupId, message: RepairMessage) -> None:
        self.links.link(node).send(FrameKind.REPAIR, *encode_repair(group, message))

    def repair_message(self, node: str, group: GroupId, message: RepairMessage) -> None:
        member = self.groups.get(group)
        if member is None:
            return
        if member.nodes.get(message.sender, node) != node:
            raise ProtocolError(f"node {node} sent as another node's replica of group {group}")
        if message.to == member.replica and message.sender in member.nodes:
            member.maintenance.repair.step(message)

    def forwarded(self, link: Link, stream: int, body: memoryview) -> None:
        self._forwarded(link, stream, body)

    def refused(self, reason: str) -> None:
        self.last_refusal = self.environment.clock.monotonic(), reason
        self.bootstrap_state.refused(reason)

    def removed(self) -> None:
        self.on_removed()

    def lineage(self, node: str, *, is_probe: bool = False) -> DirectoryLineage | None:
        return self.guard.lineage(node, is_probe=is_probe)

    def check_self(self, peer: Handshake) -> None:
        if is_claim(self.identity, peer):
            self.is_claimed = True
            # The listed members cannot found a cluster beside one that has grown beyond them.
            self.bootstrap_state.is_joining |= self.identity.member(peer.node) is None
        self.guard.check_self(peer)

    def admit(self, peer: Handshake) -> None:
        self.guard.admit(peer)

    def bootstrap(self, node: str, body: memoryview) -> None:
        if self._stopped:
            return
        try:
            fields = cbor.decode(body)
            if fields.get("do") == ANNOUNCEMENT:
                self.levels.received(node, fields)
            elif fields.get("do") == tracker.ANNOUNCEMENT:
                self._generations.received(node, fields)
                return
            else:
                self.bootstrap_state.message(node, body)
            self.levels.advance()
        except UnreadableLogError as error:
            # The node is not active yet. The peer repeats its part of the step on the next connection.
            self.bootstrap_state.refused(str(error))
            _log.warning("read failed, reading again", group=METADATA_GROUP, reason=str(error))
            self.loop.call_later(_ACTIVATION_RETRY_SECONDS, self._reconnect_if_inactive, node)
        except UnsupportedVersion as error:
            if self.identity.state != "empty":
                raise ProtocolError(str(error)) from error
            self._failed(error)  # It cannot run at its cluster's level.
        except OSError as error:
            # The step may be half done and no peer will repeat it. The next start resumes it.
            self._failed(error)
        except (RaftqError, KeyError, TypeError, ValueError) as error:
            raise ProtocolError(f"bootstrap message of node {node}: {error}") from error
        if self.levels.is_behind(node):
            # Also discards the frames that arrived together with this one.
            raise ProtocolError(f"the feature level that node {node} requires could not be stored")

    def _reconnect_if_inactive(self, node: str) -> None:
        if not self._stopped and self.identity.state != "active":
            self.links.link(node).close("a read error has interrupted this node's activation")
