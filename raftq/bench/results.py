"""The benchmarks' client-side measurements, and the row of results (a JSON object) that reports them."""

import json
import os
import platform
import resource
import subprocess
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.errors import InvalidArgument
from raftq.version import VERSION

NODES: Final = 3
_PERCENTILES: Final = {"p50_ms": 0.5, "p99_ms": 0.99, "p999_ms": 0.999}

Row = dict[str, Any]


class Measurement(NamedTuple):
    """What a client completed in the measured time."""

    messages: int
    bytes: int
    seconds: float
    client_cpu_seconds: float
    latencies: Sequence[float] = ()
    """Seconds per message, in any order. Empty for batched workloads."""

    @property
    def rate(self) -> float:
        """Messages per second."""
        return self.messages / self.seconds


def _cpu_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


class Stopwatch:
    """Measures wall time and this process's CPU time from its creation."""

    def __init__(self) -> None:
        self._cpu = _cpu_seconds()
        self.begin = time.perf_counter()

    @property
    def seconds(self) -> float:
        return time.perf_counter() - self.begin

    @property
    def cpu_seconds(self) -> float:
        return _cpu_seconds() - self._cpu

    def measured(self, messages: int, size: int, latencies: Sequence[float] = ()) -> Measurement:
        """The measurement up to now. `size` is the bytes of all messages."""
        return Measurement(messages, size, self.seconds, self.cpu_seconds, latencies)


def percentile(values: Sequence[float], share: float) -> float:
    """The smallest value that has more than `share` (below 1) of all values at or below it."""
    return sorted(values)[int(len(values) * share)]


@cache
def _commit() -> str | None:
    """The commit that raftq runs from, with `-dirty` if its source differs. None outside a checkout."""
    package = Path(__file__).resolve().parents[1]
    if not (package.parent / ".git").exists():
        return None

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(package), "--no-optional-locks", *arguments]
        return subprocess.check_output(command, stderr=subprocess.DEVNULL, text=True).strip()  # noqa: S603

    try:
        commit = git("rev-parse", "--short=8", "HEAD")
        # Only the package counts, because a run may write its rows into the checkout.
        return f"{commit}-dirty" if git("status", "--porcelain", ".") else commit
    except OSError, subprocess.CalledProcessError:
        return None


def provenance() -> Row:
    """Where and when a row was measured, and on which raftq."""
    return {
        "at": datetime.now(UTC).isoformat(timespec="seconds"),
        "raftq": VERSION,
        "commit": _commit(),
        "python": platform.python_version(),
        "machine": f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores",
    }


def row_of(measured: Measurement) -> Row:
    """The client's figures, and where and when they were measured.

    Raises: InvalidArgument if no message was completed.
    """
    messages, size, seconds, cpu_seconds, latencies = measured
    if not messages:
        raise InvalidArgument("a case completed no message; give it more --seconds")
    return {
        **provenance(),
        "messages": messages,
        "seconds": round(seconds, 3),
        "messages_per_second": round(measured.rate),
        "megabytes_per_second": round(size / seconds / 1e6, 1),
        "client_us_per_message": round(cpu_seconds / messages * 1e6, 3),
        **{name: percentile(latencies, share) * 1_000 if latencies else None for name, share in _PERCENTILES.items()},
    }


def errors_row(errors: Sequence[str]) -> Row:
    return {"client_errors": len(errors), "first_error": errors[0] if errors else None}


def append_rows(path: Path, rows: Iterable[Row]) -> None:
    """Append one JSON line per row."""
    with path.open("a", encoding="ascii") as file:
        file.writelines(json.dumps(row, default=str) + "\n" for row in rows)
