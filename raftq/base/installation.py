"""Notices that raftq's files were replaced under a running process, and asks for a restart.

A late import or a new child process would otherwise mix two releases. A parent calls `require_own_files` before
it starts a child. It also tells the child its version, for `require_own_parent`: the files may change in between,
or the parent may be of a release that does not check.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from typing import Final

from raftq.errors import UnsupportedVersion
from raftq.version import VERSION


def _find_version() -> ModuleSpec | None:
    return PathFinder.find_spec("raftq.version", sys.modules["raftq"].__path__)


_IS_BUNDLED: Final = _find_version() is None
"""A bundled program has no files that could be replaced."""

LATE_MODULES: Final[list[str]] = []
"""Modules that a loaded package imports on first use. A node imports them before it starts in this process, because
an import would stall its event loop."""


def installed_version() -> str | None:
    """Return the version of the files that an import would read now, or None if they are gone."""
    if _IS_BUNDLED:
        return VERSION
    spec = _find_version()
    if spec is None or spec.loader is None:
        return None
    module = module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except FileNotFoundError:
        return None
    return getattr(module, "VERSION", None)  # An installer may not have filled the file yet.


def _replaced(installed: str | None) -> str:
    change = "removed" if installed is None else f"replaced by {installed}"
    return f"raftq {VERSION} was {change} while this process was running"


def require_own_files() -> None:
    """Refuse to start a child process from another release's files. Raises: UnsupportedVersion."""
    installed = installed_version()
    if installed != VERSION:
        raise UnsupportedVersion(f"{_replaced(installed)}; restart the process")


def require_own_parent(parent_version: str | None) -> None:
    """In a child process, refuse to serve a parent of another release. Raises: UnsupportedVersion."""
    if parent_version != VERSION:
        raise UnsupportedVersion(
            f"raftq {VERSION} was installed while the parent process was running another release; restart that process"
        )


def require_own_client(package: str) -> None:
    """Refuse to load the client, or a package that uses it, from another release's files. Raises: ImportError.

    The files of one release call this function of the other, so it keeps its name.
    """
    installed = installed_version()
    if installed != VERSION:
        raise ImportError(f"{_replaced(installed)}, so it cannot load {package}; restart the process", name=package)
