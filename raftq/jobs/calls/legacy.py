"""Reads the calls that earlier releases have stored."""

from typing import Final

_TYPED_SUFFIX: Final = " (typed arguments)"
_EXTENDED_SUFFIX: Final = " (extended)"


def without_suffixes(task: str, *, is_extended: bool) -> str:
    """Return the task of a call with typed arguments. Releases 0.7.0 to 0.9.0 append these to its name."""
    return task.removesuffix(_EXTENDED_SUFFIX + _TYPED_SUFFIX if is_extended else _TYPED_SUFFIX)
