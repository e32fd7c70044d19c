"""Runs `raftq bench compare`, so that all brokers are measured under the same conditions.

1. Workloads run one after another. In each round of a workload, every broker runs one short slice of
   it. Ratios are taken within a round, so a machine that speeds up or slows down favors no broker.
2. Each round starts with another broker. Starting nodes, tuning and filling come before its slices.
3. Before a slice, all brokers' files are synced, and their nodes get time to become idle. Pausing
   the others instead would cause elections.
4. Rows are reported when their workload ends, or after the audit if the broker has one.
5. However the run ends, all rows are reported and no broker is left running.

A broker on a JVM first gets time for its JIT compiler, so that it is measured as it runs in production. The disk's
own throughput is measured as a yardstick.

A slice is one short run of one workload on one broker. An audit verifies the nodes' files after they have stopped.
A `Contender` starts, audits and replaces one broker's nodes, by these rules:

1. The nodes start for the first workload that the broker supports, and then stay up.
2. They are replaced after a kill, a stall or repeated failures, and for a workload that asks for
   its own. Nodes that fail to start twice in a row are not tried again.
3. A failure becomes the reason in a row. One that points to a bug in raftq ends the run.
4. Data that fails its audit is kept, and the run ends.
"""

import asyncio
import ctypes
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Final

from raftq.base.env.disk import drop_cache, sync_data
from raftq.base.env.process import raise_open_file_limit
from raftq.base.limits import MIB
from raftq.bench.brokers import load_generation
from raftq.bench.brokers.broker_processes import costs_of, has_ended
from raftq.bench.brokers.driver import Driver, NotMeasured, WorkloadParameters, cluster
from raftq.bench.brokers.load_generation import tune
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.cases import CASES, BenchCase
from raftq.bench.metering import CaseResult, metered
from raftq.bench.result_rows import NODES, Row, Stopwatch, add_ratios, encode_histogram
from raftq.bench.throughput import backlog_of
from raftq.errors import Corrupted, ProtocolError, RaftqError

_JIT_SHARE_MAX: Final = 0.15
"""The share of one core that the compilers of all nodes together may use in a warm broker."""
_GROWTH_MAX: Final = 1.1
_WINDOW_SECONDS: Final = 2.0
_WARM_UP_SECONDS: Final = 90.0
_REPEAT_SECONDS: Final = 10.0
_REPEAT_AGAIN_SECONDS: Final = 2.0
"""For a workload that the same nodes have run before."""

_FAILURES_MAX: Final = 2
"""After this many failures in a row, the nodes are replaced, or not started again."""

_STEP_BYTES: Final = MIB
_SYNC_BYTES: Final = 2 * MIB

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


def _is_compiling(found: CaseResult) -> bool:
    return bool(found.fields.get("jit_share", 0) > _JIT_SHARE_MAX)


async def warm_up(broker: Driver) -> None:
    """Publish small requests until compilation has died down and the rate no longer grows."""
    if broker.compiler_seconds() is None:
        return
    deadline, best = time.monotonic() + _WARM_UP_SECONDS, 0.0
    await broker.prepare()
    async with load_generation.publishing(
        broker, WorkloadParameters(100, 2, in_flight=16, one_by_one=True)
    ) as publishers:
        while time.monotonic() < deadline:
            found = await metered(broker, publishers.measure(_WINDOW_SECONDS))
            if not _is_compiling(found) and found.measured.rate <= best * _GROWTH_MAX:
                return
            best = max(best, found.measured.rate)


async def steady(broker: Driver, measure: Callable[[], Awaitable[CaseResult]]) -> CaseResult:
    """Repeat a measurement while the nodes compile, which each new workload makes them do.

    The fastest attempt counts. Its `jit_share` shows how much compilation was left.
    """
    seconds = _REPEAT_AGAIN_SECONDS if broker.has_run_workload else _REPEAT_SECONDS
    deadline = time.monotonic() + seconds
    results = [await measure()]
    while _is_compiling(results[-1]) and time.monotonic() < deadline:
        results.append(await measure())
    return max(results, key=lambda result: result.measured.rate)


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
            row["latencies"] = encode_histogram(result.measured.latencies)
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


def synced_per_second(seconds: float) -> float:
    """Bytes per second of all three files, in the temporary directory. Blocks. Raises: OSError.

    It limits every broker that syncs each message on three nodes.

    Three files grow at once, as the logs of three nodes do, and are synced every 2 MiB. Overwriting a
    file can be twice as fast, but logs append. Synced pages are dropped from the cache, or the figure would
    show what the kernel spends on fresh pages.
    """
    with tempfile.TemporaryDirectory(prefix="raftq-disk-") as directory, ThreadPoolExecutor(NODES) as pool:
        begun = time.monotonic()
        files = [Path(directory) / str(number) for number in range(NODES)]
        written = sum(pool.map(_grow, files, [begun + seconds] * NODES))
        return written / (time.monotonic() - begun)


def flush() -> None:
    """Write out what is cached for the file system of the temporary directory. Blocks."""
    descriptor = os.open(tempfile.gettempdir(), os.O_RDONLY)
    try:
        ctypes.CDLL(None).syncfs(descriptor)
    finally:
        os.close(descriptor)


def _grow(path: Path, end: float) -> int:
    """Append and sync until `end`; returns the bytes written."""
    step = os.urandom(_STEP_BYTES)
    written = 0
    with path.open("wb", buffering=0) as file:
        while not written or time.monotonic() < end:
            for _ in range(_SYNC_BYTES // _STEP_BYTES):
                written += file.write(step)
            sync_data(file.fileno())
            drop_cache(file.fileno(), written)
    return written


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
