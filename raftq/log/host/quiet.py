"""Quiesces idle groups: one heartbeat per link replaces those of all idle groups on it.

A quiesced replica is called *quiet*, and the shared heartbeat, a QUIET frame, is a *beat*. It lists, with
their terms, the groups for which the sender needs no heartbeats or responses from the receiver, and says
that those replicas still run in those terms.

1. A node lists each idle group that it leads, to the nodes of the followers.
2. A follower is quiet while its leader's node lists the group in its term. It then lists the group too.
3. A leader is quiet while the nodes of all its followers list the group. Until then it sends heartbeats.
4. A replica wakes as soon as a beat omits its group or the link breaks, and otherwise before a silence
   reaches the shortest election timeout. Its timers then count from the last beat that listed the group.

Each beat holds the whole list, so there is nothing to acknowledge or to recover after a restart. A beat
that equals the one before is not decoded. A node with nothing to list sends none.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.ids import GroupId, Micros, ReplicaId, Term
from raftq.base.limits import SECOND
from raftq.log.host.group import Group
from raftq.log.host.transport.peers import Peers
from raftq.log.host.transport.raft_messages import decode_quiet, encode_quiet
from raftq.log.raft import Role
from raftq.log.raft.timing import next_heartbeat

_EARLY_US: Final = 2_000
"""A timer may fire this much early, and must not then be set for the same beat again."""


class _Beat(NamedTuple):
    body: bytes
    terms: Mapping[GroupId, Term]


class _ListedGroup(NamedTuple):
    """A group in this node's beats, and the nodes that get it."""

    term: Term
    nodes: tuple[str, ...]


def _needed_peers(group: Group) -> dict[ReplicaId, str] | None:
    """The peers whose beats the replica needs in order to be quiet; None if it cannot be now."""
    is_troubled = group.stopped or group.quarantined or group.log.is_full
    peers = None if is_troubled else group.raft.quiet_peers()
    if peers is None or any(peer not in group.nodes for peer in peers):
        return None
    return {peer: group.nodes[peer] for peer in peers}


class QuietGroups:
    """Sends and receives a node's beats, and tells its replicas when they are quiet."""

    def __init__(self, groups: Mapping[GroupId, Group], peers: Peers, clock: Clock, loop: AbstractEventLoop) -> None:
        self._groups = groups
        self._peers = peers
        self._clock = clock
        self._loop = loop
        self._timing = peers.delays.timing
        self._received: dict[str, _Beat] = {}
        """The last beat of each peer, while it is recent."""
        self._received_at: dict[str, Micros] = {}
        self._listed: dict[GroupId, _ListedGroup] = {}
        self._bodies: dict[str, bytes] | None = None
        """The beat for each peer; None if `_listed` has changed since they were encoded."""
        self._timer: TimerHandle | None = None

    def start(self) -> None:
        now = self._clock.monotonic()
        due = next_heartbeat(Micros(now + _EARLY_US), self._timing.idle_heartbeat)
        self._timer = self._loop.call_later((due - now) / SECOND, self._beat)
        self._peers.delays.pauses.timer_set(now, due)  # An idle node has no more frequent timer.

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def received(self, node: str, body: memoryview) -> None:
        """Process a beat from `node`, which wakes or quiesces replicas. Raises: ProtocolError."""
        known, data = self._received.get(node), bytes(body)
        if known is not None and known.body == data:
            self._received_at[node] = self._clock.monotonic()
            return
        beat = _Beat(data, decode_quiet(body))
        self._wake_omitted(node, beat.terms)
        self._received[node], self._received_at[node] = beat, self._clock.monotonic()
        # At once, because the election timer of a follower that a late beat woke is running.
        for number in beat.terms:
            if (group := self._groups.get(number)) is not None and not group.raft.is_quiet:
                self._review(group)

    def lost(self, node: str) -> None:
        """Wake the replicas that relied on the beats of `node`, which have ended."""
        if self._received.pop(node, None) is not None:
            self._wake_omitted(node, {})

    def removed(self, group: GroupId) -> None:
        self._list(group, None)

    def _wake_omitted(self, node: str, terms: Mapping[GroupId, Term]) -> None:
        for number, listing in self._listed.items():
            if terms.get(number) != listing.term and node in listing.nodes:
                self._groups[number].end_quiet()

    def _beat(self) -> None:
        self.start()
        now, wall = self._clock.monotonic(), self._clock.wall()
        self._expire(now)
        for group in self._groups.values():
            if not group.raft.is_quiet:
                self._review(group)
            elif group.leading:
                group.keep_time(now, wall)
        if self._bodies is None:
            self._bodies = self._encode()
        for node, body in self._bodies.items():
            self._peers.link(node).beat(body)

    def _expire(self, now: Micros) -> None:
        """Give up on the peers whose silence could reach an election timeout before the next beat."""
        for node in list(self._received):
            silence = now + self._timing.idle_heartbeat - self._received_at[node]
            if silence >= self._peers.delays.silence_limit(node):
                self.lost(node)

    def _review(self, group: Group) -> None:
        """Decide whether a replica that is not quiet is listed, and whether it becomes quiet."""
        raft, listing = group.raft, None
        if (nodes := _needed_peers(group)) is not None:
            is_confirmed = all(
                node in self._received and self._received[node].terms.get(group.group) == raft.term
                for node in nodes.values()
            )
            if is_confirmed or raft.role is Role.LEADER:
                listing = _ListedGroup(raft.term, tuple(nodes.values()))
            if is_confirmed:
                group.begin_quiet(partial(self._report_beats, group, nodes))
        self._list(group.group, listing)

    def _report_beats(self, group: Group, peers: Mapping[ReplicaId, str]) -> None:
        for peer, node in peers.items():
            group.raft.heard(peer, self._received_at[node])

    def _list(self, group: GroupId, listing: _ListedGroup | None) -> None:
        if self._listed.get(group) != listing:
            self._bodies = None
            if listing is None:
                del self._listed[group]
            else:
                self._listed[group] = listing

    def _encode(self) -> dict[str, bytes]:
        terms: dict[str, dict[GroupId, Term]] = defaultdict(dict)
        for group, listing in self._listed.items():
            for node in listing.nodes:
                terms[node][group] = listing.term
        return {node: encode_quiet(each) for node, each in terms.items()}
