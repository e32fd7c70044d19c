"""Tables of the workloads that ran on raftq alone: one for each kind of workload."""

from collections.abc import Sequence
from statistics import median
from typing import Final

from raftq.bench.cases import BACKLOGS, FAILED_JOBS, FLOODS, JOBS
from raftq.bench.features import BASELINE, WORKLOADS
from raftq.bench.metering import Row
from raftq.cli.framework.tables import print_table

_CHECKS: Final = {"lost": "lost", "duplicates": "duplicates"}
_TABLES: Final = {
    tuple(BACKLOGS): {
        "messages_per_second": "drained/s",
        "drain_cpu_seconds": "drain CPU s",
        "node_cpu_seconds": "total CPU s",
        "node_rss_megabytes_max": "RSS MB",
        "restart_seconds": "restart s",
        "elections": "elections",
        "duplicates": "duplicates",
    },
    tuple(JOBS): {
        "p50_ms": "p50 ms",
        "p99_ms": "p99 ms",
        "node_cpu_seconds_per_million": "nodes CPU us/job",
        "entries_per_message": "entries/job",
        "idle_cpu_share": "idle cores",
        "worker_share": "workers' cores",
        **_CHECKS,
    },
    tuple(FLOODS): {
        "p99_ms": "p99 ms",
        "alone_p99_ms": "alone p99 ms",
        "p99_factor": "factor",
        "flood_per_second": "flood/s",
    },
    tuple(FAILED_JOBS): {
        "messages_per_second": "settled/s",
        "elections": "elections",
        "longest_wait_ms": "longest wait ms",
        "bytes_per_failed_message": "memory B/failed",
        "snapshot_bytes_per_failed_message": "snapshot B/failed",
        "duplicates": "duplicates",
    },
    WORKLOADS: {
        "messages_per_second": "messages/s",
        "client_us_per_message": "client us/msg",
        "node_cpu_seconds_per_million": "nodes CPU us/msg",
        "p99_ms": "p99 ms",
    },
}
"""Cases, and the heading of each field. A case goes in the first table that lists it."""
_RELATIVE: Final = ("drain_cpu_seconds", "node_cpu_seconds", "restart_seconds")
_SUMMED: Final = ("elections", *_CHECKS)


def print_workloads(rows: Sequence[Row]) -> None:
    """Print medians over the rounds, and the totals of elections and of failed checks."""

    def value(case: str, name: str) -> float | None:
        values = [row[name] for row in rows if row["case"] == case and row.get(name) is not None]
        return (sum(values) if name in _SUMMED else median(values)) if values else None

    def cell(case: str, name: str) -> str:
        if (found := value(case, name)) is None:
            return "-"
        text = f"{round(found, 3 if found < 1 else 2):,}"
        if name in _RELATIVE and case != BASELINE and (baseline := value(BASELINE, name)):
            return f"{text} ({found / baseline:.1f}x)"
        return text

    left = list(dict.fromkeys(row["case"] for row in rows))
    for cases, columns in _TABLES.items():
        table = [[case, *(cell(case, name) for name in columns)] for case in left if case in cases]
        if table:
            print_table(["case", *columns.values()], table)
        left = [case for case in left if case not in cases]
