"""Prints the tables of all commands, and creates the rich consoles for standard output and standard error.

Rich's console takes a tenth of a command's start, so it is imported only by those that use it.
"""

import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, TextIO

from rich.cells import cell_len

from raftq.base.text.display import escape
from raftq.cli.framework.output import is_terminal, print_text

if TYPE_CHECKING:
    from rich.console import Console

PIPE_WIDTH = 1_000
_FOLDED_ROWS_MAX = 2_000
"""Rich takes too long to lay out more rows, so their cells are not folded to the terminal's width."""


def console() -> Console:
    """A new console on standard output, which tests replace. Lines in a pipe are not wrapped."""
    return _console_on(sys.stdout, width=None if sys.stdout.isatty() else PIPE_WIDTH)


def error_console() -> Console:
    return _console_on(sys.stderr, width=None)


def _console_on(stream: TextIO, *, width: int | None) -> Console:
    from rich.console import Console  # noqa: PLC0415

    return Console(file=stream, highlight=False, soft_wrap=True, width=width)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table, with numbers aligned right. A terminal gets the cells folded to its width."""
    body = [[escape(_cell(value)) for value in row] for row in rows]
    numbers = [bool(body) and all(_is_figure(row[at]) for row in body) for at in range(len(columns))]
    if is_terminal(sys.stdout) and len(body) <= _FOLDED_ROWS_MAX:
        _print_folded(columns, body, numbers)
    else:
        _print_unfolded([list(map(escape, columns)), *body], numbers)


def _print_folded(columns: Sequence[str], body: list[list[str]], numbers: list[bool]) -> None:
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    table = Table(box=None, pad_edge=False, header_style="bold")
    for name, numeric in zip(columns, numbers, strict=True):
        table.add_column(name, justify="right" if numeric else "left", overflow="fold")
    for row in body:
        table.add_row(*map(Text, row))
    console().print(table)


def _print_unfolded(rows: list[list[str]], numbers: list[bool]) -> None:
    widths = [max(map(cell_len, cells)) for cells in zip(*rows, strict=True)]
    for row in rows:
        cells = []
        for text, width, numeric in zip(row, widths, numbers, strict=True):
            padding = " " * (width - cell_len(text))
            cells.append(padding + text if numeric else text + padding)
        print_text("  ".join(cells).rstrip())


def _is_figure(cell: str) -> bool:
    return cell.removeprefix(">=").isdigit() or cell == "unknown"


def _cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)
