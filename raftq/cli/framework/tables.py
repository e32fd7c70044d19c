"""Prints the tables of all commands, and creates the rich consoles for standard output and standard error."""

import sys
from collections.abc import Iterable, Sequence

from rich.console import Console
from rich.table import Table
from rich.text import Text

from raftq.base.text.display import escape
from raftq.cli.framework.output import print_text

PIPE_WIDTH = 1_000
_FOLDED_ROWS_MAX = 2_000
"""Rich takes too long to lay out more rows, so their cells are not folded to the terminal's width."""


def console() -> Console:
    """A new console on standard output, which tests replace. Lines in a pipe are not wrapped."""
    width = None if sys.stdout.isatty() else PIPE_WIDTH
    return Console(file=sys.stdout, highlight=False, soft_wrap=True, width=width)


def error_console() -> Console:
    return Console(file=sys.stderr, highlight=False, soft_wrap=True)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table, with numbers aligned right."""
    body = [[_cell(value) for value in row] for row in rows]
    numbers = [bool(body) and all(_is_figure(row[at]) for row in body) for at in range(len(columns))]
    if len(body) > _FOLDED_ROWS_MAX:
        _print_unfolded([list(columns), *body], numbers)
        return
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name, numeric in zip(columns, numbers, strict=True):
        table.add_column(name, justify="right" if numeric else "left", overflow="fold")
    for row in body:
        table.add_row(*(Text(escape(cell)) for cell in row))
    console().print(table)


def _print_unfolded(rows: list[list[str]], numbers: list[bool]) -> None:
    columns = []
    for cells, numeric in zip(zip(*rows, strict=True), numbers, strict=True):
        texts = list(map(escape, cells))
        width = max(map(len, texts))
        columns.append([text.rjust(width) if numeric else text.ljust(width) for text in texts])
    for row in zip(*columns, strict=True):
        print_text("  ".join(row).rstrip())


def _is_figure(cell: str) -> bool:
    return cell.removeprefix(">=").isdigit() or cell == "unknown"


def _cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)
