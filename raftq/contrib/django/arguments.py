"""Recognizes a call with an argument that only a newer version of its task takes.

A call that merely lacks an argument is most likely a bug of its caller, so it fails without waiting.
A decorator may add or remove arguments. So only the outermost signature is checked before the call,
and the signature of a decorated function only after the call has failed without reaching it.
"""

import inspect
import traceback
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from raftq.contrib.django.messages import Call


def misfit_before_call(task: Any, call: Call) -> str | None:
    """Why the task would refuse one of the call's arguments, if that is certain."""
    return _misfit(task.func, task, call)


def misfit_behind(error: BaseException, task: Any, call: Call) -> str | None:
    """Why a decorated task has refused one of the call's arguments, if that is what raised `error`."""
    function = inspect.unwrap(task.func)
    code = getattr(function, "__code__", None)
    if not isinstance(error, TypeError) or code is None:
        return None
    # Python names the function when it refuses arguments. A decorator's own bug does not.
    prefix = f"{function.__qualname__}() "
    if not str(error).startswith(prefix) or str(error).startswith(f"{prefix}missing "):
        return None
    if any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__)):
        return None
    return _misfit(function, task, call)


def _misfit(function: Callable[..., Any], task: Any, call: Call) -> str | None:
    signature = _own_signature(function)
    if signature is None:
        return None
    context = [None] if task.takes_context else []
    try:
        signature.bind_partial(*context, *call.args, **call.kwargs)
    except TypeError as error:
        return f"{task.module_path!r} does not take this call in this worker: {str(error)[:200]}"
    return None


@lru_cache(1024)
def _own_signature(function: Callable[..., Any]) -> inspect.Signature | None:
    """None if a decorator has declared a signature, which need not be the one that it accepts."""
    if hasattr(function, "__signature__"):
        return None
    return inspect.signature(function, follow_wrapped=False)
