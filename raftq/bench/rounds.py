"""The rounds of a comparison.

Rules

1. One broker runs at a time, with fresh data; each round has them all, and begins with another one,
   so that a machine which grows slower or faster meanwhile counts for none of them.
2. None is left running, however this ends.
3. A broker's rows say that its data is sound when that has passed an audit. Where it does not pass, it is kept, and
   nothing more is measured.
4. A workload that a broker breaks off is not measured in that round, and the table says so. The others go on.
5. What the disk takes is measured anew in each round, before anything runs: it changes like the rest.
"""

import asyncio
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from raftq.bench.brokers.load import tune
from raftq.bench.brokers.peer import NotMeasured, Peer, Work
from raftq.bench.cases import CASES, Case
from raftq.bench.disk import synced_per_second
from raftq.bench.histogram import encode
from raftq.bench.metering import Found
from raftq.bench.results import NODES, row_of
from raftq.bench.warm_up import steady, warm_up
from raftq.errors import Corrupted

Row = dict[str, Any]

_DISK_SECONDS_MAX: Final = 1.0
_STALL_SECONDS: Final = 120.0
_STALL_FACTOR: Final = 20
"""A workload is abandoned after that time plus this multiple of its planned duration."""


class Rounds:
    """`begin` hears what begins now; `note` hears each row."""

    def __init__(
        self,
        cases: list[str],
        seconds: float,
        begin: Callable[[str], None],
        note: Callable[[Row], None],
        *,
        is_audited: bool,
    ) -> None:
        self._cases = cases
        self._seconds = seconds
        self._begin = begin
        self._note = note
        self._is_audited = is_audited
        self._tuned: dict[tuple[str, int], Work] = {}
        """By broker and size of messages."""
        self._disk_bytes_per_second = 0.0

    async def run(self, brokers: list[Peer], rounds: int) -> None:
        """Every broker does everything, so many times.

        Raises: Corrupted when the data that a broker leaves does not pass its audit.
        """
        for number in range(rounds):
            self._begin(f"round {number + 1}: the disk")
            self._disk_bytes_per_second = await asyncio.to_thread(
                synced_per_second, min(self._seconds, _DISK_SECONDS_MAX)
            )
            first = number % len(brokers)
            for broker in brokers[first:] + brokers[:first]:
                rows: list[Row] = []
                try:
                    await self._visit(broker, number, rows)
                finally:
                    for row in rows:
                        self._note(row)

    async def _visit(self, broker: Peer, number: int, rows: list[Row]) -> None:
        """One broker in one round; `rows` has what was measured, also when this fails."""
        title = f"round {number + 1}: {broker.name}"
        self._begin(f"{title} starts")
        with tempfile.TemporaryDirectory(prefix=f"raftq-{broker.name}-") as directory:
            data = Path(directory)
            try:
                await broker.start(data)
                self._begin(f"{title} warms up")
                await warm_up(broker)
                for name in self._cases:
                    self._begin(f"{title}, {name}")
                    rows.append(
                        {"case": name, "round": number, **await self._measure(broker, name)}
                    )
            finally:
                await broker.stop()
            if self._is_audited:
                self._begin(f"{title}, audit of its data")
                audited = _audit(broker, data)
                for row in rows:
                    row.update(audited)

    async def _measure(self, broker: Peer, name: str) -> Row:
        """One workload once."""
        case = CASES[name]
        worth = {
            "broker": broker.name,
            "version": broker.version,
            "durability": broker.durability,
        }
        try:
            async with asyncio.timeout(_STALL_SECONDS + _STALL_FACTOR * self._seconds):
                work = await self._work(broker, case)
                found = await steady(lambda: case.run(broker, work, self._seconds))
        except TimeoutError as reason:
            return worth | {"not_measured": str(reason) or "the workload stalled"}
        except (NotMeasured, ConnectionError) as reason:
            return worth | {"not_measured": str(reason)}
        if not found.measured.messages:
            return worth | {"not_measured": "no message was done in time; give it more --seconds"}
        row = row_of(found.measured) | worth | _costs(found)
        if case.is_publishing:
            written = NODES * found.measured.bytes / found.measured.seconds
            row["disk_share"] = round(written / self._disk_bytes_per_second, 2)
        return row

    async def _work(self, broker: Peer, case: Case) -> Work:
        if case.work.in_flight is not None:
            return case.work
        key = broker.name, case.work.message_bytes
        if key not in self._tuned:
            self._tuned[key] = await tune(broker, case.work, self._seconds)
        return self._tuned[key]


def _audit(broker: Peer, data: Path) -> Row:
    """What each row says of it.

    Raises: Corrupted, and keeps the data.
    """
    try:
        return {"storage": "sound"} if broker.audit(data) else {}
    except Corrupted as error:
        kept = data.rename(data.with_name(f"{data.name}-corrupted"))
        raise Corrupted(f"{error}; the nodes' data is kept in {kept}") from error


def _costs(found: Found) -> Row:
    """What it has cost the client and the nodes, and what else was found."""
    measured, spent = found.measured, found.spent
    row: Row = {"client_share": round(measured.client_cpu_seconds / measured.seconds, 2)}
    if measured.latencies:
        row["latencies"] = encode(measured.latencies)
    if spent is not None:
        each = spent.cpu_seconds / measured.messages
        row["node_cpu_seconds_per_million"] = round(each * 1e6, 2)
        row["node_rss_megabytes_max"] = round(spent.resident_bytes / 1e6, 1)
    if found.syncs:
        row["syncs_per_second"] = round(found.syncs / measured.seconds)
        # Each message is synced on every node.
        row["messages_per_sync"] = round(measured.messages * NODES / found.syncs, 1)
    return row | found.facts
