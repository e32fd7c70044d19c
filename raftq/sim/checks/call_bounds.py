"""Checks that a simulated client's calls end within the failover time, as long as a majority works.

A *majority* is a set of healthy nodes that has a quorum of every group, and in which all reach each
other and the client.

Rules

1. A call is bounded only while a majority exists, and `RECOVERY_SECONDS` after it has formed.
2. A node or link that fails during a call restarts its time, because that may take another
   failover. Each does so only once, so a minority that keeps failing excuses nothing.
3. During a partial network partition, nodes have `PARTIAL_CUT_SECONDS` after each change to route around it.
4. A call that needs memory from a small budget for buffers may also wait while a slow or stalled client
   holds that memory, and during any fault, because a request that waits for the fault keeps its memory.

A node belongs to no majority for 30 s after its disk has stalled or the network was slow, and for 3 s after a
restart. There is none while a backup or a standby has frozen a group for more than 0.1 s.
"""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq.sim.checks.replicated_log import ViolationError

FAILOVER_SECONDS: Final = 2.0
PARTIAL_CUT_SECONDS: Final = 5.0
RECOVERY_SECONDS: Final = 3.0

Hosts = frozenset[str]


class ClusterSituation(NamedTuple):
    """The true state of a cluster and one client."""

    nodes: Hosts
    client: str
    voters: frozenset[Hosts]
    """The voters of each group; both sets if its membership is changing."""
    faults: frozenset[Hosts]
    """Each host that is not healthy, and each pair whose link is cut in either direction."""

    def works(self, *hosts: str) -> bool:
        return not any(fault.issubset(hosts) for fault in self.faults)

    def majorities(self) -> Iterator[Hosts]:
        for size in range(len(self.nodes)):
            for nodes in map(frozenset, itertools.combinations(sorted(self.nodes), size + 1)):
                has_quorums = all(2 * len(nodes & each) > len(each) for each in self.voters)
                if has_quorums and self.works(self.client, *nodes):
                    yield nodes

    @property
    def has_partial_cut(self) -> bool:
        """Whether two nodes reach a third one, but not each other."""
        return any(
            not any(frozenset((end, third)) in self.faults for end in link)
            for link in self.faults
            if len(link) == 2 and link <= self.nodes
            for third in self.nodes - link
        )


@dataclass(eq=False, slots=True)
class _PendingCall:
    name: str
    began: float
    deadline: float
    faults: set[Hosts]
    needs_memory: bool


class MajorityBound:
    """Follows the cluster's true state, and the calls that are under way. Times are in seconds."""

    def __init__(self) -> None:
        self.checked = 0
        """The calls that began during a fault, and had a majority."""
        self._situation: ClusterSituation | None = None
        self._formed: dict[Hosts, float] = {}
        self._cut_at = -PARTIAL_CUT_SECONDS
        """When the faults last changed during a partial cut."""
        self._calls: list[_PendingCall] = []

    @contextmanager
    def call(self, name: str, now: float, *, needs_memory: bool = False) -> Iterator[None]:
        faults = set(self._situation.faults if self._situation else ())
        self.checked += bool(faults and self._formed)
        call = _PendingCall(name, now, now + FAILOVER_SECONDS, faults, needs_memory)
        self._calls.append(call)
        try:
            yield
        finally:
            self._calls.remove(call)

    def excuse_memory(self, until: float) -> None:
        """Restart the time of the calls that need memory, at `until`."""
        for call in self._calls:
            if call.needs_memory:
                call.deadline = max(call.deadline, until + FAILOVER_SECONDS)

    def observe(self, situation: ClusterSituation, now: float) -> None:
        """Take a sample of the cluster's state, and check that no call is overdue. Raises: ViolationError."""
        if situation != self._situation:
            self._change(situation, now)
        if not self._formed:
            return
        majority, formed = min(self._formed.items(), key=lambda item: item[1])
        if now <= max(formed + RECOVERY_SECONDS, self._cut_at + PARTIAL_CUT_SECONDS):
            return
        for call in self._calls:
            if now > call.deadline:
                faults = ", ".join(sorted("-".join(sorted(each)) for each in call.faults))
                raise ViolationError(
                    f"{call.name}, begun at {call.began:.2f} s, has not ended at {now:.2f} s, "
                    f"although {'+'.join(sorted(majority))} have been a fast, connected majority "
                    f"since {formed:.2f} s; faulty: {faults or 'nothing'}"
                    + ("; no client may hold up its memory any more" if call.needs_memory else "")
                )

    def _change(self, situation: ClusterSituation, now: float) -> None:
        before, self._situation = self._situation, situation
        self._formed = {each: self._formed.get(each, now) for each in situation.majorities()}
        if situation.has_partial_cut and (before is None or before.faults != situation.faults):
            self._cut_at = now
        for call in self._calls:
            if not situation.faults <= call.faults:
                call.faults |= situation.faults
                call.deadline = now + FAILOVER_SECONDS
