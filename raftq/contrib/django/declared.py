"""Finds the Django task that a message names by its dotted path, for the worker and the system checks.

Importing a module runs it, so a name from a message is not enough to import one. It is imported
only if its source declares that task.
"""

import ast
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from django.utils.module_loading import autodiscover_modules

from raftq.contrib.django.api import base
from raftq.jobs.calls import format as call_format

JOB_WRAPPER_MARK: Final = "_raftq_wraps_one_job"
"""An attribute of the function in a copy of a task that the worker has made for one job."""

_validated: dict[str, Any] = {}
"""The tasks by their functions' paths. An import of that path misses a task like `later = task(function)`."""

_by_queue: dict[tuple[str, str], dict[str, Any]] = {}
"""The same by backend and queue, with the copies that `using` has made for other queues."""


class UnknownTask(call_format.UnknownTask):
    """No such task is declared. The class stays in this module, by which stored results name and import it."""


def remember(task: Any) -> None:
    """Register a task that Django validates, which it does at the declaration and again for each `using`."""
    # The worker's wrapper belongs to one job, whose abort would cancel all later jobs of the task.
    if hasattr(task.func, JOB_WRAPPER_MARK):
        return
    known = _validated.get(task.module_path)
    if known is None or known.func is not task.func:
        _validated[task.module_path] = task
    _by_queue.setdefault((task.backend, task.queue_name), {})[task.module_path] = task


def import_tasks(modules: Iterable[str]) -> None:
    """Import the `tasks` module of each app, and these."""
    autodiscover_modules("tasks")
    for module in modules:
        import_module(module)


def tasks_of(alias: str) -> list[Any]:
    """The tasks that the modules imported so far declare for a backend."""
    return [task for task in list(_validated.values()) if task.backend == alias]


def tasks_on(alias: str, queue_name: str) -> list[Any]:
    """The tasks that are declared for a queue, or that `using` has named it for so far."""
    tasks = list(_by_queue.get((alias, queue_name), {}).values())
    # A module that is imported again replaces its tasks.
    return [task for task in tasks if getattr(_validated.get(task.module_path), "func", None) is task.func]


def find_task(path: str) -> Any:
    """Return the task, importing its module if that is safe. Raises: UnknownTask, or the import's error."""
    module, _, name = path.rpartition(".")
    if module in sys.modules or _declares(module, name):
        import_module(module)  # Also waits for another thread that is importing it.
    if (task := imported_task(path)) is None:
        raise UnknownTask(
            f"{path[:200]!r} is not declared with @task in this worker; deploy the code that has "
            'it, or list its module in OPTIONS["imports"]'
        )
    return task


def imported_task(path: str) -> Any:
    """Return the task, or None unless its module has been imported."""
    module, _, name = path.rpartition(".")
    return _loaded(module, name) or _validated.get(path)


def _loaded(module: str, name: str) -> Any:
    """Return a module's task by name, without running the module's `__getattr__` or a lazy object."""
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return found if issubclass(type(found), base.Task) else None


def _declares(module: str, name: str) -> bool:
    for path in _sources(module):
        for node in ast.walk(ast.parse(path.read_bytes(), path)):
            if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) and node.name == name:
                called = (getattr(each, "func", each) for each in node.decorator_list)
                if any(ast.unparse(each).rpartition(".")[2] == "task" for each in called):
                    return True
    return False


def _sources(module: str) -> Iterator[Path]:
    """Yield the source files that a module may have, without importing its parents, as `find_spec` would."""
    top, *inner = parts = module.split(".")
    spec = None
    with suppress(ValueError):  # It is imported and has no spec, like `__main__`.
        spec = find_spec(top) if all(map(str.isidentifier, parts)) else None
    if spec is None:
        return
    paths = [] if inner or spec.origin is None else [Path(spec.origin)]
    for directory in (spec.submodule_search_locations or ()) if inner else ():
        stem = Path(directory, *inner)
        paths += [stem / "__init__.py", stem.with_suffix(".py")]
    yield from (path for path in paths if path.suffix == ".py" and path.is_file())
