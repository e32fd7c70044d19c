"""Runs the cases of a bench command, and reports them: a progress bar, then JSON lines or tables."""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from raftq.base.connection_variables import URL_VARIABLE
from raftq.base.env import loop
from raftq.base.env.signals import exit_after
from raftq.bench.results import Row, append_rows
from raftq.cli.bench.tables import print_results
from raftq.cli.framework.output import print_json, print_note, print_warning
from raftq.cli.framework.progress import transient_bars

_CLEANUP_SECONDS: Final = 25.0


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
