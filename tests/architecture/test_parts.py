"""Goal: docs/ARCHITECTURE.md lists the folders of raftq/ with their real sizes, and the base holds only shared code."""

import re
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).resolve().parents[2]


def lines_of(name):
    return sum(each.read_bytes().count(b"\n") for each in (ROOT / "raftq" / name).rglob("*.py"))


def test_the_page_lists_each_folder_and_its_size():
    page = (ROOT / "docs" / "ARCHITECTURE.md").read_text().partition("## How they fit")[0]
    rows = dict(re.findall(r"^\|[^|]*\| `(\w+)/` \| (\d+) \|", page, re.MULTILINE))
    assert set(rows) == {path.parent.name for path in (ROOT / "raftq").glob("*/__init__.py")}
    for name, thousands in rows.items():
        assert lines_of(name) == pytest.approx(int(thousands) * 1000, rel=0.15, abs=1000), name


def test_the_top_holds_only_the_public_modules():
    names = {path.stem for path in (ROOT / "raftq").glob("*.py")}
    assert names == {"__init__", "__main__", "errors", "version"}


def test_a_module_of_the_base_serves_several_packages():
    graph = grimp.build_graph("raftq", cache_dir=None)
    for path in (ROOT / "raftq" / "base").glob("[a-z]*.py"):
        importers = graph.find_modules_that_directly_import(f"raftq.base.{path.stem}")
        assert len({each.split(".")[1] for each in importers - {"raftq"}}) > 1, path.stem
