"""Runs the cases of a bench command, and reports them: a progress bar, then JSON lines or tables.

There is one table for each kind of case, with medians over the rounds.
"""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import groupby, product
from pathlib import Path
from statistics import median
from typing import Any, Final

from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from raftq.base.connection_variables import URL_VARIABLE
from raftq.base.env import loop
from raftq.base.env.signals import exit_after
from raftq.bench import many_queues
from raftq.bench.application_costs import FIGURE, summarise_variants
from raftq.bench.cases import BACKLOGS, CASES, FAILED_JOBS, FEATURE_BASELINE, FLOODS, JOBS, BenchCase
from raftq.bench.isolation import COLUMNS, describe_work
from raftq.bench.result_rows import CaseSummary, Ratio, Row, append_rows, summarise
from raftq.cli.framework.output import print_json, print_note, print_text, print_warning
from raftq.cli.framework.progress_bars import transient_bars
from raftq.cli.framework.tables import console, print_table

_THROUGHPUT: Final = {
    "messages_per_second": "messages/s",
    "megabytes_per_second": "MB/s",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "client_us_per_message": "client us/msg",
    "node_cpu_seconds_per_million": "nodes CPU s/M",
    "node_rss_megabytes_max": "RSS MB",
}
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
        "lost": "lost",
        "duplicates": "duplicates",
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
}
"""For each family of cases, its table's fields and column headings. Other cases use `_THROUGHPUT`."""
_CONSUMERS: Final = {
    "consumers": "slots",
    "wait_p50_ms": "wait p50 ms",
    "recorded_wait_p50_ms": "recorded",
    "wait_p99_ms": "wait p99 ms",
    "recorded_wait_p99_ms": "recorded",
    "backlog_max": "largest backlog",
    "recorded_backlog_max": "recorded",
}
"""The columns of the second table of a replay that also simulated the recorded consumers."""
_RELATIVE: Final = ("drain_cpu_seconds", "node_cpu_seconds", "restart_seconds")
_CLIENT_IS_BUSY: Final = 0.85
"""A client that uses this fraction of one core is marked as the bottleneck."""
_COMPARISON: Final = (
    "workload",
    "broker",
    "messages/s",
    "min-max",
    "of raftq's",
    "raftq / this (min-max)",
    "p50 ms",
    "p99 ms",
    "nodes CPU s/M",
    "RSS MB",
    "client",
    "notes",
    "acknowledged when",
)
_VARIANTS: Final = {
    FIGURE: "CPU us/msg",
    "server_us_per_message": "servers",
    "client_us_per_message": "client",
    "messages_per_second": "messages/s",
}
_NOTES: Final = {
    "load_per_second": "half of {:,.0f}/s",
    "kept_share": "keeps {:.0%}",
    "plain_share": "{:.0%} of plain sends",
    "length_factor": "p50 is {:.2f} times that in a hundredth of the log",
    "first_read_ms": "first read takes {:,.0f} ms",
    "bytes_per_key": "{:,.0f} B/key",
    "read_per_second": "{:,.0f}/s read",
    "published_per_second": "{:,.0f}/s published",
    "disk_share": "{:.0%} of the disk",
    "jit_share": "JIT uses {:.0%} of a core",
    "longest_gap_ms": "silent for {:,.0f} ms",
    "lost": "{:,.0f} lost",
    "duplicates": "{:,.0f} duplicates",
    "entries_per_message": "{:.2f} entries/job",
    "idle_cpu_share": "idle nodes use {:.1%} of a core",
    "worker_share": "workers use {:.0%}",
    "p99_factor": "p99 is {:.1f} times that alone",
    "flood_per_second": "flood of {:,.0f}/s",
    "elections": "{:,.0f} elections",
    "longest_wait_ms": "neighbour waits {:,.0f} ms",
    "bytes_per_failed_message": "{:,.0f} B/failed message",
    "restart_seconds": "restarts in {:.1f} s",
    "syncs_per_second": "{:,.0f} syncs/s",
    "messages_per_sync": "{:,.0f} messages/sync",
}
"""The format of each field that only some rows have."""

_CLEANUP_SECONDS: Final = 25.0


