"""Publishes this node's row in the node status table, and reads the other rows.

That table is gossip: each node's load, rates, consumers and problems, replicated in memory and only advisory
(`raftq.broker.presence`). The status, `why` and the controllers read it.

One timer drives the table and the node's `tick` event, from the cluster's bootstrap until the node stops. Once
a second it also samples the node. Values are rounded, so that small changes cause no update.
"""

from asyncio import TimerHandle
from collections.abc import Callable, Container, Sized
from itertools import islice
from typing import Any, Final, Protocol, cast

from raftq.base.ids import GroupId, Micros, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.observability.repeats import LogRateLimiter
from raftq.base.wire import operations as ops
from raftq.base.wire.client_names import ClientIdentity
from raftq.base.wire.frames import FrameKind
from raftq.broker.presence import TICK_US, StatusReplica, StatusTableRow, prepare
from raftq.broker.presence.facts import (
    CUT,
    LOAD,
    RATES,
    SLOW,
    SPACE,
    TEXT_MAX,
    TROUBLE,
    Facts,
    NodeLoadFact,
    cuts_in,
    key,
    load_of,
    rates_in,
    rounded,
    slow_in,
)
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext
from raftq.broker.server.stats import consumers
from raftq.broker.server.stats.elastic import ElasticPartitions
from raftq.broker.server.stats.failures import ForwardedDeadLetters
from raftq.broker.server.stats.lease_clients import LeaseActivity
from raftq.broker.server.stats.near_misses import RecentNearMisses
from raftq.broker.server.stats.queues_in_use import QueuesInUse
from raftq.broker.server.stats.rates import RateCounters
from raftq.broker.server.stats.space import space_wait

_log = logger("raftq.server")

FRESH_US: Final = 15 * SECOND
"""A node reports every 5 s. One that is silent for this long is down or partitioned."""

LATE_US_MIN: Final = 5_000
"""Event loop lag below this is reported as 0."""

_CONSUMER_FACTS_MAX: Final = 800
"""More would crowd the demand of elastic queues out of the table. A leader also counts its consumers when asked."""

_BUSIEST: Final = 10
_EMPTY_ROW: Final = StatusTableRow(None, {})


class ClientStats(Protocol):
    """What the node reports about its client connections."""

    @property
    def connections(self) -> Sized: ...

    def receivers(self) -> list[consumers.ConsumerActivity]: ...

    def session_owners(self, group: int) -> dict[int, ClientIdentity]: ...


