"""Finds what a value has lost on its way through JSON.

`==` alone would miss a lost time zone or a field that is not compared, and would refuse NaN.
"""

from datetime import datetime, time
from enum import Enum
from typing import Any

import msgspec

from raftq.jobs.values.hints import Hint
from raftq.jobs.values.kinds import JSON_SCALARS, WRITTEN_AS_TEXT, fields_of, is_model, is_record
from raftq.jobs.values.models import UNSET_KEY
from raftq.jobs.values.reading import read
from raftq.jobs.values.writing import key_text, write


def check_same(sent: Any, received: Any, *, is_exact: bool = True, path: str = "") -> None:
    """Raises: ValueError, which names the part that differs.

    Without `is_exact`, a value may stay in its JSON form, and a time zone may become an offset.
    """
    subject = f"its field {path[1:]}" if path else "it"
    if path and type(sent) in JSON_SCALARS and sent == received:
        return  # Such as the default in `rate: float = 1`, which a model converts when it is read.
    if not _has_same_type(sent, received, is_in_record=is_exact and bool(path)):
        if is_exact or not _is_readable_form(sent, received):
            raise ValueError(
                f"{subject} would come back as {type(received).__name__}, not {type(sent).__name__}"
            )
        if is_model(type(sent)):  # Its JSON may have asterisks for a secret.
            received = read(received, Hint(type(sent)))
        elif not is_record(type(sent)):
            return
    if is_record(type(sent)):
        state = received if isinstance(received, dict) else _state(received)
        for name, item in _state(sent).items():
            check_same(
                item, state.get(name, msgspec.UNSET), is_exact=is_exact, path=f"{path}.{name}"
            )
    elif isinstance(sent, dict | list | tuple) and len(sent) == len(received):
        for item, other in zip(_parts(sent), _parts(received), strict=True):
            check_same(item, other, is_exact=is_exact, path=path)
    elif is_exact and isinstance(sent, datetime | time) and _zone(sent) != _zone(received):
        raise ValueError(f"{subject} would lose its time zone or its fold, so convert it to UTC")
    elif not _is_equal(sent, received):
        raise ValueError(f"{subject} would not come back equal")


def check_without_annotation(value: Any) -> None:
    """Raises: Exception unless each part would come back under the annotation of its own class."""
    if isinstance(value, dict | list | tuple | set | frozenset):
        for part in _parts(value):
            check_without_annotation(part)
    else:
        check_same(value, read(write(value), Hint(_standard_type(value))))


def check_no_field_dropped(sent: Any, kept: Any) -> None:
    """Compare two JSON forms. Raises: ValueError if the sender's class has a field that ours lacks."""
    if isinstance(sent, dict) and isinstance(kept, dict):
        for name in sorted(sent.keys() - {UNSET_KEY}):
            if name not in kept:
                raise ValueError(f"it has the unknown field {name!r}")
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
        return isinstance(sent, set | frozenset)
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
    """Bytes and sets are left out: their JSON forms would pass for the values themselves."""
    if isinstance(sent, bytes | set | frozenset):
        return False
    if isinstance(sent, int | float | Enum | None) and not isinstance(received, Enum):
        # As a key, a number becomes text.
        return received in (write(sent), key_text(write(sent)))
    if is_record(type(received)):
        return False
    return bool(write(sent, is_exact=False) == write(received, is_exact=False))


def _state(record: Any) -> dict[str, Any]:
    return fields_of(record) | (getattr(record, "__pydantic_private__", None) or {})


def _parts(collection: Any) -> list[Any]:
    return [*collection, *collection.values()] if isinstance(collection, dict) else list(collection)


def _zone(moment: datetime | time) -> object:
    """What decides the offset of this time, and of those that are computed from it."""
    if moment.tzinfo is None:
        return moment.fold
    is_fixed = moment.tzinfo.utcoffset(None) is not None
    return moment.utcoffset(), None if is_fixed else moment.tzinfo


def _is_equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime):  # An ambiguous time is unequal to any time of another zone.
        return bool(sent.isoformat() == received.isoformat())
    are_both_nan = sent != sent and received != received  # noqa: PLR0124
    return bool(are_both_nan or sent == received)
