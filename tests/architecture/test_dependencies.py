"""The dependencies declared in pyproject.toml are the ones that the package imports."""

import ast
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
EXTRAS = [items for name, items in PROJECT["optional-dependencies"].items() if name != "dev"]
REQUIREMENTS = [Requirement(item) for items in (PROJECT["dependencies"], *EXTRAS) for item in items]
DECLARED = {canonicalize_name(requirement.name) for requirement in REQUIREMENTS}

LOADED_BY_NAME = {
    "lz4",
    "zstandard",
    "cryptography",
    "botocore",
    "urllib3",
    "hdrh",
    "matplotlib",
    "confluent_kafka",
    "nats",
    "pika",
    "yaml",
}
"""Optional modules that are loaded through importlib, so their names appear as strings."""

OF_THE_APPLICATION = {"pydantic", "pydantic_core"}
"""These are imported only to read an application's own pydantic model, so it has installed them."""


def modules_in(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module.partition(".")[0]
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from {node.value.partition(".")[0]} & LOADED_BY_NAME


@pytest.fixture(scope="module")
def imported():
    """Each third-party module that the package imports, with the distributions that provide it."""
    paths = (ROOT / "raftq").rglob("*.py")
    modules = {module for path in paths for module in modules_in(path.read_text("utf-8"))}
    providers = packages_distributions()
    standard = sys.stdlib_module_names
    return {
        module: {canonicalize_name(name) for name in providers.get(module, [module])}
        for module in modules - standard - OF_THE_APPLICATION - {"raftq"}
    }


def test_every_import_is_declared(imported):
    assert [module for module, providers in imported.items() if not providers & DECLARED] == []


def test_every_dependency_is_imported(imported):
    assert DECLARED.difference(*imported.values()) == set()


def test_every_dependency_has_a_lower_bound():
    for requirement in REQUIREMENTS:
        assert {each.operator for each in requirement.specifier} & {">=", "=="}, requirement
