"""Runs the workloads of `raftq bench applications`, alternating their variants so that each round has a pair.

A *variant* is one way to do the work: with raftq, or with what it is compared with. In a *turn*, it
handles a fixed number of messages, and then checks that each has arrived.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq.bench.brokers.processes import costs_of
from raftq.bench.results import Measurement, Row, Stopwatch, row_of
from raftq.bench.summary import CaseSummary, Ratio
from raftq.errors import RaftqError

OURS: Final = "raftq"
FIGURE: Final = "cpu_us_per_message"
BODY_BYTES: Final = 100

_SETTLE_SECONDS: Final = 0.2
"""Servers finish the work of a turn's preparation in this time, so that it is not counted."""
_STALL_SECONDS: Final = 60.0
_STALL_SECONDS_PER_MESSAGE: Final = 0.1


class TurnCosts(NamedTuple):
    """What one turn has cost."""

    client: Measurement
    server_cpu_seconds: float
    compiler_cpu_seconds: float | None = None
    """A JVM's JIT compilers used this much more. It is left out, because it ends in time."""


class Variant(NamedTuple):
    """One way to do a workload."""

    name: str
    turn: Callable[[int], Awaitable[TurnCosts]]
    """Handles this many messages. It raises RaftqError if the result is wrong."""
    version: str = ""
    counts_client: bool = True
    """False if the client is only a load generator, whose cost is not the product's."""


@dataclass(frozen=True, kw_only=True)
class ApplicationBenchPlan:
    """What to measure, and where to report it."""

    messages: int
    rounds: int
    has_peers: bool
    """Whether other products are measured too."""
    begin: Callable[[str], None]
    add: Callable[[Row], None]

    def skip(self, case: str, variant: str, reason: str) -> None:
        self.add({"case": case, "variant": variant, "not_measured": reason})


async def metered(work: Callable[[], Awaitable[object]], messages: int, servers: Sequence[int]) -> TurnCosts:
    """Do the work, and measure this process, and the `servers` with their child processes.

    Raises: RaftqError if it does not end, as when a message is lost.
    """
    await asyncio.to_thread(os.sync)
    await asyncio.sleep(_SETTLE_SECONDS)
    seconds = _STALL_SECONDS + messages * _STALL_SECONDS_PER_MESSAGE
    before = costs_of(servers)
    watch = Stopwatch()
    try:
        async with asyncio.timeout(seconds):
            await work()
    except TimeoutError as error:
        raise RaftqError(f"{messages} messages were not handled in {seconds:.0f} s") from error
    client = watch.measured(messages, messages * BODY_BYTES)
    return TurnCosts(client, costs_of(servers).since(before).cpu_seconds)


def numbered_body(number: int) -> str:
    return str(number).zfill(BODY_BYTES)


def check_each_once(bodies: Iterable[str | bytes], messages: int) -> None:
    """Check that these are the `numbered_body` of each message, once and in any order. Raises: RaftqError."""
    numbers = [int(body) for body in bodies]
    if sorted(numbers) != list(range(messages)):
        missing = len(set(range(messages)).difference(numbers))
        raise RaftqError(
            f"the result is wrong: {len(numbers)} messages arrived in place of {messages}, and {missing} are missing"
        )


async def take_turns(case: str, variants: Sequence[Variant], plan: ApplicationBenchPlan) -> None:
    """Give each variant a turn that warms it up, and then one in each round."""
    for variant in variants:
        plan.begin(f"{case}: warming up {variant.name}")
        await variant.turn(max(plan.messages // 4, 1))
    for number in range(plan.rounds):
        first = number % len(variants)
        for variant in (*variants[first:], *variants[:first]):
            plan.begin(f"{case}, round {number + 1}: {variant.name}")
            spent = await variant.turn(plan.messages)
            plan.add({"case": case, "round": number} | _row(variant, spent))


def _row(variant: Variant, spent: TurnCosts) -> Row:
    client = spent.client
    cpu_seconds = spent.server_cpu_seconds
    if variant.counts_client:
        cpu_seconds += client.client_cpu_seconds
    row = {"variant": variant.name, "version": variant.version} | row_of(client)
    row["server_us_per_message"] = round(spent.server_cpu_seconds / client.messages * 1e6, 1)
    row[FIGURE] = round(cpu_seconds / client.messages * 1e6, 1)
    if spent.compiler_cpu_seconds is not None:
        row["jit_share"] = round(spent.compiler_cpu_seconds / client.seconds, 2)
    return row


class VariantSummary(NamedTuple):
    """The rounds of one variant of one workload."""

    case: str
    variant: str
    rounds: CaseSummary
    ratio: Ratio | None
    """The figure of raftq divided by this variant's. None for raftq itself."""


def summarise_variants(rows: Sequence[Row]) -> list[VariantSummary]:
    """Summarise the rounds of each variant: by workload in the order of the rows, and with raftq first."""
    by_case: dict[str, dict[str, list[Row]]] = {}
    for row in rows:
        variants = by_case.setdefault(row["case"], {OURS: []})
        variants.setdefault(row["variant"], []).append(row)
    summaries = []
    for case, variants in by_case.items():
        ours = CaseSummary(variants.pop(OURS))
        summaries.append(VariantSummary(case, OURS, ours, ratio=None))
        for variant, its_rows in variants.items():
            theirs = CaseSummary(its_rows)
            summaries.append(VariantSummary(case, variant, theirs, ours.ratio(theirs, FIGURE)))
    return summaries
