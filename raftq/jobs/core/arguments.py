"""Compares a call with its task's signature, so that a worker recognizes a job from other code.

During a rolling deploy, such a job waits for a worker of the right version instead of failing.

A decorator may add or remove arguments. So only the outermost signature is checked before the call,
and the signature of a decorated function only after the call has failed without reaching it.
"""

import inspect
import traceback
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from raftq.calls.format import Call
from raftq.calls.seen import argument_names
from raftq.jobs.core.task_options import DeclaredTask
from raftq.worker.loading import signature_of


def misfit_before_call(task: DeclaredTask, call: Call, *, may_lack_arguments: bool) -> str | None:
    """Return why the task would refuse the call's arguments, if that is certain."""
    return _misfit(task.function, task, call, may_lack_arguments=may_lack_arguments)


def misfit_of_order(task: DeclaredTask, call: Call) -> str | None:
    """Return why the call must not run, if one of its arguments would reach the parameter of another.

    Python would accept such a call, and run it with wrong values. A parameter that the sender did not name may
    be a renamed one, so it takes any argument.
    """
    sent_names = argument_names(call)
    if not sent_names:
        return None
    for meant, reached in zip(sent_names, task.argument_names(call), strict=False):
        if meant != reached and reached in sent_names:
            return (
                f"{task.name!r} does not take this call: "
                f"the argument for {meant!r:.200} would reach the parameter {reached!r}"
            )
    return None


def misfit_behind(error: BaseException, task: DeclaredTask, call: Call) -> str | None:
    """Return why a decorated function has refused the call's arguments, if that is what raised `error`."""
    function = inspect.unwrap(task.function)
    code = getattr(function, "__code__", None)
    if not isinstance(error, TypeError) or code is None:
        return None
    # Python names the function when it refuses arguments. A decorator's own bug does not.
    prefix = f"{function.__qualname__}() "
    if not str(error).startswith(prefix) or str(error).startswith(f"{prefix}missing "):
        return None
    if any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__)):
        return None
    return _misfit(function, task, call, may_lack_arguments=True)


def _misfit(
    function: Callable[..., Any], task: DeclaredTask, call: Call, *, may_lack_arguments: bool
) -> str | None:
    positional = len(call.args) + task.takes_context
    problem = _binding_error(function, positional, tuple(call.kwargs), may_lack_arguments)
    return problem and f"{task.name!r} does not take this call: {problem}"


@lru_cache(256)
def _binding_error(
    function: Callable[..., Any], positional: int, keywords: tuple[str, ...], is_partial: bool
) -> str | None:
    """Return why the arguments do not bind. It is cached: only their number and names matter."""
    signature = _own_signature(function)
    if signature is None:
        return None
    bind = signature.bind_partial if is_partial else signature.bind
    try:
        bind(*[None] * positional, **dict.fromkeys(keywords))
    except TypeError as error:
        return str(error)[:200]
    return None


@lru_cache(1024)
def _own_signature(function: Callable[..., Any]) -> inspect.Signature | None:
    """Return the signature, or None if a decorator declares one, which need not be what it accepts."""
    if hasattr(function, "__signature__"):
        return None
    try:
        return signature_of(function, follow_wrapped=False)
    except ValueError:  # Some built-in functions have none.
        return None
