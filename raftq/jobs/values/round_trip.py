"""Checks that a task's argument or result survives a round trip through JSON, and names the part that does not.

The sender runs this check, so that a lossy value is refused at `enqueue`. `==` alone would miss a lost time zone
or a field that is not compared, and would refuse NaN.

Most values survive unchanged. A fast path recognizes those by comparing one field of all rows at a time, so that the
loops run inside the interpreter.
"""

from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import chain
from operator import attrgetter
from types import GenericAlias
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from raftq.jobs.values import misfits
from raftq.jobs.values.from_json import read
from raftq.jobs.values.hints import TypeHint
from raftq.jobs.values.misfits import Misfit, is_secret
from raftq.jobs.values.pydantic_models import UNSET_KEY, serialized_fields, withheld_fields
from raftq.jobs.values.to_json import key_text, write
from raftq.jobs.values.value_kinds import (
    JSON_SCALARS,
    PLAIN,
    WRITTEN_AS_TEXT,
    field_names,
    fields_of,
    is_model,
    is_path_or_url,
    is_record,
    kind_of,
)

_TOLD_BY_EQUALITY: Final = JSON_SCALARS | {Decimal, date, timedelta, bytes, set, frozenset}
_ZONE: Final = attrgetter("tzinfo", "fold")
_MODEL_STATE: Final = ("__pydantic_extra__", "__pydantic_private__")

_ROUNDED: Final = (datetime, time, timedelta, Decimal, float)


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


class _ComparedPart(NamedTuple):
    """A part of a value, and how it is compared."""

    is_exact: bool
    path: str = ""
    is_serialized: bool = False
    """Whether the application's own serializer writes this part."""
    is_withheld: bool = False
    """Whether this part is in an excluded or private field."""

    def field(self, cls: Any, name: str) -> "_ComparedPart":
        is_serialized, is_withheld = self.is_serialized, self.is_withheld
        if is_model(cls):
            is_serialized |= name in serialized_fields(cls)
            is_withheld |= name in withheld_fields(cls)
        return _ComparedPart(self.is_exact, f"{self.path}.{name}", is_serialized, is_withheld)

    def misfit(self, problem: str, advice: str) -> Misfit:
        subject = f"its field {self.path[1:]}" if self.path else "it"
        return Misfit(f"{subject} {problem}", misfits.LOAD_IN_TASK if self.is_withheld else advice)


def check_same(sent: Any, received: Any, *, is_exact: bool = True) -> None:
    """Compare a value with what has come back. Raises: Misfit, which names the part that differs.

    Without `is_exact`, a value may stay in its JSON form, a time zone may become an offset, and a
    model's serializer may round a field.
    """
    with suppress(RecursionError, ArithmeticError):
        if are_identical([sent], [received]):
            return
    _compare(sent, received, _ComparedPart(is_exact))


def _compare(sent: Any, received: Any, part: _ComparedPart) -> None:
    is_exact = part.is_exact
    if part.path and type(sent) in JSON_SCALARS and sent == received:
        return  # Such as the default in `rate: float = 1`, which a model converts when it is read.
    if not _has_same_type(sent, received, is_in_record=is_exact and bool(part.path)):
        if is_exact or not _is_readable_form(sent, received):
            problem = f"would come back as {type(received).__name__}, not {type(sent).__name__}"
            raise part.misfit(problem, _advice_on_type(sent, received))
        if is_model(type(sent)):  # Its JSON may have asterisks for a secret.
            received = _model_read_back(sent)
        elif not is_record(type(sent)):
            return
    if is_record(type(sent)):
        state = received if isinstance(received, dict) else _state(received)
        for name, item in _state(sent).items():
            _compare(item, state.get(name, msgspec.UNSET), part.field(type(sent), name))
    elif isinstance(sent, (dict, list, tuple)) and len(sent) == len(received):
        for item, other in zip(_parts(sent), _parts(received), strict=True):
            _compare(item, other, part)
    elif is_exact and isinstance(sent, (datetime, time)) and _zone(sent) != _zone(received):
        raise part.misfit("would lose its time zone or its fold", misfits.USE_UTC)
    elif not _is_equal(sent, received):
        may_be_rounded = part.is_serialized and not part.is_withheld and isinstance(sent, _ROUNDED)
        if is_exact or not may_be_rounded:
            advice = misfits.LOAD_IN_TASK if is_secret(type(sent)) else misfits.KEEP_UNCHANGED
            raise part.misfit("would not come back equal", advice)


