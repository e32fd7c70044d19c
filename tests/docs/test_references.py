"""The generated references leave nothing out. `tools/check docs` checks that they are current."""

import re
from pathlib import Path

import pytest

from raftq.cli.main import app

ROOT = Path(__file__).resolve().parents[2]


def page(name):
    return (ROOT / "docs" / "reference" / f"{name}.md").read_text("utf-8")


@pytest.fixture(scope="module")
def source():
    paths = [path for path in (ROOT / "raftq").rglob("*.py") if "bench" not in path.relative_to(ROOT).parts]
    return "\n".join(path.read_text("utf-8") for path in paths)


def test_the_index_leads_to_every_page():
    """Design decisions have a list of their own, which the index names."""
    docs = ROOT / "docs"
    listed = {docs / "index.md"}
    for index in (docs / "index.md", docs / "decisions" / "README.md"):
        links = re.findall(r"\]\(([^)#]+)", index.read_text("utf-8"))
        listed |= {index.parent / link for link in links}
    assert sorted(set(docs.rglob("*.md")) - listed) == []


def test_every_metric_is_listed(source):
    declared = set(re.findall(r'"(raftq_(?:node|client|disk|group|queue|gateway|tls)_\w+)"', source))
    listed = set(re.findall(r"^\| `(\w+?)(?:_total)?`", page("metrics"), re.MULTILINE))
    assert len(declared) > 40
    assert {name.removesuffix("_total") for name in declared} <= listed


def test_alerts_and_pages_name_only_metrics_that_exist():
    texts = [*(ROOT / "deploy").rglob("*.yml"), *(ROOT / "docs" / "operating").glob("*.md")]
    used = {name for path in texts for name in re.findall(r"\braftq_\w+", path.read_text("utf-8"))}
    assert len(used) > 20
    assert [name for name in used if f"`{name.removesuffix('_bucket')}`" not in page("metrics")] == []


def test_every_environment_variable_is_listed(source):
    variables = set(re.findall(r'"(RAFTQ_[A-Z_]*[A-Z])"', source))
    assert len(variables) > 8
    assert [name for name in variables if f"`{name}`" not in page("settings")] == []


def test_every_command_and_option_is_listed():
    from typer.main import get_command

    sections = dict(re.findall(r"^#+ (raftq .+?)\n(.*?)(?=^#+ raftq|\Z)", page("commands"), re.MULTILINE | re.DOTALL))
    pending = [(f"raftq {name}", each) for name, each in get_command(app).commands.items()]
    for path, command in pending:
        pending += [(f"{path} {name}", each) for name, each in getattr(command, "commands", {}).items()]
        flags = [flag for each in command.params if not each.hidden for flag in each.opts]
        assert [flag for flag in flags if flag[0] == "-" and flag not in sections[path]] == []
    assert len(pending) > 70


def test_pages_name_only_source_files_that_exist():
    files = [
        f"/{path.relative_to(ROOT)}"
        for top in ("raftq", "tests", "tools", "bench", "examples")
        for path in (ROOT / top).rglob("*.py")
    ]
    pages = [ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]
    named = {name for path in pages for name in re.findall(r"`((?:\w+/)+\w+\.py)", path.read_text("utf-8"))}
    assert len(named) > 50
    assert [name for name in named - {"path/to/file.py"} if not any(each.endswith(f"/{name}") for each in files)] == []