def print_results(rows: Sequence[Row]) -> None:
    """Print the result rows of one bench command. The rows' fields determine the layout."""
    if rows[0].get("case") == many_queues.CASE:
        _print_counts([row for row in rows if row["case"] == many_queues.CASE])
        if rows[-1]["case"] != many_queues.CASE:
            print_results(rows[-1:])
    elif "neighbour_work" in rows[0]:
        _print_neighbours(rows)
    elif "variant" in rows[0]:
        _print_variants(rows)
    elif "broker" in rows[0]:
        _print_comparison(rows)
    elif "round" in rows[0]:
        _print_cases(rows)
    else:  # A case that runs once has one row.
        lines = [(name, _number(value)) for name, value in rows[0].items()]
        print_table(["measure", "result"], lines)


def _print_counts(rows: Sequence[Row]) -> None:
    """Print a table for each broker with a column for each number of queues, then why figures are missing."""
    for title, group in groupby(rows, many_queues.title):
        columns = list(group)
        lines = [[name, *(_number(row[name]) for row in columns)] for name in many_queues.FIGURES]
        print_table([title, *(_number(row["count"]) for row in columns)], lines)
        for row, name in product(columns, many_queues.REASONS):
            if row[name]:
                print_text(f"{row['count']:,} {name.replace('_', ' ')}: {row[name]}")
        print_text("")


def _print_neighbours(rows: Sequence[Row]) -> None:
    """Print the table of `raftq bench neighbours`, and below it what each neighbour did."""
    lines = [[row["case"], *(_number(row[name]) for name in COLUMNS)] for row in rows]
    print_table(["neighbour", *COLUMNS.values()], lines)
    for row in rows:
        print_text(f"{row['case']}: {describe_work(row['neighbour_work'])}")


def _print_cases(rows: Sequence[Row]) -> None:
    summaries = {case: summary for case, (summary,) in summarise(rows).items()}
    baseline = summaries.get(FEATURE_BASELINE)

    def cell(case: str, name: str) -> str:
        value = summaries[case].value(name)
        base = baseline.value(name) if baseline and case != FEATURE_BASELINE and name in _RELATIVE else None
        return f"{_number(value)} ({value / base:.1f}x)" if value and base else _number(value)

    others = [case for case in summaries if not any(case in cases for cases in _TABLES)]
    for cases, columns in {tuple(others): _THROUGHPUT, **_TABLES}.items():
        if shown := [case for case in summaries if case in cases]:
            lines = [[case, *(cell(case, name) for name in columns)] for case in shown]
            print_table(["case", *columns.values()], lines)
    if "recorded_backlog_max" in rows[0]:
        lines = [[case, *(cell(case, name) for name in _CONSUMERS)] for case in summaries]
        print_table(["case", *_CONSUMERS.values()], lines)
    _print_hint("Compare rows of one run only.")


def _print_variants(rows: Sequence[Row]) -> None:
    """Print the table of `raftq bench applications`, and below it why any figures are missing."""
    summaries = summarise_variants(rows)
    lines = [
        [
            summary.case,
            summary.variant,
            *(_number(summary.rounds.value(name)) for name in _VARIANTS),
            _with_range(summary.ratio) if summary.ratio else "-",
        ]
        for summary in summaries
    ]
    print_table(["workload", "with", *_VARIANTS.values(), "raftq / this (min-max)"], lines)
    for summary in summaries:
        for reason in summary.rounds.not_measured:
            print_text(f"{summary.case} with {summary.variant} was not measured: {reason}")
    _print_hint("The CPU of sqs-singles leaves out the client, which only generates load.")


def _print_comparison(rows: Sequence[Row]) -> None:
    """Print the table of `raftq bench compare`.

    Each row shows the broker's durability guarantee, and the client's CPU use, which may be the bottleneck.
    """
    table: list[list[str]] = []
    in_order = sorted(summarise(rows).items(), key=lambda item: list(CASES).index(item[0]))
    for case, brokers in in_order:
        table += [[case, each.title, *_cells(CASES[case], each, brokers[0]), each.durability] for each in brokers]
    print_table(_COMPARISON, table)
    _print_hint("Ratios are taken within each round. `client` is the client's CPU use, as a share of one core.")
    if any(row.get("storage") for row in rows):
        print_text("The data of raftq's nodes passed its audit.")


