"""Goal: the broker knows nothing of the task layer, beyond what `raftq/base/reserved_names.py` declares.

The import contracts keep the task packages out. This finds what would get past them: a name or a text
in the broker, or in a shared module that it imports.
"""

import ast
import re
from importlib import import_module
from pathlib import Path

import pytest

BROKER = ("broker", "log", "base.wire")

# The broker has asyncio tasks and background jobs of its own, so most names with those words are harmless.
TASK_NAME = re.compile(r"(?i)(?<![a-z])(flows?|workflows?|celery|unknown_task|worker_died)(?![a-z])")
TASK_TEXT = re.compile(r"(?i)\b(jobs?|(unknown)?tasks?|workers?|flows?(?! control)|workflows?|celery)\b")

RELEASED_TEXTS = (
    "cannot run a job early",
    "running a job now",
    "upgrade raftq where this job runs",  # A Spark job.
    "except flows that a worker holds",
    "an estimate of the SQS workers",
    "A worker keeps sending `skipping`",
)
"""Parts of released errors and help texts. No decision depends on them."""


def task_terms(source):
    """Return the names and texts that belong to the task layer. Docstrings and comments may give examples."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    found = []
    for node in nodes:
        if not isinstance(node, ast.Constant):
            names = [getattr(node, field, None) for field in ("id", "attr", "name", "arg", "module")]
            found += [name for name in names if name and TASK_NAME.search(name)]
        elif isinstance(node.value, str) and node not in docstrings:
            is_released = any(text in node.value for text in RELEASED_TEXTS)
            if TASK_TEXT.search(node.value) and not is_released:
                found.append(node.value)
    return found


def broker_files():
    root = Path(import_module("raftq").__file__).parent
    folders = [Path(import_module(f"raftq.{package}").__file__).parent for package in BROKER]
    own = {path for folder in folders for path in folder.rglob("*.py")}
    imported = {name for path in own for name in re.findall(r"from raftq\.([\w.]+) import", path.read_text())}
    shared = {root / f"{name.replace('.', '/')}.py" for name in imported}
    return sorted(path for path in own | shared if path.exists() and path.name != "reserved_names.py")


def test_the_broker_uses_no_term_of_the_task_layer():
    found = {str(path): terms for path in broker_files() if (terms := task_terms(path.read_text()))}
    assert not found, f"use the broker's own terms, or declare a reserved name: {found}"


@pytest.mark.parametrize(
    "source",
    [
        "from somewhere import holds_flows",
        "error.startswith(UNKNOWN_TASK)",
        "error.startswith('UnknownTask: ')",
        "queue.endswith('raftq-jobs')",
        "prospect = f'{count} wait for their jobs'",
    ],
)
def test_a_term_of_the_task_layer_is_found(source):
    assert task_terms(source)


def test_the_brokers_own_tasks_and_jobs_are_allowed():
    assert not task_terms("'A worker is an example.'\ntask = loop.create_task(run(job, overflow))")
