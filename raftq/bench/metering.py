"""What a workload finds, and what it costs the nodes meanwhile."""

from collections.abc import Awaitable
from typing import Any, NamedTuple

from raftq.bench.brokers.peer import Peer
from raftq.bench.brokers.processes import Costs, costs_of
from raftq.bench.workloads import Measured


class Found(NamedTuple):
    """What a workload has found."""

    measured: Measured
    spent: Costs | None = None
    """By the nodes meanwhile; memory at its end. None: not all of them lived to tell."""
    syncs: int | None = None
    """Of all nodes together; None where the broker does not say."""
    facts: dict[str, Any] = {}  # noqa: RUF012 - Nobody changes it.
    """What only this workload tells."""


async def metered(peer: Peer, work: Awaitable[Measured], **facts: Any) -> Found:
    """What was measured, and what it has cost the nodes."""
    syncs = await peer.count_syncs()
    before = costs_of(peer.process_ids())
    compiled = peer.compiler_seconds()
    measured = await work
    after = costs_of(peer.process_ids())
    if compiled is not None:
        compiled = (peer.compiler_seconds() or 0) - compiled
        facts["jit_share"] = round(compiled / measured.seconds, 2)
    if syncs is not None:
        syncs = (await peer.count_syncs() or 0) - syncs
    spent = Costs(after.cpu_seconds - before.cpu_seconds, after.resident_bytes)
    return Found(measured, spent, syncs, facts)
