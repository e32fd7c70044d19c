"""Goal: the page of pains names tests that there are, in the words of those tests.

Method: the first sentence of each test's docstring is compared with the complaint beside its name.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "guide" / "peers.md"
PROBLEMS = PAGE.read_text("utf-8").partition("## Common queue problems")[2]
ROWS = re.findall(r"^\| (.+) \| .+ \| `(test_\w+)` \|$", PROBLEMS, re.MULTILINE)


@pytest.fixture(scope="module")
def told():
    """For each test of the project the first line of its docstring."""
    return {
        node.name: (ast.get_docstring(node) or "").partition("\n")[0]
        for path in (ROOT / "tests").rglob("test_*.py")
        for node in ast.parse(path.read_text("utf-8")).body
        if isinstance(node, ast.FunctionDef)
    }


@pytest.mark.slow
@pytest.mark.parametrize(("complaint", "test"), ROWS)
def test_a_complaint_is_that_of_its_test(told, complaint, test):
    assert told[test] == complaint


def test_the_page_has_rows():
    assert len(ROWS) > 10
