"""Imports the benchmarks' optional packages, those of the extra `bench`, on first use."""

from importlib import import_module
from typing import Any

from raftq.errors import NotInstalled


def library(module: str) -> Any:
    """Import a module. Raises: NotInstalled, with the command that installs it."""
    try:
        return import_module(module)
    except ImportError as error:
        raise NotInstalled(
            f"this benchmark needs {module}, which is not installed: pip install '.[bench]' in a checkout"
        ) from error
