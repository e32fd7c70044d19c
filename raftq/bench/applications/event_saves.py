"""Benchmarks saves of the `eventsourcing` library to raftq and to SQLite (`raftq bench applications`).

16 threads share an application, and each saves its own aggregate. A save has one event. The figure is the CPU
of the application, and for raftq also of three nodes.
"""

import asyncio
import sqlite3
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from raftq.bench.applications.turns import (
    OURS,
    ApplicationBenchPlan,
    TurnCosts,
    Variant,
    check_each_once,
    metered,
    numbered_body,
    take_turns,
)
from raftq.bench.brokers.ours import Raftq
from raftq.bench.extra import library

CASE: Final = "event-saves"
THREADS: Final = 16


async def measure(nodes: Raftq, directory: Path, plan: ApplicationBenchPlan) -> None:
    if find_spec("eventsourcing") is None:
        reason = "not installed: eventsourcing; run: pip install '.[eventsourcing]' in a checkout"
        plan.skip(CASE, OURS, reason)
        return
    application = library("eventsourcing.application").Application
    with ExitStack() as stack:
        settings = {"PERSISTENCE_MODULE": "raftq.contrib.eventsourcing", "RAFTQ_URL": nodes.url}
        ours = stack.enter_context(await asyncio.to_thread(application, env=settings))
        variants = [Variant(OURS, partial(_turn, ours, nodes.process_ids()), nodes.version)]
        if plan.has_peers:
            settings = {"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": str(directory / "events.sqlite")}
            theirs = stack.enter_context(application(env=settings))
            variants.append(Variant("sqlite", partial(_turn, theirs, ()), sqlite3.sqlite_version))
        await take_turns(CASE, variants, plan)


async def _turn(application: Any, servers: Sequence[int], messages: int) -> TurnCosts:
    from raftq.bench.applications.order import Order  # noqa: PLC0415 - it needs the library.

    orders = [Order() for _ in range(THREADS)]

    def change(thread: int) -> None:
        for number in range(thread, messages, THREADS):
            orders[thread].add(numbered_body(number))
            application.save(orders[thread])

    def change_all() -> None:
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(change, range(THREADS)))

    def stored_items() -> list[str]:
        return [item for order in orders for item in application.repository.get(order.id).items]

    await asyncio.to_thread(application.save, *orders)
    spent = await metered(partial(asyncio.to_thread, change_all), messages, servers)
    check_each_once(await asyncio.to_thread(stored_items), messages)
    return spent
