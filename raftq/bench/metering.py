"""Measures what a benchmark's workload costs the nodes in CPU, memory and syncs, and adds that to its result."""

import asyncio
from collections.abc import Awaitable
from typing import Any, Final, NamedTuple

from raftq.bench.brokers.broker_processes import ResourceUsage
from raftq.bench.brokers.driver import Driver, NotMeasured
from raftq.bench.result_rows import NODES, Measurement, Row, row_of

_POLL_SECONDS: Final = 0.2
_IDLE_SHARE: Final = 0.05
_IDLE_POLLS_MAX: Final = 300


class CaseResult(NamedTuple):
    """One run of a workload."""

    measured: Measurement
    spent: ResourceUsage | None = None
    """The nodes' CPU time during it, and their memory at its end. None if that is not known."""
    syncs: int | None = None
    """The syncs of all nodes together. None if the broker does not report them."""
    fields: Row = {}  # noqa: RUF012 - it is never changed.
    """The figures that only this workload has."""

    def adding(self, **fields: Any) -> "CaseResult":
        return self._replace(fields=self.fields | fields)

    def row(self) -> Row:
        """Return the result as a row. Raises: InvalidArgument if no message was completed."""
        measured = self.measured
        row = row_of(measured)
        row["client_share"] = round(measured.client_cpu_seconds / measured.seconds, 2)
        if self.spent is not None:
            row |= costs_row(self.spent, measured.messages)
        if self.syncs:
            row["node_syncs"] = self.syncs
            row["syncs_per_second"] = round(self.syncs / measured.seconds)
            # Each message is synced on every node.
            row["messages_per_sync"] = round(measured.messages * NODES / self.syncs, 1)
        return row | self.fields


def costs_row(spent: ResourceUsage, messages: int) -> Row:
    return {
        "node_cpu_seconds_per_million": round(spent.cpu_seconds / messages * 1e6, 2),
        "node_rss_megabytes_max": round(spent.resident_bytes / 1e6, 1),
    }


async def until_idle(broker: Driver) -> None:
    for _ in range(_IDLE_POLLS_MAX):
        before = broker.costs()
        await asyncio.sleep(_POLL_SECONDS)
        if broker.costs().since(before).cpu_seconds < _IDLE_SHARE * _POLL_SECONDS:
            return
    raise NotMeasured("a node stays busy without clients")


async def metered(broker: Driver, work: Awaitable[Measurement], **fields: Any) -> CaseResult:
    """Await `work`, and add what it cost the nodes."""
    syncs = await broker.count_syncs()
    before = broker.costs()
    compiled = broker.compiler_seconds()
    measured = await work
    spent = broker.costs().since(before)
    if compiled is not None:
        compiled = (broker.compiler_seconds() or 0) - compiled
        fields["jit_share"] = round(compiled / measured.seconds, 2)
    if syncs is not None:
        syncs = (await broker.count_syncs() or 0) - syncs
    return CaseResult(measured, spent, syncs, fields)
