"""Only `OffsetBounds` changes its fields, computes with its boundaries or combines its sets.

The check goes by names: it knows them as `bounds`, `line` or `x.bounds`, and does not follow a field into a variable.
"""

import ast
from pathlib import Path

import pytest

from raftq.broker.queue.state.offset_bounds import OffsetBounds

SOURCE = Path(__file__).resolve().parents[2] / "raftq"
EXEMPT = {
    "broker/queue/state/offset_bounds.py",
    "broker/queue/snapshots/encoding.py",  # It stores and restores every field of the state.
    "sim/faults/mutations.py",  # It plants bugs.
}
INLINED = "partition.sizes.end_offset - partition.bounds.needed_from"
"""Admission computes this for every batch, where a call would slow single sends."""
SETS = {"annulled", "lost", "folded", "removed", "deleted_in_use"}
NUMBERS = set(OffsetBounds.__slots__) - SETS
SET_CHANGES = {"add", "add_all", "include", "remove", "take", "forget_below", "restore"}


def is_field(node, names):
    return (
        isinstance(node, ast.Attribute)
        and node.attr in names
        and ast.unparse(node.value).rpartition(".")[2] in {"bounds", "line", "_line"}
    )


def offence(node):
    match node:
        case ast.BinOp() if ast.unparse(node) == INLINED:
            return None
        case ast.Attribute(ctx=ast.Store()) if is_field(node, SETS | NUMBERS):
            return "assigns a field"
        case ast.Attribute(value, name) if name in SET_CHANGES and is_field(value, SETS):
            return "changes a set"
        case ast.BinOp() | ast.Call(ast.Name("min" | "max")) if any(
            is_field(each, NUMBERS) for each in ast.iter_child_nodes(node)
        ):
            return "computes with a boundary"
        case ast.Compare(left, _, others) if sum(is_field(each, NUMBERS) for each in (left, *others)) > 1:
            return "compares boundaries"
        case ast.BinOp() | ast.BoolOp() | ast.Tuple() | ast.List() if (
            len({each.attr for each in ast.walk(node) if is_field(each, SETS)}) > 1
        ):
            return "combines sets"
    return None


def offences(text):
    return [(node.lineno, found) for node in ast.walk(ast.parse(text)) if (found := offence(node))]


def test_other_code_only_asks_the_line():
    found = []
    for path in sorted(SOURCE.rglob("*.py")):
        name = path.relative_to(SOURCE).as_posix()
        text = path.read_text(encoding="utf-8")
        if name not in EXEMPT and ("bounds." in text or "line." in text):
            found += [f"{name}:{number} {what}" for number, what in offences(text)]
    assert not found, "give OffsetLine a method instead:\n" + "\n".join(found)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("partition.bounds.floor += 1", ["assigns a field"]),
        ("line.annulled.add(1, 2)", ["changes a set"]),
        ("max(start, self.bounds.released)", ["computes with a boundary"]),
        ("line.released < line.floor", ["compares boundaries"]),
        ("start < line.floor", []),
        ("union((*line.lost, *line.removed))", ["combines sets"]),
        ("line.lost.covered(line.released, log.floor + 1)", []),
    ],
)
def test_each_rule_finds_its_offence(code, expected):
    assert [what for _, what in offences(code)] == expected
