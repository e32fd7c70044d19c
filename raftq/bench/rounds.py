"""Schedules `raftq bench compare`, so that all brokers are measured under the same conditions.

1. Workloads run one after another. In each round of a workload, every broker runs one short slice of
   it. Ratios are taken within a round, so a machine that speeds up or slows down favors no broker.
2. Each round starts with another broker. Starting nodes, tuning and filling come before its slices.
3. Before a slice, all brokers' files are synced, and their nodes get time to become idle. Pausing
   the others instead would cause elections.
4. Rows are reported when their workload ends, or after the audit if the broker has one.
5. However the run ends, all rows are reported and no broker is left running.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

from raftq.base.env.descriptors import raise_open_file_limit
from raftq.bench.brokers.driver import Driver
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.processes import costs_of
from raftq.bench.cases import CASES, BenchCase
from raftq.bench.contenders import Contender
from raftq.bench.disk import flush, synced_per_second
from raftq.bench.results import NODES, Row, Stopwatch
from raftq.bench.singles import backlog_of
from raftq.bench.summary import add_ratios

_DISK_SECONDS_MAX: Final = 1.0
_STALL_SECONDS: Final = 150.0
_STALL_FACTOR: Final = 20
"""A slice is abandoned after that time plus this multiple of its planned duration."""
_STALL_MESSAGES_PER_SECOND: Final = 20_000
_STALL_SINGLES_PER_SECOND: Final = 2_000
"""These give the planned duration of a workload that is sized by its backlog."""
_IDLE_SHARE: Final = 0.4
"""The share of one core below which all brokers' nodes count as idle. Fifteen idle ones use half of that."""
_IDLE_POLL_SECONDS: Final = 0.05
_IDLE_POLLS_MAX: Final = 10


@dataclass
class ComparisonRounds:
    """Runs a comparison. `begin` is called with a description of each step, and `note` with each row."""

    cases: Mapping[str, int]
    """The rounds of each workload, in running order."""
    seconds: float
    begin: Callable[[str], None]
    note: Callable[[Row], None]
    _: KW_ONLY
    is_audited: bool  # Whether the nodes' files are verified after they stop.
    messages: int | None = None
    """Replaces the size of backlogs."""
    peer_messages: int | None = None
    """Limits that size for other brokers, except for single sends."""
    _contenders: list[Contender] = field(default_factory=list)
    _unreported: list[Row] = field(default_factory=list)

    async def run(self, brokers: list[Driver]) -> None:
        """Run every workload on these brokers. Raises: Corrupted if a broker's data fails its audit."""
        raise_open_file_limit()  # Nodes inherit it, and some workloads open 500 connections.
        self._contenders = [Contender(broker, self.seconds, is_audited=self.is_audited) for broker in brokers]
        async with AsyncExitStack() as stack:
            stack.callback(self._report)
            for each in self._contenders:
                stack.push_async_callback(each.close)
            for name in self.cases:
                await self._run_workload(name)
                self._report()
            for each in self._contenders:
                self.begin(f"{each.broker.name} stops")
                await each.stop()

    def _report(self) -> None:
        awaiting_audit = [row for each in self._contenders for row in each.unaudited]
        rows, self._unreported = self._unreported, awaiting_audit
        for row in rows:
            if row not in awaiting_audit:
                self.note(row)

    async def _run_workload(self, name: str) -> None:
        first = len(self._unreported)
        for number in range(self.cases[name]):
            await self._run_round(name, number)
        rows = self._unreported[first:]
        add_ratios(rows, CASES[name].figure)
        if CASES[name].is_publishing:
            await self._settle()
            # The bytes per second that the bare disk can write and sync.
            disk = await asyncio.to_thread(synced_per_second, min(self.seconds, _DISK_SECONDS_MAX))
            for row in rows:
                if rate := row.get("messages_per_second"):
                    row["disk_share"] = round(NODES * rate * CASES[name].work.message_bytes / disk, 2)

    async def _run_round(self, name: str, number: int) -> None:
        def add(broker: Driver, row: Row) -> None:
            row.update(case=name, round=number, durability=broker.durability)
            row.update(broker=broker.name, version=broker.version)
            self._unreported.append(row)

        ready = []
        for each in self._contenders:
            self.begin(f"{name}, round {number + 1}: {each.broker.name} prepares")
            if refusal := await each.prepare(*self._sized(name, each.broker)):
                add(each.broker, refusal)
            else:
                ready.append(each)
        for turn in range(len(ready)):
            each = ready[(number + turn) % len(ready)]
            self.begin(f"{name}, round {number + 1}: {each.broker.name}")
            await self._settle()
            others = self._process_ids(without=each)
            before, watch = costs_of(others), Stopwatch()
            row = await each.measure(*self._sized(name, each.broker))
            if "not_measured" not in row:
                spent = costs_of(others).since(before).cpu_seconds
                row["others_cpu_share"] = round(max(spent, 0) / watch.seconds, 2)
            add(each.broker, row)

    def _sized(self, name: str, broker: Driver) -> tuple[BenchCase, float]:
        """The broker's case, and the seconds after which it has stalled."""
        case = CASES[name].sized(self.messages)
        rate = _STALL_MESSAGES_PER_SECOND
        if case.work.one_by_one:
            case, rate = case.sized(backlog_of(case.work, self.seconds)), _STALL_SINGLES_PER_SECOND
        elif self.peer_messages and broker.name != Raftq.name:
            case = case.sized(min(case.work.backlog, self.peer_messages))
        return case, _STALL_SECONDS + _STALL_FACTOR * (self.seconds + case.work.backlog / rate)

    def _process_ids(self, without: Contender | None = None) -> list[int]:
        return [pid for each in self._contenders if each is not without for pid in each.process_ids()]

    async def _settle(self) -> None:
        """Keep the background work of earlier slices out of the next."""
        if not (nodes := self._process_ids()):
            return
        await asyncio.to_thread(flush)
        for _ in range(_IDLE_POLLS_MAX):
            before, watch = costs_of(nodes), Stopwatch()
            await asyncio.sleep(_IDLE_POLL_SECONDS)
            if costs_of(nodes).since(before).cpu_seconds < _IDLE_SHARE * watch.seconds:
                return
