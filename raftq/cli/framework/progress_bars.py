"""Shows a command's progress on standard error: a bar on a terminal, and otherwise a line per phase."""

import sys
from types import TracebackType
from typing import Self

from rich.progress import BarColumn, MofNCompleteColumn, ProgressColumn, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.progress import Progress as Bars

from raftq.base.text.display import escape
from raftq.cli.framework.output import print_note
from raftq.cli.framework.tables import error_console


def transient_bars(*columns: ProgressColumn) -> Bars:
    """Create progress bars on standard error, which disappear when they stop.

    Rich can redirect standard output to above the bars. That is enabled only if standard output is a
    terminal.
    """
    is_shared = sys.stdout.isatty()
    return Bars(*columns, console=error_console(), transient=True, redirect_stdout=is_shared)


class ProgressBar:
    """Shows one phase at a time."""

    def __init__(self) -> None:
        self._bars: Bars | None = None
        if error_console().is_terminal:
            self._bars = transient_bars(
                SpinnerColumn("line" if error_console().options.ascii_only else "dots"),
                TextColumn("{task.description}"),
                BarColumn(),
                MofNCompleteColumn(),
                TimeElapsedColumn(),
                TextColumn("{task.fields[note]}"),
            )
        self._task = None if self._bars is None else self._bars.add_task("", note="")

    def phase(self, text: str, *, total: int | None = None) -> None:
        """Start a new phase."""
        if self._bars is None or self._task is None:
            print_note(text)
        else:
            self._bars.reset(self._task, description=text, total=total, note="")

    def advance(self, completed: int, note: str) -> None:
        if self._bars is not None and self._task is not None:
            self._bars.update(self._task, completed=completed, note=note)

    def step(self, text: str, completed: int, total: int) -> None:
        """Start a step, of which `completed` out of `total` are done."""
        if self._bars is None or self._task is None:
            print_note(text)
        else:
            self._bars.update(self._task, description=text, completed=completed, total=total)

    def note(self, text: str) -> None:
        """Print a line above the bar."""
        if self._bars is None:
            print_note(text)
        else:
            self._bars.console.print(escape(text), style="dim", highlight=False, markup=False)

    def stop(self) -> None:
        if self._bars is not None:
            self._bars.stop()

    def __enter__(self) -> Self:
        if self._bars is not None:
            self._bars.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
