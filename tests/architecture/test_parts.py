"""Goal: the five parts of docs/ARCHITECTURE.md are those of the import contract, with their real sizes."""

import re
import tomllib
from pathlib import Path

import grimp

ROOT = Path(__file__).resolve().parents[2]
GENERIC_HELPERS = {"sharing", "single_flight", "variables"}
"""They know nothing of queues, so no package owns them, although their users are all in one part."""


def contract_layers():
    """From the top: the command, parts 5 to 1, and what they share."""
    contract = tomllib.loads((ROOT / "importlinter.toml").read_text())["contracts"][0]
    return [{name.strip() for name in layer.split(":")} for layer in contract["layers"]]


def lines_of(name):
    path = ROOT / "raftq" / name
    files = path.rglob("*.py") if path.is_dir() else [path.with_suffix(".py")]
    return sum(each.read_bytes().count(b"\n") for each in files)


def test_the_page_lists_each_parts_packages_and_size():
    page = (ROOT / "docs" / "ARCHITECTURE.md").read_text().partition("## How they fit")[0]
    rows = re.findall(r"^\| \d \| [^|]+ \| (\d+) \| ([^|]+) \|", page, re.MULTILINE)
    for (thousands, cell), layer in zip(rows, reversed(contract_layers()[1:-1]), strict=True):
        assert set(re.findall(r"`(\w+)", cell)) == layer
        assert 0.85 < sum(map(lines_of, layer)) / (int(thousands) * 1000) < 1.15, cell


def test_a_module_at_the_top_serves_several_parts():
    graph = grimp.build_graph("raftq", cache_dir=None)
    part_of = {name: part for part, layer in enumerate(contract_layers()[1:-1]) for name in layer}
    names = {path.stem for path in (ROOT / "raftq").glob("*.py")}
    for name in names - {"__init__", "__main__", "compat"}:
        importers = graph.find_modules_that_directly_import(f"raftq.{name}")
        packages = {each.split(".")[1] for each in importers - {"raftq"}}
        users = packages if name in GENERIC_HELPERS else {part_of.get(each) for each in packages}
        assert len(users) > 1, name
