"""Which tests `tools/test --changed` takes a change to affect, in a small checkout."""

from pathlib import Path

import pytest
from scratch_repository import commit_all, git
from support.affected import changes, graph

CHECKOUT = {
    "app/__init__.py": "import app.version\ndef later():\n    from app.client import Client",
    "app/__main__.py": "import app.commands",
    "app/version.py": "",
    "app/core.py": '"""See app.client."""\nimport logging\nlogging.getLogger("app.client")',
    "app/client.py": "from . import core",
    "app/launcher.py": "COMMAND = ['-m', 'app']",
    "app/commands/__init__.py": "import_module(f'app.commands.{TABLE[0]}')\nTABLE = ['send:main']",
    "app/commands/send.py": "",
    "app/pages/__init__.py": "",
    "app/pages/view.py": "",
    "app/pages/templates/home.html": "",
    "docs/index.md": "Run the tests, then `examples/first.py`.",
    "docs/benchmarks.md": "",
    "examples/first.py": "",
    "notes.txt": "",
    "pyproject.toml": "",
    "tests/conftest.py": "from support import plugin",
    "tests/golden/queue/old.bin": "",
    "tests/support/__init__.py": "",
    "tests/support/plugin.py": "",
    "tests/support/world.py": "from app.client import Client",
    "tests/a/conftest.py": "",
    "tests/a/a_fakes.py": "",
    "tests/a/test_core.py": "from app import core",
    "tests/a/test_world.py": "import a_fakes\nfrom support.world import World",
    "tests/b/cases/one.txt": "",
    "tests/b/test_data.py": "Path(__file__).parents[1] / 'golden' / 'queue'",
    "tests/b/test_guide.py": "ROOT / 'docs' / 'index.md'",
    "tests/b/test_launch.py": "from app.launcher import COMMAND",
    "tests/b/test_patch.py": "monkeypatch.setattr('app.pages.view.SIZE', 1)",
    "tests/b/test_process.py": "run([sys.executable, script])",
    "tests/b/test_program.py": "PROGRAM = 'from app.commands import send'",
    "tests/b/test_public.py": "import app.version\napp.Client",
}
EVERY_TEST = "core data guide launch patch process program public world"


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def affected(folder, changed, files=CHECKOUT):
    write(folder, files)
    tests = graph.affected_tests(folder, set(files), {changed}, Path("tests"))
    return " ".join(sorted(test.stem.removeprefix("test_") for test in tests))


@pytest.mark.parametrize(
    ("changed", "tests"),
    [
        ("app/core.py", "core process public world"),
        ("app/client.py", "process public world"),
        ("app/version.py", "core launch patch process program public world"),
        ("app/commands/send.py", "launch process program"),
        ("app/pages/templates/home.html", "patch process"),
        ("docs/index.md", "guide"),
        ("docs/benchmarks.md", ""),
        ("examples/first.py", "guide"),
        ("notes.txt", ""),
        ("pyproject.toml", EVERY_TEST),
        ("tests/conftest.py", EVERY_TEST),
        ("tests/support/plugin.py", EVERY_TEST),
        ("tests/support/world.py", "world"),
        ("tests/golden/queue/old.bin", "data"),
        ("tests/a/conftest.py", "core world"),
        ("tests/a/a_fakes.py", "world"),
        ("tests/a/test_core.py", "core"),
        ("tests/b/cases/one.txt", "data"),
    ],
)
def test_a_change_affects_the_tests_that_use_the_file(tmp_path, changed, tests):
    assert affected(tmp_path, changed) == tests


@pytest.mark.parametrize(("deleted", "tests"), [("tests/a/a_fakes.py", "world"), ("tests/a/test_core.py", "")])
def test_a_deleted_file_affects_its_users(tmp_path, deleted, tests):
    rest = {name: text for name, text in CHECKOUT.items() if name != deleted}
    assert affected(tmp_path, deleted, rest) == tests


def test_a_file_with_a_syntax_error_keeps_its_imports(tmp_path):
    files = CHECKOUT | {"tests/a/test_broken.py": "import a_fakes\ndef ("}
    assert affected(tmp_path, "tests/a/a_fakes.py", files) == "broken world"


def test_a_script_that_checks_the_whole_checkout_uses_every_page(tmp_path):
    check = {"tools/lint": "#!/bin/sh\nlinter .\n", "tests/test_lint.py": "ROOT / 'tools' / 'lint'"}
    assert affected(tmp_path, "docs/benchmarks.md", CHECKOUT | check) == "lint"


def test_the_import_of_a_moved_module_may_lead_anywhere_in_the_product(tmp_path):
    files = CHECKOUT | {"tests/test_old.py": "from app.former import name"}
    assert affected(tmp_path, "app/launcher.py", files) == "launch old process"


def test_a_computed_import_may_lead_anywhere_in_the_product(tmp_path):
    files = CHECKOUT | {"tests/test_each.py": "import_module(f'app.{name}')"}
    assert affected(tmp_path, "app/launcher.py", files) == "each launch process"


def test_a_fixture_of_an_installed_plugin_needs_no_import(tmp_path):
    plugin = {
        "pyproject.toml": "[project.entry-points.pytest11]\napp = 'app.plugin'",
        "app/plugin.py": "def cluster():\n    import app.launcher",
        "tests/test_fixture.py": "def test_it(cluster): pass",
    }
    assert affected(tmp_path, "app/launcher.py", CHECKOUT | plugin) == "fixture launch process"


def test_every_kind_of_change_counts_but_not_later_work_on_the_base(tmp_path):
    names = ("committed", "staged", "edited ü", "deleted", "renamed", "same")
    write(tmp_path, {".gitignore": "ignored"} | {name: name for name in names})
    commit_all(tmp_path)
    git(tmp_path, "switch", "--create", "base")
    write(tmp_path, {"same": "later"})
    commit_all(tmp_path)
    git(tmp_path, "switch", "--create", "work", "HEAD~")
    write(tmp_path, {"committed": "new"})
    commit_all(tmp_path)
    write(tmp_path, dict.fromkeys(("staged", "edited ü", "new/untracked", "ignored"), "new"))
    git(tmp_path, "add", "staged")
    git(tmp_path, "mv", "renamed", "moved")
    (tmp_path / "deleted").unlink()
    uncommitted = {"staged", "edited ü", "new/untracked", "deleted", "renamed", "moved"}
    assert changes.changed_files(tmp_path, "HEAD") == uncommitted
    assert changes.changed_files(tmp_path, "base") == uncommitted | {"committed"}


def test_in_this_checkout_a_change_at_the_edge_spares_the_core():
    """One stray name in a file that every test loads would make each change run the whole suite."""
    root = Path(__file__).resolve().parents[2]
    if not (root / ".git").exists():
        pytest.skip("needs a git checkout")
    files = changes.all_files(root)
    templates = {file for file in files if file.startswith("raftq/gateway/") and file.endswith(".html")}
    tests = graph.affected_tests(root, files, templates, Path("tests"))
    names = {test.name for test in tests}
    assert {"test_gateway_dashboard.py", "test_cluster_kills.py"} <= names
    assert "test_queue_publish.py" not in names
