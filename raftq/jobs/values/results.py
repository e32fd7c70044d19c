"""Writes the return value of a task. The work is done by then, so it refuses less than `enqueue` does."""

import re
from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import Any, Final, NamedTuple

from raftq.jobs.values.comparing import check_same
from raftq.jobs.values.hints import Hint
from raftq.jobs.values.kinds import PLAIN, TYPED, kind_of
from raftq.jobs.values.reading import read
from raftq.jobs.values.writing import write

_PLAIN_KEYS: Final = (str, int, float, NoneType)
"""In a result, `json` makes text of these."""

_PLAIN_WORDS: Final = frozenset({
    "class", "typing", "Any", "Optional", "None", "object", "str", "int", "float", "bool", "list", "dict",
})  # fmt: skip


class WrittenResult(NamedTuple):
    """The JSON form of a return value, and whether its reader converts it."""

    data: Any
    is_typed: bool
    misfit: Exception | None = None
    """Why the annotation could not bring the value back, so that it stays in its JSON form."""


@lru_cache(1024)
def may_name_class(hint: Hint) -> bool:
    """Whether a result is worth searching for enums. It evaluates nothing, so it imports nothing."""
    return not _PLAIN_WORDS.issuperset(re.findall(r"\w+", str(hint.annotation)))


def write_result(value: Any, hint: Hint) -> WrittenResult:
    """Raises: Exception if JSON would lose a part of the value."""
    kind = kind_of(value, key_types=_PLAIN_KEYS)
    if kind == PLAIN:
        return WrittenResult(value, is_typed=False)
    # The shorter form comes first, because a reader without the task sees it as it is.
    for is_exact in (False, True):
        with suppress(Exception):
            data = write(value, is_exact=is_exact)
            received = read(data, hint)
            check_same(value, received)
            if kind == TYPED or kind_of(received, key_types=_PLAIN_KEYS) != PLAIN:
                return WrittenResult(data, is_typed=True)
    if kind != TYPED:
        return WrittenResult(value, is_typed=False)
    data = write(value, is_exact=False)
    try:
        check_same(value, read(data, hint), is_exact=False)
    except Exception as misfit:  # Such as a database's `Decimal` under `-> float`.
        check_same(value, data, is_exact=False)
        return WrittenResult(data, is_typed=False, misfit=misfit)
    return WrittenResult(data, is_typed=True)
