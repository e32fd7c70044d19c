"""Goal: the client's internal interface holds only what is used and not public, and does not grow unnoticed."""

import ast
from importlib import import_module
from pathlib import Path

import raftq

ROOT = Path(raftq.__file__).parent
USERS = ("jobs", "worker", "gateway", "contrib")
NAMES_MAX = 62


def interface():
    paths = (ROOT / "client" / "internal").glob("[a-z]*.py")
    modules = [import_module(f"raftq.client.internal.{path.stem}") for path in paths]
    return {(module.__name__, name) for module in modules for name in module.__all__}


def imports_of(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("raftq.client.internal."):
            yield from ((node.module, alias.name) for alias in node.names)


def test_the_interface_is_exactly_what_its_users_import():
    paths = [path for package in USERS for path in (ROOT / package).rglob("*.py")]
    assert {each for path in paths for each in imports_of(path)} == interface()


def test_the_interface_has_no_public_name_and_does_not_grow():
    names = {name for _, name in interface()}
    assert names & set(raftq.__all__) == set()
    assert len(names) <= NAMES_MAX
