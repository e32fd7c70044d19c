"""Manages one broker in `raftq bench compare`: starts, audits and replaces its nodes, and measures it.

A slice is one short run of one workload on this broker; `rounds.py` schedules them. An audit verifies the
nodes' files after they have stopped.

1. The nodes start for the first workload that the broker supports, and then stay up.
2. They are replaced after a kill, a stall or repeated failures, and for a workload that asks for
   its own. Nodes that fail to start twice in a row are not tried again.
3. A failure becomes the reason in a row. One that points to a bug in raftq ends the run.
4. Data that fails its audit is kept, and the run ends.
"""

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from raftq.bench.brokers.driver import Driver, NotMeasured, WorkloadParameters
from raftq.bench.brokers.load import tune
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.processes import has_ended
from raftq.bench.cases import BenchCase
from raftq.bench.clusters import cluster
from raftq.bench.histogram import encode
from raftq.bench.results import Row
from raftq.bench.warm_up import steady, warm_up
from raftq.errors import Corrupted, ProtocolError, RaftqError

_FAILURES_MAX: Final = 2
"""After this many failures in a row, the nodes are replaced, or not started again."""


class Contender:
    """One broker under test. Call `prepare` before each `measure`, and `close` at the end."""

    def __init__(self, broker: Driver, seconds: float, *, is_audited: bool) -> None:
        self.broker = broker
        self.unaudited: list[Row] = []
        """Rows that wait for the audit of the running nodes."""
        self._seconds = seconds
        self._is_audited = is_audited and broker.has_audit
        self._stack = AsyncExitStack()
        self._data: Path | None = None
        """None while no nodes run."""
        self._failed_starts: list[str] = []
        self._failures = 0
        self._tuned: dict[WorkloadParameters, WorkloadParameters] = {}
        """Each workload with the connections and messages in flight that suit this broker best."""
        self._last: BenchCase | None = None
        """What these nodes measured last."""
        self._stalled: list[BenchCase] = []

    def process_ids(self) -> list[int]:
        return self.broker.process_ids() if self._data else []

    async def prepare(self, case: BenchCase, limit: float) -> Row:
        """Do what would delay a slice. Returns the slice's row if it cannot run, else an empty one."""
        try:
            if case in self._stalled:
                raise NotMeasured("the workload stalled in an earlier round")
            if case.features is not None:
                self.broker.require(case.features)
            if self._needs_own_nodes(case) or self._has_lost_node():
                await self.stop()
            await self._start(case)
        except NotMeasured as reason:
            return {"not_measured": str(reason)}
        return await self._attempt(self._set_up, case, limit)

    async def measure(self, case: BenchCase, limit: float) -> Row:
        """Run one slice, for at most `limit` seconds."""
        row = await self._attempt(self._run, case, limit)
        if case.nodes == "last" or self._needs_own_nodes(case):
            await self.stop()
        return row

    async def stop(self) -> None:
        """Stop the nodes, and audit their data. Raises: Corrupted."""
        if self._data and self._is_audited:
            await self.broker.stop()
            audited = _audit(self.broker, self._data)
            for row in self.unaudited:
                row.update(audited)
        await self.close()

    async def close(self) -> None:
        """Stop the nodes, and delete their data."""
        self._data, self._last, self._failures, self.unaudited = None, None, 0, []
        await self._stack.aclose()

    def _needs_own_nodes(self, case: BenchCase) -> bool:
        return self.broker.starts_quickly and case.nodes in ("own", "secured")

    def _has_lost_node(self) -> bool:
        return any(map(has_ended, self.process_ids()))

    def _reason(self, error: Exception) -> str:
        if isinstance(error, (NotMeasured, ConnectionError, TimeoutError)):
            return str(error) or "the workload stalled"
        is_bug = isinstance(error, (Corrupted, ProtocolError)) or not isinstance(error, RaftqError)
        if is_bug and self.broker.name.startswith(Raftq.name):
            raise error
        return repr(error)

    async def _start(self, case: BenchCase) -> None:
        """Start and warm up the nodes, unless they run. Raises: NotMeasured if that keeps failing."""
        while not self._data:
            if len(self._failed_starts) == _FAILURES_MAX:
                raise NotMeasured(f"it did not start: {self._failed_starts[-1]}")
            directory = tempfile.TemporaryDirectory(prefix=f"raftq-{self.broker.name}-")
            data = Path(self._stack.enter_context(directory))
            try:
                nodes = cluster(self.broker, data, secured=case.nodes == "secured")
                await self._stack.enter_async_context(nodes)
                if case.nodes != "last":  # Failure detection is a matter of timeouts.
                    await warm_up(self.broker)
                self._data, self._failed_starts = data, []
            except Exception as error:
                self._failed_starts.append(self._reason(error))
                await self.close()

    async def _attempt(self, step: Callable[[BenchCase], Awaitable[Row]], case: BenchCase, limit: float) -> Row:
        timeout = asyncio.timeout(limit)
        try:
            async with timeout:
                return await step(case)
        except Exception as error:
            reason = self._reason(error)
            self._failures += not isinstance(error, NotMeasured)
        if timeout.expired():
            self._stalled.append(case)
        if timeout.expired() or self._failures == _FAILURES_MAX:
            await self.stop()
        return {"not_measured": reason}

    async def _set_up(self, case: BenchCase) -> Row:
        if case.work not in self._tuned:
            self._tuned[case.work] = await tune(self.broker, case.work, self._seconds)
        if case.fill is None:
            self.broker.singles = 0  # This case replaces the backlog that a `fill` has left.
        elif case != self._last:
            await case.fill(self.broker, case.work, self._seconds)
        return {}

    async def _run(self, case: BenchCase) -> Row:
        broker, work = self.broker, self._tuned[case.work]
        broker.has_run_workload = case == self._last
        # `steady` repeats the run while the nodes' JIT compiler is at work.
        result = await steady(broker, lambda: case.run(broker, work, self._seconds))
        self._last, self._failures = case, 0
        if case.nodes != "last" and self._has_lost_node():
            raise NotMeasured("a node died during the workload")
        if not result.measured.messages:
            raise NotMeasured("no message was done in time; give it more --seconds")
        row = result.row()
        if result.measured.latencies:
            row["latencies"] = encode(result.measured.latencies)
        if self._is_audited:
            self.unaudited.append(row)
        return row


def _audit(broker: Driver, data: Path) -> Row:
    """Verify the nodes' data, and return the fields for each row. Raises: Corrupted, and keeps the data."""
    try:
        return {"storage": "sound"} if broker.audit(data) else {}
    except Corrupted as error:
        kept = data.rename(data.with_name(f"{data.name}-corrupted"))
        raise Corrupted(f"{error}; the nodes' data is kept in {kept}") from error
