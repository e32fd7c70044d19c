"""Goal: the packages built on the client use only its public API and its internal interface, which does not grow."""

import ast
from functools import cache
from importlib import import_module
from pathlib import Path

import raftq

ROOT = Path(raftq.__file__).parent
USERS = ("jobs", "worker", "gateway", "contrib")
CLIENTS = ("client", "federation")
NAMES_MAX = {"client": 89, "federation": 15}
TRACING_NAMES_MAX = 9

OFFERED = set((Path(__file__).parents[1] / "compat" / "offered_paths.txt").read_text().split())

PRIVATE_NAMES = {
    # Of the task library and the worker themselves.
    *("_backend", "_definition", "_flows", "_hooks", "_jobs", "_outgoing", "_overrides", "_tasks"),
    *("_identity", "_on_main_thread", "_thread", "_ending_through_outages", "_is_latest_copy", "_status_after"),
    # Of Python and other libraries.
    *("_args_from_interpreter_flags", "_config", "_current_frames", "_exit", "_get_running_loop", "_pool"),
    *("_asdict", "_fields", "_make", "_replace", "_run_exitfuncs", "_self_wrapper", "_from_testcase"),
}


@cache
def nodes_of_users():
    paths = [path for package in USERS for path in (ROOT / package).rglob("*.py")]
    kinds = ast.ImportFrom | ast.Attribute
    return [node for path in paths for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, kinds)]


def imported_from(package):
    imports = (node for node in nodes_of_users() if isinstance(node, ast.ImportFrom))
    paths = {f"{node.module}.{alias.name}" for node in imports for alias in node.names}
    return {path for path in paths if path.startswith(f"raftq.{package}.")}


def interface_of(package):
    paths = (ROOT / package / "internal").glob("[a-z]*.py")
    modules = [import_module(f"raftq.{package}.internal.{path.stem}") for path in paths]
    return {f"{module.__name__}.{name}" for module in modules for name in getattr(module, "__all__", ())}


def test_the_interface_is_exactly_what_its_users_import():
    for package in CLIENTS:
        assert imported_from(package) - OFFERED - {"raftq.client.tracing"} == interface_of(package)


def test_the_interface_has_no_public_name_and_does_not_grow():
    for package in CLIENTS:
        names = {path.rpartition(".")[2] for path in interface_of(package)}
        assert names & set(raftq.__all__) == set()
        assert len(names) <= NAMES_MAX[package]


def attributes():
    """Pairs of an expression and the name that is looked up in it."""
    found = (node for node in nodes_of_users() if isinstance(node, ast.Attribute))
    return {(ast.unparse(node.value), node.attr) for node in found}


def test_the_use_of_tracing_does_not_grow():
    names = {name for owner, name in attributes() if owner == "tracing"}
    assert 0 < len(names - set(raftq.__all__)) <= TRACING_NAMES_MAX


def test_no_private_attribute_of_a_client_bypasses_the_interface():
    names = {name for owner, name in attributes() if owner not in {"self", "cls", "super()"}}
    assert {name for name in names if name.startswith("_") and not name.endswith("__")} - PRIVATE_NAMES == set()


def test_the_client_keeps_no_module_that_only_its_users_need():
    """Such a module belongs to its user, or else to the interface."""
    paths = [path for path in (ROOT / "client").rglob("*.py") if path.parent.name != "internal"]
    nodes = (node for path in paths for node in ast.walk(ast.parse(path.read_text())))
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom)]
    imported = {node.module for node in imports}
    imported |= {f"{node.module}.{alias.name}" for node in imports for alias in node.names}
    modules = {".".join(path.relative_to(ROOT.parent).with_suffix("").parts) for path in paths}
    unused = {module for module in modules - imported if not module.endswith("__init__")}
    # They have the blocking client, an offered path, what Spark's connectors use, and the path in old pickles.
    assert unused == {f"raftq.client.{name}" for name in ("blocking", "scaling", "partitions", "receipts")}
