"""Tables."""

import re

from raftq.cli.framework import tables


def printed(capsys):
    rows = [("a\x1b", 7, True), ("longer", 1234, None), ("注文", 0, False)]
    tables.print_table(["queue", "id", "paused"], rows)
    return [re.sub(r"\x1b\[\d+m", "", line).rstrip() for line in capsys.readouterr().out.splitlines()]


def test_a_table_looks_the_same_in_a_pipe_at_a_terminal_and_when_long(monkeypatch, capsys):
    expected = ["queue     id  paused", "a\\x1b      7  yes", "longer  1234  -", "注文       0  no"]
    assert printed(capsys) == expected
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    assert printed(capsys) == expected
    monkeypatch.setattr(tables, "_FOLDED_ROWS_MAX", 1)
    assert printed(capsys) == expected
