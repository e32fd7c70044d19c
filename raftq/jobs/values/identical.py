"""The fast path of `comparing.py`: recognizes that a task's values have survived JSON unchanged, as most do.

It compares one field of all rows at a time, so that the loops run inside the interpreter.
"""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import chain
from operator import attrgetter
from typing import Any, Final
from uuid import UUID

from raftq.jobs.values.kinds import JSON_SCALARS, field_names, is_model, is_path_or_url, is_record

_TOLD_BY_EQUALITY: Final = JSON_SCALARS | {Decimal, date, timedelta, bytes, set, frozenset}
_ZONE: Final = attrgetter("tzinfo", "fold")
_MODEL_STATE: Final = ("__pydantic_extra__", "__pydantic_private__")


def are_identical(sent: list[Any], received: list[Any]) -> bool:
    """Return True if each pair surely has the same contents. False only means that a full comparison is needed."""
    classes = list(map(type, sent))
    distinct = set(classes)
    if classes != list(map(type, received)):
        return False
    if distinct <= _TOLD_BY_EQUALITY:
        return sent == received
    if len(distinct) == 1:
        return _are_identical_instances(classes[0], sent, received)
    return all(
        are_identical([each for each in sent if type(each) is cls], [each for each in received if type(each) is cls])
        for cls in distinct
    )


def _are_identical_instances(cls: type, sent: list[Any], received: list[Any]) -> bool:
    if cls is UUID:  # Its own `==` is slow.
        return [each.int for each in sent] == [each.int for each in received]
    if cls is datetime or cls is time:
        return sent == received and list(map(_ZONE, sent)) == list(map(_ZONE, received))
    if issubclass(cls, Enum) or is_path_or_url(cls):
        return sent == received
    if is_record(cls):
        names = field_names(cls) + (_MODEL_STATE if is_model(cls) else ())
        for field in map(attrgetter, names):
            if not are_identical(list(map(field, sent)), list(map(field, received))):
                return False
        return True
    if not issubclass(cls, (list, tuple, dict)) or list(map(len, sent)) != list(map(len, received)):
        return False
    if issubclass(cls, dict) and not are_identical(_values(sent), _values(received)):
        return False
    return are_identical(list(chain.from_iterable(sent)), list(chain.from_iterable(received)))


def _values(dicts: list[dict[Any, Any]]) -> list[Any]:
    return list(chain.from_iterable(map(dict.values, dicts)))
