"""Tables."""

from raftq.cli.framework import tables


def test_a_long_table_looks_like_a_short_one(monkeypatch, capsys):
    def printed():
        tables.print_table(["queue", "id", "paused"], [("a\x1b", 7, True), ("longer", 1234, None)])
        return [line.rstrip() for line in capsys.readouterr().out.splitlines()]

    short = printed()
    monkeypatch.setattr(tables, "_FOLDED_ROWS_MAX", 1)
    assert printed() == short == ["queue     id  paused", "a\\x1b      7  yes", "longer  1234  -"]
