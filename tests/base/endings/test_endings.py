"""Goal: everyone who looks at a message that has ended sees what table.md says, and no ending lacks a row.

Method: one scene ends a message in each way, in a log and in a plain queue. Each observer then looks at all
of them through its public interface. Spark's tasks run in this process.
"""

import ast
import importlib
import re
from collections import defaultdict
from pathlib import Path

import pytest
from ending_causes import CAUSES
from ending_observers import OBSERVERS
from ending_scene import Case, scene

from raftq.base.endings import ENDINGS

ROOT = Path(__file__).resolve().parents[3]


def rows_of(page):
    """By ending and column, the cells of all the page's tables whose first column is "ending"."""
    rows = defaultdict(dict)
    for table in re.findall(r"^\| ending .*\n(?:\|.*\n)+", page.read_text(), re.MULTILINE):
        header, _rule, *lines = (re.findall(r"\| *([^|]+?) *(?=\|)", line) for line in table.splitlines())
        for ending, *cells in lines:
            rows[ending].update(zip(header[1:], cells, strict=True))
    return dict(rows)


TABLE = rows_of(Path(__file__).with_name("table.md"))
MANUAL = rows_of(ROOT / "docs/concepts.md")
CASES = [Case(ending, kind) for ending, row in TABLE.items() for kind in row["in"].split(" / ")]

TESTED_ELSEWHERE = {
    # No queue is left to look at.
    "queue_deleted": (
        "broker/server/test_server_letter_forwarding.py::test_deleting_a_queue_forwards_its_messages_to_the_dead_letter_queue"
    ),
    # It takes damaged files and a forced recovery.
    "lost": "broker/server/test_server_kept_recovery.py::test_lost_messages_are_discarded_in_every_state",
}


def expected(case, column):
    in_log, _, in_queue = TABLE[case.ending][column].partition(" / ")
    return in_queue if in_queue and case.kind == "queue" else in_log


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with scene(tmp_path_factory.mktemp("endings"), CASES) as running:
        yield running


@pytest.mark.parametrize("column", OBSERVERS)
def test_an_observer_sees_its_column(sites, column):
    look = OBSERVERS[column]
    seen = {case.name: look(sites[case], case.name) for case in CASES}
    assert seen == {case.name: expected(case, column) for case in CASES}


def rows_with(reason):
    """The rows whose status gives this reason. If no status shows it, a row has its name."""
    return [ending for ending, row in TABLE.items() if ending == reason or row["status"].endswith(f": {reason}")]


def test_every_ending_has_a_whole_row():
    assert TABLE.keys() == CAUSES.keys()
    assert all(row.keys() == {"in", *OBSERVERS} for row in TABLE.values())
    without_row = {reason for reason in ENDINGS if not rows_with(reason)}
    assert without_row == TESTED_ELSEWHERE.keys(), "see the end of tests/base/endings/table.md"
    for test in TESTED_ELSEWHERE.values():
        file, function = test.split("::")
        assert f"def {function}(" in (ROOT / "tests" / file).read_text()


def possible_reasons(tree):
    """The expressions that are passed to a function that ends messages, or are assigned to `reason`."""
    ends_messages = re.compile(r"(discard\w*|dead_letter|record_removal|note_removed)$")
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ends_messages.search(ast.unparse(node.func)):
            yield from node.args
            yield from (keyword.value for keyword in node.keywords)
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "reason":
            yield node.value


def constants_in(expression, module):
    """The values that an expression can have, as far as literals and the module's names tell."""
    match expression:
        case ast.Constant(value):
            yield value
        case ast.Name(name):
            yield getattr(module, name, None)
        case ast.Attribute(owner, name):
            yield from (getattr(each, name, None) for each in constants_in(owner, module))
        case ast.IfExp(_, chosen, otherwise):
            yield from constants_in(chosen, module)
            yield from constants_in(otherwise, module)


def test_the_state_machine_gives_only_listed_reasons():
    given = set()
    for path in (ROOT / "raftq/broker/queue").rglob("[a-z]*.py"):
        module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        for expression in possible_reasons(ast.parse(path.read_text())):
            given.update(each for each in constants_in(expression, module) if isinstance(each, str) and each)
    given.discard("moved")  # Only the journal has it: the message lives on in another cluster.
    assert given <= ENDINGS.keys(), "add the reason to raftq/base/endings.py"
    assert len(given) > len(ENDINGS) / 2, "the search no longer finds the calls that end messages"


READER_IN_MANUAL = {
    "gets it": "yes",
    "leaves it out, unless `skip_duplicates=False`": "marked",
    "leaves it out": "-",
    "cannot get it": "-",
    "raises `OffsetOutOfRange` once, if it was behind": "raises",
}


def test_the_manual_agrees_with_the_table():
    """A row of the manual also covers its variants: "dead" covers "dead_failed"."""
    for ending, documented in MANUAL.items():
        assert READER_IN_MANUAL[documented["a reader"]] == expected(Case(ending, "log"), "reader")
        named = set(re.findall(r"`(\w+)`", documented["state: reason"]))
        variants = [row for name, row in TABLE.items() if name.partition("_")[0] == ending]
        observed = {word for row in variants for word in row["status"].split(": ")}
        assert set(TABLE[ending]["status"].split(": ")) <= named <= observed


def test_the_manual_names_every_reason_that_a_status_shows():
    manual = (ROOT / "docs/concepts.md").read_text()
    shown = {expected(case, "status").rpartition(": ")[2] for case in CASES} & ENDINGS.keys()
    assert shown <= set(re.findall(r"`(\w+)`", manual))