class NodeStats:
    """One node's counters and its copy of the node status table."""

    def __init__(self, context: NodeContext, announced_leader: Callable[[GroupId], object]) -> None:
        self._announced_leader = announced_leader
        prepare()
        self.counts = RateCounters(context.now)
        self.lease_activity = LeaseActivity(context.now)  # Polls by SQS-style clients.
        self.deaths = ForwardedDeadLetters()
        # Messages that a filter rejected only for the type of a header.
        self.near_misses = RecentNearMisses(context.now, context.metadata.name_of)
        self.in_use = QueuesInUse()
        # Measures the queues whose keyless messages use more partitions as the load grows.
        self.elastic = ElasticPartitions(context, self.total)
        self._context = context
        self._replica: StatusReplica | None = None  # This node's copy of the table.
        self._timer: TimerHandle | None = None
        self._due = Micros(0)
        self._sample_at = Micros(0)
        self._late = 0
        self._slow_texts: tuple[str, ...] | None = None
        self._reported: Facts = {}
        self._leaderless: dict[GroupId, Micros] = {}
        self._restarts = LogRateLimiter()
        self._clients: ClientStats | None = None
        context.events.closing.listen(self.stop)
        context.events.metadata_changed.listen(self._forget_deleted)

    def _forget_deleted(self) -> None:
        view = self._context.metadata
        if view.machine is not None:
            self.counts.forget_deleted(view.changed, view.machine.queue_rows)

    def start(self, clients: ClientStats) -> None:
        """Begin reporting, and emitting the node's `tick` event."""
        self._clients = clients
        self._due = self._context.now()
        self._tick()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def receive(self, node: str, body: memoryview) -> None:
        """Handle a status table message from another node."""
        if self._replica is not None and not self._context.stopped:
            self._replica.receive(node, body)

    def published(self, queue: QueueId, partition: PartitionNumber, messages: int, payload_bytes: int) -> None:
        """Count messages that this node accepted as leader."""
        self.counts.published(queue, partition, messages)
        self.elastic.published(queue, messages, payload_bytes)

    def receivers(self) -> list[consumers.ConsumerActivity]:
        """This node's client connections that have requested messages."""
        return self._clients.receivers() if self._clients else []

    def session_owners(self, group: GroupId) -> dict[int, ClientIdentity]:
        """This node's clients, by their sessions in the group."""
        return self._clients.session_owners(group) if self._clients else {}

    def _tick(self) -> None:
        now = self._context.now()
        self._late = max(self._late, now - self._due)
        self._due, self._slow_texts = Micros(now + TICK_US), None
        self._timer = self._context.loop.call_later(TICK_US / SECOND, self._tick)
        members = tuple(member.name for member in self._context.host.identity.members)
        if self._replica is None or self._replica.members != members:
            if self._context.host.identity.state != "active":
                return
            self._replica = self._begin()
        if now >= self._sample_at:
            self._sample_at = Micros(now + SECOND)
            self._sample(now, self._replica)
        self._replica.tick(self._context.host.links.up())
        self._context.events.tick.emit(now)

    def _begin(self) -> StatusReplica:
        environment, links = self._context.environment, self._context.host.links
        identity = self._context.host.identity
        return StatusReplica(
            identity.name,
            [member.name for member in identity.members],
            monotonic=environment.clock.monotonic,
            random_below=environment.entropy.below,
            send=lambda node, body: links.link(node).send(FrameKind.PRESENCE, body),
            on_restart=self._log_restart,
        )

    def _log_restart(self, reason: str) -> None:
        suppressed = self._restarts.due(("status table", ""), now=self._context.now())
        if suppressed is not None:
            _log.warning("node status table restarted", reason=reason, unsaid=suppressed)

    # --- This node's row ------------------------------------------------------------------------

    def _sample(self, now: Micros, replica: StatusReplica) -> None:
        self.counts.second_passed()
        self.elastic.second_passed()
        self._collect_near_misses()
        metadata = self._context.metadata.machine
        for group in metadata.groups() if metadata is not None else ():
            local = self._context.host.groups.get(group.group)
            if (local.leader_node if local else self._announced_leader(group.group)) is None:
                self._leaderless.setdefault(group.group, now)
            else:
                self._leaderless.pop(group.group, None)
        self._reported = self._facts(_CONSUMER_FACTS_MAX)
        replica.set_facts(self._reported)
        self._late = 0

    def _collect_near_misses(self) -> None:
        self.near_misses.forget_old()
        for group in self._context.host.groups.values():
            if isinstance(group.machine, QueueMachine):
                self.near_misses.examine_group(group.machine, is_leading=group.leading)

    def _facts(self, consumer_facts_max: int | None = None) -> dict[str, Any]:
        """This node's row, the most important entries first."""
        context = self._context
        receivers = self.receivers()
        rates = {partition: each for partition, each in self.counts.by_partition().items() if any(each)}
        led = {group.group for group in context.host.groups.values() if group.leading}
        load = NodeLoadFact(
            connections=len(self._clients.connections) if self._clients else 0,
            consumers=len(receivers),
            leads=len(led),
            free_bytes=int(rounded(context.environment.disk.free_bytes())),
            is_full=int(any(group.log.is_full for group in context.host.groups.values())),
            late_us=int(rounded(self._late)) if self._late >= LATE_US_MIN else 0,
            published=rounded(sum(each.published for each in rates.values())),
            delivered=rounded(sum(each.delivered for each in rates.values())),
            settled=rounded(sum(each.settled for each in rates.values())),
        )
        busiest = sorted(rates.items(), key=lambda item: max(item[1]), reverse=True)
        troubles = {each.group: each.maintenance.repair.health for each in context.host.groups.values()}
        wait = space_wait(context)
        return {
            LOAD: list(load),
            **({SPACE: wait[:TEXT_MAX]} if wait else {}),
            **self._own_slowness(),
            # A cut link: this node reaches the peer only through `via`.
            **{key(CUT, peer): via for peer, via in context.host.links.tunnelled().items()},
            **{key(TROUBLE, group): text[:TEXT_MAX] for group, text in troubles.items() if text},
            **dict(islice(consumers.facts_of(receivers, led).items(), consumer_facts_max)),
            **self.elastic.facts(),
            **{key(RATES, *partition): [rounded(value) for value in each] for partition, each in busiest},
        }

    def _own_slowness(self) -> dict[str, str]:
        return {
            key(SLOW, each.kind, *filter(None, [each.peer])): str(each)[:TEXT_MAX]
            for each in self._context.host.slowness()
        }

    # --- Reading the table ----------------------------------------------------------------------

    def leaderless_since(self, group: GroupId) -> Micros | None:
        """When this node noticed that the group has no leader (monotonic)."""
        return self._leaderless.get(group)

    def is_full(self, node: str) -> bool:
        """Whether the node last reported a full disk."""
        load = load_of(self._replica.row(node).facts) if self._replica is not None else None
        return load is not None and bool(load.is_full)

    def peer_facts(self) -> dict[str, Facts]:
        """The fresh rows of the nodes that this one reaches."""
        facts = {}
        for name in self._context.host.links.up() if self._replica is not None else ():
            assert self._replica is not None
            row = self._replica.row(name)
            if row.age_us is not None and row.age_us <= FRESH_US:
                facts[name] = row.facts
        return facts

    def cut_links(self) -> list[ops.CutLink]:
        """The pairs of nodes that reach each other only through a third."""
        host = self._context.host
        own, up = host.identity.name, host.links.up()
        cuts = [(own, peer, via) for peer, via in host.links.tunnelled().items()]
        for name, facts in self.peer_facts().items():
            cuts += [(name, peer, via) for peer, via in cuts_in(facts) if peer in up]
        pairs = {tuple(sorted(ends)): via for *ends, via in cuts}
        return [{"nodes": list(ends), "via": via} for ends, via in sorted(pairs.items())]

    def space_waits(self) -> list[str]:
        """What waits for disk space on this node and on the nodes that it reaches."""
        waits = [space_wait(self._context), *(facts.get(SPACE) for facts in self.peer_facts().values())]
        return [each for each in waits if each]

    def slowness(self) -> list[ops.Slow]:
        """What this node and the nodes that it reaches find slow. A link is named once."""
        facts = {self._context.host.identity.name: self._own_slowness(), **self.peer_facts()}
        found: dict[tuple[str, frozenset[str | None]], ops.Slow] = {}
        for name, each in facts.items():
            for kind, peer, text in slow_in(each):
                slow: ops.Slow = {"kind": kind, "node": name, "peer": peer, "text": text}
                found.setdefault((kind, frozenset((name, peer))), slow)
        return sorted(found.values(), key=lambda slow: (slow["kind"], slow["node"]))

    def slow_texts(self) -> tuple[str, ...]:
        """The texts of `slowness`, up to a tick old, because every waiting client asks for them."""
        if self._slow_texts is None:
            self._slow_texts = tuple(each["text"] for each in self.slowness())
        return self._slow_texts

    def total(self, name: str) -> float:
        """The sum of one entry over all members' rows."""
        if self._replica is None:
            return 0.0
        own = self._context.host.identity.name
        others = [each.name for each in self._context.host.identity.members if each.name != own]
        facts = [self._reported, *(self._replica.row(other).facts for other in others)]
        return float(sum(each.get(name, 0) for each in facts))

    def rows(self) -> dict[str, StatusTableRow]:
        """Every member's row. This node's own is computed now."""
        own = self._context.host.identity.name
        shown = {
            member.name: self._replica.row(member.name) if self._replica is not None else _EMPTY_ROW
            for member in self._context.host.identity.members
        }
        return shown | {own: StatusTableRow(0, self._facts())}

    def overview(self, up: Container[str]) -> tuple[dict[str, ops.NodeLoad | None], list[ops.BusyPartition]]:
        """Each node's load and its age (or None), and the busiest partitions on nodes that are `up`."""
        rows = self.rows()
        loads: dict[str, ops.NodeLoad | None] = {}
        for name, row in rows.items():
            load = load_of(row.facts)
            loads[name] = None if load is None else cast("ops.NodeLoad", {"age_us": row.age_us, **load._asdict()})
        # After a change of leader two nodes report a partition. The newer report replaces the older.
        reports = [row for name, row in rows.items() if name in up]
        reports.sort(key=lambda row: row.age_us or 0, reverse=True)
        rates = {(number, partition): each for row in reports for number, partition, each in rates_in(row.facts)}
        ranked = sorted(rates, key=lambda key: max(rates[key]), reverse=True)
        machine = self._context.metadata.machine
        busiest = []
        for number, partition in ranked[:_BUSIEST]:
            each = rates[number, partition]
            queue = machine.queue_by_id(QueueId(number)) if machine is not None else None
            if queue is not None:
                busy = {"queue": queue.name, "partition": partition, **each._asdict()}
                busiest.append(cast("ops.BusyPartition", busy))
        return loads, busiest
