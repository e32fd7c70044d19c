"""Concludes what limited a load, from how busy its generators and the nodes were. It does no I/O."""

from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.bench.load.workload import Workload

_SATURATED_SHARE: Final = 0.8
_BUSY_SHARE: Final = 0.5
"""From about here, work queues up for a core, which shows in the p99."""
_STARVED_SHARE: Final = 0.25
_SYNCS_IN_A_ROW: Final = 4
"""A send and its delivery each wait for the sync in progress, and then for their own."""
_LONG_SYNCS_SHARE: Final = 0.02
"""If long syncs fill this part of the time, more than one message in a hundred meets one."""


class NodeStrain(NamedTuple):
    """The parts of a trial's time that a node spent in each way."""

    node: str
    running: float
    waiting_for_core: float
    in_long_syncs: float
    """In syncs that are too long for the latency that must hold. A lower bound."""

    @property
    def busy(self) -> float:
        return min(self.running + self.waiting_for_core, 1.0)


class Bottleneck(NamedTuple):
    """What limited the rate."""

    kind: Literal["consumers", "key", "core", "disk", "generator", "unknown"]
    node: str | None
    text: str


def strains_between(
    before: Mapping[str, ops.NodeUsage], after: Mapping[str, ops.NodeUsage], *, latency: float
) -> list[NodeStrain]:
    """Compare two readings. A node is left out if it missed one, or has restarted."""
    strains = []
    for node in sorted(before.keys() & after.keys()):
        first, last = before[node], after[node]
        elapsed = last["at_us"] - first["at_us"]
        running = last["running_us"] - first["running_us"]
        if elapsed <= 0 or running < 0:
            continue
        waiting = last["waiting_us"] - first["waiting_us"]
        syncing = _long_sync_us(last, latency) - _long_sync_us(first, latency)
        strains.append(
            NodeStrain(
                node=node,
                running=running / elapsed,
                waiting_for_core=waiting / elapsed,
                in_long_syncs=min(syncing / elapsed, 1.0),
            )
        )
    return strains


def _long_sync_us(usage: ops.NodeUsage, latency: float) -> int:
    longest_harmless = latency * SECOND / _SYNCS_IN_A_ROW
    return sum(micros * count for micros, count in usage["syncs"] if micros >= longest_harmless)


def handling_bottleneck(workload: Workload) -> Bottleneck | None:
    """Judge a trial that failed. Return None unless its rate came close to what its handling time allows."""
    consumers_max, key_max = workload.consumers_rate_max, workload.hottest_key_rate_max
    if consumers_max is None or workload.rate is None:
        return None
    if key_max is not None and key_max < consumers_max:
        text = f"the hottest key, which allows {key_max:,.1f} per second; more consumers do not help"
        found, rate_max = Bottleneck("key", None, text), key_max
    else:
        text = f"the consumers, which have time for {consumers_max:,.1f} per second; add --consumers"
        found, rate_max = Bottleneck("consumers", None, text), consumers_max
    return found if workload.rate >= _SATURATED_SHARE * rate_max else None


def find_bottleneck(nodes: Sequence[NodeStrain], *, generator_share: float, is_generator_limit: bool) -> Bottleneck:
    """Judge a trial that failed. Cores come before disks, as a busy node notices a sync's end late."""
    if is_generator_limit:
        return _generator(generator_share)
    if not nodes:
        text = "the cluster or the network; the nodes did not report their usage"
        return Bottleneck("unknown", None, text)
    busiest = max(nodes, key=lambda node: node.busy)
    slowest = max(nodes, key=lambda node: node.in_long_syncs)
    if busiest.busy >= _SATURATED_SHARE:
        return _core(busiest)
    if slowest.in_long_syncs >= _LONG_SYNCS_SHARE:
        share = slowest.in_long_syncs
        text = f"the disk of node {slowest.node}: slow syncs took at least {share:.0%} of the time"
        return Bottleneck("disk", slowest.node, text)
    if max(busiest.busy, generator_share) >= _BUSY_SHARE:
        return _core(busiest) if busiest.busy >= generator_share else _generator(generator_share)
    text = (
        f"no core and no disk (the busiest node, {busiest.node}, was busy {busiest.busy:.0%} of the "
        "time); check the network, quotas, the queue's options, --in-flight and --prefetch"
    )
    return Bottleneck("unknown", None, text)


def _generator(share: float) -> Bottleneck:
    text = (
        f"the generator, which was busy {share:.0%} of the time; the cluster may carry more, "
        "so use more --generators, on cores that no node needs"
    )
    return Bottleneck("generator", None, text)


def _core(node: NodeStrain) -> Bottleneck:
    text = f"the core of node {node.node}, which was busy {node.busy:.0%} of the time"
    if node.waiting_for_core >= _STARVED_SHARE:
        text += f"; for {node.waiting_for_core:.0%} it waited for a core that others used"
    return Bottleneck("core", node.node, text)
