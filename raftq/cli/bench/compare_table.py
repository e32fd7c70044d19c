"""The rows of a comparison as a table: medians over the rounds, with their spread."""

from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

from raftq.bench.cases import CASES, Case
from raftq.bench.summary import Row, Summary, summarise
from raftq.cli.framework.output import print_text
from raftq.cli.framework.tables import console, print_table

_CLIENT_IS_BUSY: Final = 0.85
"""The share of one processor from which the client, not the broker, may be what is measured."""
_COLUMNS: Final = (
    "workload",
    "broker",
    "messages/s",
    "min-max",
    "of raftq's",
    "p50 ms",
    "p99 ms",
    "nodes CPU s/M",
    "RSS MB",
    "client",
    "besides",
    "acknowledged when",
)
_BESIDES: Final[dict[str, tuple[str, Callable[[Sequence[float]], float]]]] = {
    "load_per_second": ("half of {:,.0f}/s", median),
    "kept_share": ("keeps {:.0%}", median),
    "read_per_second": ("{:,.0f}/s read", median),
    "published_per_second": ("{:,.0f}/s published", median),
    "disk_share": ("{:.0%} of the disk", median),
    "jit_share": ("JIT uses {:.0%} of a core", median),
    "longest_gap_ms": ("silent for {:,.0f} ms", median),
    "lost": ("{:,.0f} lost", sum),
    "duplicates": ("{:,.0f} duplicates", sum),
    "entries_per_message": ("{:.2f} entries/job", median),
    "idle_cpu_share": ("idle nodes use {:.1%} of a core", median),
    "worker_share": ("workers use {:.0%}", median),
    "p99_factor": ("p99 is {:.1f} times that alone", median),
    "flood_per_second": ("flood of {:,.0f}/s", median),
    "elections": ("{:,.0f} elections", sum),
    "longest_wait_ms": ("neighbour waits {:,.0f} ms", median),
    "bytes_per_failed_message": ("{:,.0f} B/failed message", median),
    "restart_seconds": ("restarts in {:.1f} s", median),
    "syncs_per_second": ("{:,.0f} syncs/s", median),
    "messages_per_sync": ("{:,.0f} messages/sync", median),
}
"""What only some rows have: its words, and what is said of several rounds."""


def print_comparison(rows: Sequence[Row]) -> None:
    """For people."""
    table: list[list[str]] = []
    for case, brokers in summarise(rows).items():
        ours = brokers[0].median("messages_per_second") if CASES[case].is_saturated else None
        table += [
            [case, each.title, *_cells(CASES[case], each, ours), each.durability]
            for each in brokers
        ]
    print_table(_COLUMNS, table)
    if console().is_terminal:
        print_text(
            "Medians over the rounds. `client` is the client's CPU use, as a share of one core."
        )
    if any(row.get("storage") for row in rows):
        print_text("The data of raftq's nodes passed its audit after each round.")


def _cells(case: Case, found: Summary, ours: float | None) -> list[str]:
    """From `messages/s` to `besides`."""
    rates = found.values("messages_per_second")
    if not rates:
        return [*["-"] * 8, f"not measured: {found.not_measured[0]}"]
    busy = found.median("client_share")
    besides = [
        words.format(together(values))
        for name, (words, together) in _BESIDES.items()
        if (values := found.values(name))
    ]
    if case.work.backlog:
        besides.insert(0, f"backlog of {found.median('messages'):,.0f}")
    if found.not_measured:
        besides.append(f"{len(found.not_measured)}x not measured: {found.not_measured[0]}")
    return [
        f"{median(rates):,.0f}",
        f"{min(rates):,}-{max(rates):,}",
        _number(median(rates) / ours if ours else None),
        _number(found.percentile_ms(50)),
        _number(found.percentile_ms(99)),
        _number(found.median("node_cpu_seconds_per_million")),
        _number(found.median("node_rss_megabytes_max"), 0),
        f"{busy:.0%}{' (the limit)' if busy >= _CLIENT_IS_BUSY else ''}" if busy else "-",
        ", ".join(besides) or "-",
    ]


def _number(value: float | None, digits: int = 2) -> str:
    return "-" if value is None else f"{value:,.{digits}f}"