def _advice_on_type(sent: Any, received: Any) -> str:
    if is_secret(type(sent)):
        return misfits.LOAD_IN_TASK
    return misfits.ANNOTATE if kind_of(received) == PLAIN else misfits.TELL_APART


def _model_read_back(model: Any) -> Any:
    """Write a pydantic model as JSON and read it back with its own class, in the first format that works."""
    hint = TypeHint(type(model))
    with suppress(Exception):
        received = read(write(model, is_exact=False), hint)
        check_same(model, received, is_exact=False)
        return received
    return read(write(model, is_extended=True), hint, is_extended=True)


def check_without_annotation(value: Any, *, is_extended: bool) -> None:
    """Check that each part would survive under the annotation of its own class. Raises: Exception."""
    for cls, parts in _parts_by_class(value, {}).items():
        data = write(parts, is_extended=is_extended)
        check_same(parts, read(data, TypeHint(GenericAlias(list, cls)), is_extended=is_extended))


def _parts_by_class(value: Any, found: dict[type, list[Any]]) -> dict[type, list[Any]]:
    if isinstance(value, (dict, list, tuple, set, frozenset)):
        for part in _parts(value):
            _parts_by_class(part, found)
    elif type(value) not in JSON_SCALARS:
        found.setdefault(_standard_type(value), []).append(value)
    return found


def check_no_field_dropped(sent: Any, kept: Any) -> None:
    """Compare two JSON forms. Raises: ValueError if the sender's class has a field that ours lacks."""
    if isinstance(sent, dict) and isinstance(kept, dict):
        for name in sorted(key for key in sent if isinstance(key, str) and key != UNSET_KEY):
            if name not in kept:
                raise Misfit(f"it has the unknown field {name!r}")
            check_no_field_dropped(sent[name], kept[name])
    elif isinstance(sent, list) and isinstance(kept, list):
        for item, other in zip(sent, kept, strict=False):
            check_no_field_dropped(item, other)


def _has_same_type(sent: Any, received: Any, *, is_in_record: bool) -> bool:
    cls = type(received)
    if cls in JSON_SCALARS or cls is dict or cls is tuple:
        return isinstance(sent, cls)
    if cls is list:  # A tuple arrives as a list, but that would make a record unequal.
        return isinstance(sent, list if is_in_record else list | tuple)
    if cls is set or cls is frozenset:
        return isinstance(sent, (set, frozenset))
    # pydantic makes `Page[int]` a subclass of `Page`, and their instances are equal.
    generic = getattr(cls, "__pydantic_generic_metadata__", {}).get("origin")
    return type(sent) in (cls, generic) or _standard_type(sent) is cls


def _standard_type(value: object) -> type:
    """The class of a value, or its standard base if it has no attributes of its own.

    Libraries such as asyncpg return UUIDs and times as subclasses.
    """
    if not getattr(value, "__dict__", None):
        for base in (datetime, *WRITTEN_AS_TEXT):  # A `datetime` is also a `date`.
            if isinstance(value, base):
                return base
    return type(value)


def _is_readable_form(sent: Any, received: Any) -> bool:
    """Return whether `received` is the JSON form of `sent`.

    Bytes and sets never count, because their JSON forms would pass for the values themselves.
    """
    if isinstance(sent, (bytes, set, frozenset)):
        return False
    if isinstance(sent, int | float | Enum | None) and not isinstance(received, Enum):
        # As a key, a number becomes text.
        return received in (write(sent), key_text(write(sent)))
    if is_record(type(received)):
        return False
    for is_extended in (False, True):
        with suppress(Misfit):
            sent_data, received_data = write([sent, received], is_exact=False, is_extended=is_extended)
            if sent_data == received_data:
                return True
    return False


def _state(record: Any) -> dict[str, Any]:
    return fields_of(record) | (getattr(record, "__pydantic_private__", None) or {})


def _parts(collection: Any) -> list[Any]:
    return [*collection, *collection.values()] if isinstance(collection, dict) else list(collection)


def _zone(value: datetime | time) -> object:
    """What decides the offset of this time, and of those that are computed from it."""
    if value.tzinfo is None:
        return value.fold
    is_fixed = value.tzinfo.utcoffset(None) is not None
    return value.utcoffset(), None if is_fixed else value.tzinfo


def _is_equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime):  # An ambiguous time is unequal to any time of another zone.
        return bool(sent.isoformat() == received.isoformat())
    are_both_nan = sent != sent and received != received  # noqa: PLR0124
    return bool(are_both_nan or sent == received)
