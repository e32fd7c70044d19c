"""The rounds of a comparison.

1. One broker runs at a time, on fresh data. Each round starts with another broker, so that a machine
   that speeds up or slows down favors none. A broker that needs a warm-up runs all its rounds on one
   cluster, in the middle of the run.
2. No broker is left running, however the run ends.
3. A row is reported as soon as it is measured, or after the audit if the broker has one. Data that
   fails its audit is kept, and the run ends.
4. If a broker aborts a workload or does not start, the rows say so and the run goes on.
5. The disk's throughput is measured before each round.
"""

import asyncio
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from raftq.bench.brokers.driver import Driver, NotMeasured, Work
from raftq.bench.brokers.load import tune
from raftq.bench.brokers.ours import Raftq
from raftq.bench.cases import CASES
from raftq.bench.clusters import cluster
from raftq.bench.disk import synced_per_second
from raftq.bench.histogram import encode
from raftq.bench.results import NODES, Row
from raftq.bench.warm_up import steady, warm_up
from raftq.env.descriptors import raise_open_file_limit
from raftq.errors import ConnectionFailed, Corrupted

_DISK_SECONDS_MAX: Final = 1.0
_STALL_SECONDS: Final = 120.0
_STALL_FACTOR: Final = 20
"""A workload is abandoned after that time plus this multiple of its planned duration."""
_STALL_MESSAGES_PER_SECOND: Final = 20_000
"""Gives the planned duration of a workload that is sized by its backlog."""


class PlannedCase(NamedTuple):
    """One workload in one round."""

    round: int
    case: str


def plan(broker: Driver, cases: list[str], number: int, rounds: int) -> list[list[PlannedCase]]:
    """What a broker runs during round `number`: a list of steps for each cluster that it starts."""
    own = [
        name for name in cases if broker.starts_quickly and CASES[name].nodes in ("own", "secured")
    ]
    shared = [PlannedCase(number, name) for name in cases if name not in own]
    if broker.needs_warm_up:
        last = [step for step in shared if CASES[step.case].nodes == "last"]
        warm = [step.case for step in shared if step not in last]
        numbers = range(rounds if number == rounds // 2 else 0)
        shared = [PlannedCase(each, name) for each in numbers for name in warm] + last
    return [steps for steps in (shared, *([PlannedCase(number, name)] for name in own)) if steps]


@dataclass
class Rounds:
    """`begin` is called with a description of each step, and `note` with each row."""

    cases: list[str]
    seconds: float
    begin: Callable[[str], None]
    note: Callable[[Row], None]
    _: KW_ONLY
    is_audited: bool
    messages: int | None = None
    """Replaces the size of backlogs."""
    peer_messages: int | None = None
    """Limits that size for other brokers."""
    _tuned: dict[tuple[str, Work], Work] = field(default_factory=dict)
    """By broker. Cases with the same work share one tuning, in all rounds."""
    _disk_bytes_per_second: float = 0.0

    async def run(self, brokers: list[Driver], rounds: int) -> None:
        """Run every case on every broker in each round.

        Raises: Corrupted if a broker's data fails its audit.
        """
        raise_open_file_limit()  # Nodes inherit it, and some workloads open 500 connections.
        for number in range(rounds):
            self.begin(f"round {number + 1}: the disk")
            self._disk_bytes_per_second = await asyncio.to_thread(
                synced_per_second, min(self.seconds, _DISK_SECONDS_MAX)
            )
            first = number % len(brokers)
            for broker in brokers[first:] + brokers[:first]:
                for steps in plan(broker, self.cases, number, rounds):
                    unaudited: list[Row] = []
                    try:
                        await self._run_steps(broker, steps, unaudited)
                    finally:
                        for row in unaudited:
                            self.note(row)

    async def _run_steps(
        self, broker: Driver, steps: list[PlannedCase], unaudited: list[Row]
    ) -> None:
        """Run steps on one cluster. Rows that wait for its audit go to `unaudited`."""
        is_audited = self.is_audited and broker.has_audit
        note = unaudited.append if is_audited else self.note
        with tempfile.TemporaryDirectory(prefix=f"raftq-{broker.name}-") as directory:
            data = Path(directory)
            async with AsyncExitStack() as stack:
                problem = await self._start(stack, broker, steps[0], data)
                for number, name in steps:
                    self.begin(f"round {number + 1}: {broker.name}, {name}")
                    broker.has_run_workload = PlannedCase(number - 1, name) in steps
                    row = problem or await self._measure(broker, name)
                    about = {"case": name, "round": number, "durability": broker.durability}
                    note(about | {"broker": broker.name, "version": broker.version} | row)
            if is_audited and not problem:
                self.begin(f"{broker.name}, audit of its data")
                audited = _audit(broker, data)
                for row in unaudited:
                    row.update(audited)

    async def _start(
        self, stack: AsyncExitStack, broker: Driver, first: PlannedCase, data: Path
    ) -> Row | None:
        """Returns the row of every step if the nodes do not start."""
        case = CASES[first.case]
        try:
            self.begin(f"round {first.round + 1}: {broker.name} starts")
            await stack.enter_async_context(cluster(broker, data, secured=case.nodes == "secured"))
            if case.nodes != "last":  # Failure detection is a matter of timeouts.
                self.begin(f"{broker.name} warms up")
                await warm_up(broker)
        except ConnectionFailed as reason:
            return {"not_measured": f"it did not start: {reason}"}
        return None

    async def _measure(self, broker: Driver, name: str) -> Row:
        case = CASES[name].sized(self.messages)
        if self.peer_messages and broker.name != Raftq.name:
            case = case.sized(min(case.work.backlog, self.peer_messages))
        planned = self.seconds + case.work.backlog / _STALL_MESSAGES_PER_SECOND
        try:
            async with asyncio.timeout(_STALL_SECONDS + _STALL_FACTOR * planned):
                if (key := (broker.name, case.work)) not in self._tuned:
                    self._tuned[key] = await tune(broker, case.work, self.seconds)
                work = self._tuned[key]
                result = await steady(broker, lambda: case.run(broker, work, self.seconds))
        except TimeoutError as reason:
            return {"not_measured": str(reason) or "the workload stalled"}
        except (NotMeasured, ConnectionError) as reason:
            return {"not_measured": str(reason)}
        measured = result.measured
        if not measured.messages:
            return {"not_measured": "no message was done in time; give it more --seconds"}
        row = result.row()
        if measured.latencies:
            row["latencies"] = encode(measured.latencies)
        if case.is_publishing:
            written = NODES * measured.bytes / measured.seconds
            row["disk_share"] = round(written / self._disk_bytes_per_second, 2)
        return row


def _audit(broker: Driver, data: Path) -> Row:
    """Returns the fields for each row. Raises: Corrupted, and keeps the data."""
    try:
        return {"storage": "sound"} if broker.audit(data) else {}
    except Corrupted as error:
        kept = data.rename(data.with_name(f"{data.name}-corrupted"))
        raise Corrupted(f"{error}; the nodes' data is kept in {kept}") from error
