"""Converts a task's return value to JSON and back, using its return annotation.

The work is done by then, so this accepts lossy values that `enqueue` would refuse as arguments. A shape is a
JSON description of the annotation, stored so that a reader with changed types can still interpret the value.
"""

from contextlib import suppress
from itertools import product
from typing import Any, NamedTuple

import msgspec

from raftq.jobs.values.comparing import check_same
from raftq.jobs.values.hints import ANY, TypeHint
from raftq.jobs.values.kinds import PLAIN, TYPED, kind_of
from raftq.jobs.values.reading import read
from raftq.jobs.values.refusals import UNDESCRIBED, Misfit
from raftq.jobs.values.sent_shapes import shape_to_send
from raftq.jobs.values.shapes import Shape, local_shape
from raftq.jobs.values.translating import is_unchanged, read_changed
from raftq.jobs.values.writing import write


class WrittenResult(NamedTuple):
    """The JSON form of a return value."""

    data: Any
    shape: dict[str, Any] | None = None
    """None if its reader does not convert it."""
    misfit: Exception | None = None
    """Why the annotation could not bring the value back, so that it stays in its JSON form."""


def write_result(value: Any, hint: TypeHint) -> WrittenResult:
    """Write a result in the first form that survives a round trip. Raises: Exception if each loses a part."""
    kind = kind_of(value)
    if kind == PLAIN:
        return WrittenResult(value)
    # The shorter form comes first, because a reader without the task sees it as it is.
    for is_extended, is_exact in product((False, True), repeat=2):
        with suppress(Exception):
            data = write(value, is_exact=is_exact, is_extended=is_extended)
            received = read(data, hint, is_extended=is_extended)
            check_same(value, received)
            if kind == TYPED or kind_of(received) != PLAIN:
                return WrittenResult(data, shape_to_send(data, [hint], is_extended=is_extended))
    if kind != TYPED:
        return WrittenResult(value)
    misfits = []
    for is_extended in (False, True):
        try:
            data = write(value, is_exact=False, is_extended=is_extended)
            check_same(value, read(data, hint, is_extended=is_extended), is_exact=False)
            return WrittenResult(data, shape_to_send(data, [hint], is_extended=is_extended))
        except Exception as misfit:  # Such as a database's `Decimal` under `-> float`.
            misfits.append(misfit)
    try:
        data = write(value, is_exact=False)
    except Misfit:
        data = write(value, is_exact=False, is_extended=True)
    check_same(value, data, is_exact=False)
    return WrittenResult(data, misfit=misfits[-1])


def read_result(data: Any, shape: dict[str, Any] | None, hint: TypeHint) -> Any:
    """Decode a typed result. A stored one may have no shape. Raises: Exception if it does not fit."""
    if shape is None:
        return read(data, hint)
    if shape.keys() == {"digest"}:
        is_same = shape["digest"] == local_shape([hint], is_extended=False).shape.digest
        if not is_same and hint != ANY:
            raise Misfit(UNDESCRIBED)
        return read(data, hint)
    sent = msgspec.convert(shape, Shape)
    if is_unchanged(sent, [hint]):
        return read(data, hint, is_extended=sent.is_extended)
    return read_changed(data, sent, [hint], is_result=True)
