"""Notices that the package was replaced under a running process, whose next imports would mix two releases."""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

from raftq.version import VERSION


def installed_version() -> str:
    """Return the version of the files that an import would read now."""
    spec = PathFinder.find_spec("raftq.version", sys.modules["raftq"].__path__)
    if spec is None or spec.loader is None:  # A bundled program has no such files.
        return VERSION
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return str(module.VERSION)


def require_own_client(package: str) -> None:
    """Refuse to load a package on top of another release's client. Raises: ImportError."""
    if "raftq.client.client" not in sys.modules:
        return
    installed = installed_version()
    # Releases up to 0.8.0 do not record it.
    loaded = getattr(sys.modules["raftq.client"], "LOADED_VERSION", VERSION)
    if loaded != installed:
        raise ImportError(
            f"raftq {installed} was installed after this process had loaded the client of {loaded}, "
            f"so it cannot load {package}; restart the process",
            name=package,
        )
