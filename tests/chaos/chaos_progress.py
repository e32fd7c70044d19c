"""Slow hardware on real processes: the simulator's progress run, and a benchmark."""

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from chaos_judge import Verdict, judge_replicas, verify_files
from chaos_report import table_lines
from chaos_testbed import RealTestbed, build_network

from raftq.base.limits import MAX_MESSAGE_BYTES
from raftq.client.client import DEFAULT_TIMEOUT, AsyncClient
from raftq.errors import RaftqError
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.environment.entropy import generator
from raftq.sim.progress.conditions import Conditions, bytes_per_second, draw_conditions
from raftq.sim.progress.exercises import EXERCISES, CallHistory
from raftq.sim.progress.run_phases import MAIN, ProgressPhases

MACHINE_MBIT = 200.0
MACHINE_SYNC_SECONDS = 0.02
"""What bounds assume of this machine, where a simulated one takes no time to compute."""

TARGET = 0.7
QUEUE = "measured"
SETTLE_SECONDS = 3


def on_this_machine(conditions: Conditions) -> Conditions:
    """The conditions from which the bounds of real calls follow."""
    most = MACHINE_MBIT * conditions.cpu
    return replace(
        conditions,
        mbit=min(conditions.mbit, most),
        client_mbit=min(conditions.client_mbit, most),
        sync=max(conditions.sync, MACHINE_SYNC_SECONDS / conditions.cpu),
    )


async def check(seed: int, fixed: Conditions | None, place: Path, layer: Path) -> dict[str, Any]:
    """Run the conditions of a seed, or the `fixed` ones, and return the report."""
    conditions, verdict, began = fixed or draw_conditions(seed), Verdict(), time.monotonic()
    print(f'tools/chaos: seed {seed}, conditions "{conditions}"', file=sys.stderr, flush=True)
    testbed = RealTestbed(conditions, build_network(conditions.nodes), place / "data", layer)
    calls = CallHistory(on_this_machine(conditions), lambda: time.monotonic() - began)
    phases, nodes = (ProgressPhases(testbed, calls, generator(seed, "progress"), EXERCISES), testbed.nodes)
    try:
        await phases.run(on_this_machine(conditions.fast()))
        await testbed.close_clients()
        await nodes.ready()
        await judge_replicas(verdict, nodes, {})
        await nodes.terminate(*nodes.names)
        verify_files(verdict, nodes, {})
    except (ViolationError, RaftqError) as error:
        verdict.add(str(error))
    finally:
        await testbed.close()
    rows = []
    for name in sorted({call.name for call in calls.ended}):
        same = [call for call in calls.ended if call.name == name]
        worst = max(same, key=lambda call: call.seconds / call.bound)
        times = {key: round(getattr(worst, key), 2) for key in ("seconds", "need", "bound")}
        rows.append({"call": name, "count": len(same), **times})
    return {
        "seed": seed,
        "conditions": str(conditions),
        "rows": rows,
        **phases.worst._asdict(),
        "violations": verdict.violations,
        "repeat": f'tools/chaos --seed {seed} --conditions "{conditions}"',
    }


class Case(NamedTuple):
    """One client with default settings sends, one message at a time, or consumes."""

    name: str
    conditions: Conditions
    seconds: float
    consumes: bool = False

    @property
    def seconds_per_message(self) -> float:
        """The least that the disk or link allows."""
        slow = self.conditions
        rate = bytes_per_second(min(slow.mbit, slow.client_mbit))
        return slow.sync + slow.client_round_trip + slow.message / rate


CASES = (
    Case("syncs of 0.5 s", Conditions(groups=3, sync=0.5), 40),
    Case("client at 4 Mbit/s, sends", Conditions(groups=3, client_mbit=4, message=400_000), 20),
    Case("client at 4 Mbit/s, consumes", Conditions(groups=3, client_mbit=4, message=400_000), 40, consumes=True),
    Case("client 700 ms away", Conditions(groups=3, client_round_trip=0.7), 20),
    Case("nodes at 100 Mbit/s, 12 MB", Conditions(groups=3, mbit=100, message=12_000_000), 20),
)


async def benchmark(place: Path, layer: Path) -> dict[str, Any]:
    """Measure each case on a new cluster, from the moment at which it becomes slow."""
    network, rows = build_network(3), []
    for number, case in enumerate(CASES):
        print(f"tools/chaos: {case.name}", file=sys.stderr, flush=True)
        testbed = RealTestbed(case.conditions, network, place / f"data-{number}", layer)
        try:
            rows.append(await _measure(case, testbed))
        finally:
            await testbed.close()
    missed = [row["case"] for row in rows if row["ratio"] < TARGET or row["errors"]]
    return {
        "rows": rows,
        "violations": [f"{name}: below the target of {TARGET}, or with errors" for name in missed],
        "repeat": "tools/chaos --benchmark",
    }


async def _measure(case: Case, testbed: RealTestbed) -> dict[str, Any]:
    client, body = testbed.new_client(MAIN, DEFAULT_TIMEOUT), os.urandom(case.conditions.message)
    backlog = round(case.seconds / case.seconds_per_message) if case.consumes else 1
    testbed.start()
    await testbed.nodes.ready()
    await testbed.spawn(MAIN, client.create_queue(QUEUE, max_message_bytes=MAX_MESSAGE_BYTES))
    await testbed.spawn(MAIN, client.send_many(QUEUE, [body] * backlog))
    await asyncio.sleep(SETTLE_SECONDS)
    before = await testbed.terms()
    testbed.slow_down()
    began = time.monotonic()
    if case.consumes:
        done, errors = await testbed.spawn(MAIN, _consume(client, backlog, 2 * case.seconds))
    else:
        sending = _repeat(lambda: client.send(QUEUE, body), began + case.seconds)
        done, errors = await testbed.spawn(MAIN, sending)
    seconds = time.monotonic() - began
    testbed.speed_up()
    after = await testbed.terms()
    return {
        "case": case.name,
        "messages": done,
        "possible": round(seconds / case.seconds_per_message, 1),
        "ratio": round(done * case.seconds_per_message / seconds, 2),
        "errors": errors,
        "terms": max(sum(after[group]) - sum(before[group]) for group in before),
    }


async def _repeat(call: Callable[[], Awaitable[object]], until: float) -> tuple[int, int]:
    """The numbers of calls that succeeded and failed."""
    done = errors = 0
    while time.monotonic() < until:
        try:
            await call()
            done += 1
        except RaftqError:
            errors += 1
    return done, errors


async def _consume(client: AsyncClient, count: int, seconds: float) -> tuple[int, int]:
    """The numbers of different messages, and of redeliveries and errors."""
    seen: set[tuple[int, int]] = set()
    errors = 0
    with contextlib.suppress(TimeoutError):
        try:
            async with asyncio.timeout(seconds), client.consumer(QUEUE) as consumer:
                async for message in consumer:
                    errors += message.delivery_count > 1
                    await message.ack()
                    seen.add((message.partition, message.offset))
                    if len(seen) == count:
                        break
        except RaftqError:
            errors += 1
    return len(seen), errors


def as_text(report: dict[str, Any]) -> str:
    rows = report["rows"]
    lines = table_lines([list(rows[0]), *(list(map(str, row.values())) for row in rows)]) if rows else []
    if "elections" in report:
        lines.append(f"at most {report['elections']} elections and {report['transfers']} transfers in a group")
    lines += [f"VIOLATION: {text}" for text in report["violations"]]
    if report["kept"]:
        lines.append(f"data and logs are in {report['kept']}")
    return "\n".join([*lines, f"{report['status']}; again with: {report['repeat']}"])
