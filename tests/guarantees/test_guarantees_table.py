"""The table of planted bugs fits docs/GUARANTEES.md, the source and the tests. tools/plant-bugs runs it."""

import ast
import re
import subprocess
import sys
from collections import Counter

import pytest
from support.guarantees.page import ROOT, Statement, read_page, statements
from support.guarantees.table import Bug, Remark, Table, read_table

TABLE = read_table()
UNRELATED_FAILURES = (
    "",
    "AssertionError: ",
    "KeyError: 1",
    "Failed: Timeout (>600.0s) from pytest-timeout.",
)


def test_each_promise_has_a_bug():
    assert [promise.text for promise in TABLE.unproved(read_page())] == [], "see CONTRIBUTING.md"


def test_each_quote_is_in_one_statement():
    page = read_page()
    found = {quote: sum(quote in statement.text for statement in page) for quote in TABLE.quotes()}
    assert {quote: times for quote, times in found.items() if times != 1} == {}


def test_each_bug_has_a_name_of_its_own_and_breaks_a_promise():
    names = Counter(bug.name for bug in TABLE.bugs)
    assert [name for name, times in names.items() if times > 1] == []
    assert [bug.name for bug in TABLE.bugs if not bug.breaks] == []


@pytest.mark.parametrize("part", sorted({bug.part for bug in TABLE.bugs}))
def test_each_edit_fits_the_source(part):
    for bug in (bug for bug in TABLE.bugs if bug.part == part):
        sources = {edit.file: (ROOT / edit.file).read_text("utf-8") for edit in bug.edits}
        for edit in bug.edits:
            assert edit.file.startswith("raftq/"), f"{bug.name} must change the product, not its check"
            sources[edit.file] = edit.applied_to(sources[edit.file])
        for file, source in sources.items():
            ast.parse(source, f"{file} with {bug.name}")


def test_an_expected_failure_is_neither_any_failure_nor_a_hang():
    edited = [bug for bug in TABLE.bugs if not bug.is_planted_by_its_check]
    vague = [bug.name for bug in edited if any(re.search(bug.failure, text) for text in UNRELATED_FAILURES)]
    assert vague == []
    assert [bug.name for bug in TABLE.bugs if bug.is_planted_by_its_check and bug.failure] == []


def test_each_check_exists():
    checks = {bug.check for bug in TABLE.bugs}
    files = sorted({check.partition("::")[0] for check in checks})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "", *files]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    cases = set(done.stdout.splitlines())
    functions = {case.partition("[")[0] for case in cases}
    assert checks - cases - functions == set()


SAMPLE = """
# Title

One paragraph
on **two** lines.

## Part

| a | b |
| --- | --- |
| first | [row](#part) |
| second | row |

A lead:
- an item
  that goes on
    - with a nested one
1. a numbered item

## What is not promised

- Anything else.
"""


def test_a_page_is_cut_into_paragraphs_rows_and_items():
    assert statements(SAMPLE) == [
        Statement("Title", "One paragraph on two lines."),
        Statement("Part", "| first | row |"),
        Statement("Part", "| second | row |"),
        Statement("Part", "A lead:"),
        Statement("Part", "- an item that goes on - with a nested one"),
        Statement("Part", "1. a numbered item"),
        Statement("What is not promised", "- Anything else."),
    ]


def test_a_promise_without_a_bug_is_listed():
    bug = Bug("name", "part", "It breaks them.", ["One paragraph", "first", "an item", "numbered"], "check")
    table = Table([bug], [Remark("A lead", "It introduces a list.")])
    assert table.unproved(statements(SAMPLE)) == [Statement("Part", "| second | row |")]
