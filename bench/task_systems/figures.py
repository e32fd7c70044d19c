"""Selects the figures that the docs show of a run."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftq.bench.result_rows import Row

PEERS: Final = {
    "against peers that sync": ("Procrastinate", "Dramatiq, synced"),
    "against peers that keep nothing on disk": ("Dramatiq", "Taskiq"),
}
"""The systems in each table, by its heading."""


class TaskFigure(NamedTuple):
    """One field of a case's rows."""

    case: str
    field: str

    def by_round(self, rows: Sequence[Row], system: str = "raftq") -> dict[int, float]:
        return {row["round"]: row[self.field] for row in rows if row["case"] == self.case and row["system"] == system}


def _pair(case: str, base: str, field: str) -> tuple[TaskFigure, TaskFigure]:
    return TaskFigure(case, field), TaskFigure(base, field)


BESIDE_PEERS: Final = {
    "enqueues/s, in a loop": TaskFigure("enqueue", "per_second"),
    "enqueues/s, in bulk": TaskFigure("batch", "per_second"),
    "no-op jobs/s": TaskFigure("no-op", "per_second"),
    "jobs/s with a result": TaskFigure("result", "per_second"),
    "async jobs/s": TaskFigure("async", "per_second"),
    "µs of CPU for an enqueue": TaskFigure("enqueue", "cpu_micros"),
    "µs of CPU for a no-op job": TaskFigure("no-op", "cpu_micros"),
    "threads for async jobs": TaskFigure("async", "threads"),
    "ms from a task's return to its result": TaskFigure("result-delay", "ms"),
}
OWN_RATIOS: Final = {
    "delay of a result, against the time of an enqueue": _pair("result-delay", "enqueue", "ms"),
    "CPU of awaiting 1,000 results, against one": _pair("await-1000", "await-1", "cpu_micros"),
    "worker's CPU for an async task, against a plain async handler": _pair(
        "async", "async-handler", "client_cpu_micros"
    ),
    "CPU of an enqueue in a loop, against one in a batch": _pair("enqueue", "batch", "cpu_micros"),
} | {
    f"nodes' CPU for sends with `{option}` from {words}, against plain sends": _pair(
        f"{clients}-{option}", f"{clients}-plain", "server_cpu_micros"
    )
    for clients, words in (("separate", "64 clients"), ("shared", "one client"))
    for option in ("priority", "delay", "ttl", "deliver_at")
}