def _cells(case: BenchCase, found: CaseSummary, ours: CaseSummary) -> list[str]:
    """Return one broker's cells of the comparison table, from the column `messages/s` to `notes`."""
    rates = found.values("messages_per_second")
    if not rates:
        return [*["-"] * 9, f"not measured: {found.not_measured[0]}"]
    busy = found.value("client_share")
    notes = [text.format(found.value(name)) for name, text in _NOTES.items() if found.values(name)]
    if case.work.backlog:
        notes.insert(0, f"backlog of {found.value('backlog') or found.value('messages'):,.0f}")
    if found.not_measured:
        notes.append(f"{len(found.not_measured)}x not measured: {found.not_measured[0]}")
    share = found.ratio(ours, case.figure) if case.is_saturated else None
    return [
        f"{median(rates):,.0f}",
        f"{min(rates):,}-{max(rates):,}",
        _number(share.median if share else None),
        _ratio(case, found, ours),
        _number(found.percentile_ms(50)),
        _number(found.percentile_ms(99)),
        _number(found.value("node_cpu_seconds_per_million")),
        _number(found.value("node_rss_megabytes_max")),
        f"{busy:.0%}{' (the limit)' if busy >= _CLIENT_IS_BUSY else ''}" if busy else "-",
        ", ".join(notes) or "-",
    ]


def _ratio(case: BenchCase, found: CaseSummary, ours: CaseSummary) -> str:
    if found is ours or not (ratio := ours.ratio(found, case.figure)):
        return "-"
    text = _with_range(ratio)
    return text if case.is_saturated else f"{text} in {case.figure.replace('_', ' ')}"


def _with_range(ratio: Ratio) -> str:
    return f"{_number(ratio.median)} ({_number(ratio.low)}-{_number(ratio.high)})"


def _print_hint(text: str) -> None:
    if console().is_terminal:
        print_text(f"Medians over the rounds. {text}")


def _number(value: float | str | None) -> str:
    if value is None or isinstance(value, str):
        return value or "-"
    size = abs(value)
    digits = 0 if isinstance(value, int) or size >= 1_000 else 3 if 0 < size < 0.1 else 2
    return f"{value:,.{digits}f}"


class BenchReporter:
    """Collects a benchmark's result rows, and advances the progress bar.

    Each row is written as soon as it is measured: appended to `path`, and printed if `as_json` is set.
    """

    def __init__(self, progress: Progress, total: int, *, as_json: bool, path: Path | None) -> None:
        self.rows: list[Row] = []
        self._progress = progress
        self._task = progress.add_task("", total=total)
        self._as_json = as_json
        self._path = path

    def begin(self, step: str) -> None:
        self._progress.update(self._task, description=step)

    def add(self, row: Row) -> None:
        self.rows.append(row)
        self._progress.advance(self._task)
        if self._path is not None:
            append_rows(self._path, [row])
        if self._as_json:
            print_json(row)

    def run(self, cases: Sequence[str], rounds: int, measure: Callable[[str], Row | Coroutine[Any, Any, Row]]) -> None:
        """Measure each case once a round. A coroutine gets an event loop of its own."""
        for number in range(rounds):
            for case in cases:
                self.begin(f"round {number + 1}: {case}")
                row = measure(case)
                self.add({"case": case, "round": number} | (row if isinstance(row, dict) else loop.run(row)))


@contextmanager
def reporting(total: int, *, as_json: bool, path: Path | None = None, is_local: bool = True) -> Iterator[BenchReporter]:
    """Report `total` rows. Without `as_json`, their tables are printed at the end of the block."""
    if path is not None:
        path.touch()  # Fail now, not after minutes.
    if is_local:
        _note_local_nodes(as_json=as_json)
    columns = TextColumn("{task.description}"), TextColumn("{task.completed}/{task.total}")
    progress = transient_bars(SpinnerColumn(), *columns, TimeElapsedColumn())
    with interrupt_on_sigterm(), progress:
        reporter = BenchReporter(progress, total, as_json=as_json, path=path)
        yield reporter
    if not as_json:
        print_results(reporter.rows)


def _note_local_nodes(*, as_json: bool) -> None:
    """Say that the figures are not those of the user's cluster."""
    if os.environ.get(URL_VARIABLE):
        print_warning(
            f"measuring temporary local nodes, not the cluster at {URL_VARIABLE}; `raftq bench load` measures that one",
            as_json=as_json,
        )
    elif not as_json:
        print_note("Measuring temporary local nodes. `raftq bench load --url` measures a cluster.")


@contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, even where that is ignored, so that temporary data is removed.

    The same holds for a closed terminal, except under `nohup`.
    """

    def end(*_: object) -> None:
        exit_after(_CLEANUP_SECONDS)
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            with suppress(RuntimeError):  # No loop is running.
                # Raised right here, it could be swallowed by a transport's callback.
                interrupt = signal.default_int_handler
                asyncio.get_running_loop().call_soon_threadsafe(interrupt, signal.SIGINT, None)
                return
        os.kill(os.getpid(), signal.SIGINT)

    numbers = [signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, end) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
