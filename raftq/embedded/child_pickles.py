"""Pickles a node's options for its child process, which may run an earlier release after a rollback in place."""

import io
import pickle
from pkgutil import resolve_name
from typing import Any

from raftq.compat import released_path


class _ReleasedNames(pickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        if isinstance(value, type) and (path := released_path(value.__module__)) != value.__module__:
            return resolve_name, (f"{path}:{value.__qualname__}",)
        return NotImplemented


def pickled_for_child(value: object) -> bytes:
    """Name each class by a path that every release can import."""
    buffer = io.BytesIO()
    _ReleasedNames(buffer).dump(value)
    return buffer.getvalue()
