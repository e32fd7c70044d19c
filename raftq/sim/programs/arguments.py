"""Overwrites a call's mutable arguments at the first moment at which a program could reuse them."""

import types
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, Final, TypeVar

Result = TypeVar("Result")

_WRONG_NUMBER: Final = 999_999


@types.coroutine
def overwriting(
    method: Callable[..., Coroutine[Any, Any, Result]], *arguments: object, **options: object
) -> Generator[Any, None, Result]:
    """Await the method, and overwrite its arguments as soon as it has ended or first suspended.

    A callback would come too late: a task that the call has started could copy the arguments before it.
    """
    call = method(*arguments, **options)
    given = [*arguments, *options.values()]
    resume: Callable[[], object] = partial(call.send, None)
    while True:
        try:
            awaited = resume()
        except StopIteration as end:
            result: Result = end.value
            return result
        finally:
            while given:
                _overwrite(given.pop())
        try:
            yield awaited
        except BaseException as error:
            resume = partial(call.throw, error)
        else:
            resume = partial(call.send, None)


def _overwrite(value: object) -> None:
    """Put in wrong values of valid types, which the client would store instead of refusing them."""
    if isinstance(value, (bytearray, memoryview)):
        value[:] = b"!" * len(value)
    elif isinstance(value, dict):
        for name, old in value.items():
            value[name] = "overwritten" if isinstance(old, str) else _WRONG_NUMBER
    elif isinstance(value, list):
        for item in value:
            _overwrite(item)
        value[:] = value[-1:] * len(value)
