"""Compares a waiting job's arguments with its task's new signature, for the pre-deploy check (`--check`).

It also looks behind decorators, and never calls the task.
"""

import dis
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from raftq.calls.format import Call
from raftq.jobs.checking.deployment import Incompatibility
from raftq.jobs.core.arguments import misfit_before_call, misfit_of_order
from raftq.jobs.core.decorators import CallArguments, innermost_calls
from raftq.jobs.core.task_options import DeclaredTask
from raftq.worker.loading import signature_of

_CHANGING_METHODS: Final = frozenset({"clear", "pop", "setdefault", "update"})
_CHANGING_INSTRUCTIONS: Final = frozenset({"DELETE_SUBSCR", "STORE_SUBSCR"})


def changed_arguments(reason: str) -> Incompatibility:
    remedy = "Accept the old arguments until those jobs have run, and give what is new a default"
    return Incompatibility("problem", "arguments", reason, remedy)


def signature_misfit(task: DeclaredTask, call: Call) -> Incompatibility | None:
    if reason := misfit_before_call(task, call, may_lack_arguments=False):
        return changed_arguments(reason)
    positional = len(call.args) + task.takes_context
    misfit = _misfit_inside(task.function, positional, tuple(call.kwargs))
    return misfit or _moved_parameter(task, call)


def _moved_parameter(task: DeclaredTask, call: Call) -> Incompatibility | None:
    """Find a positional argument that would reach another parameter, although the task still has its own.

    A worker refuses only some of these jobs, and runs the others with wrong values.
    """
    if not isinstance(call.argument_names, list):
        return None
    for meant, reached in zip(call.argument_names, task.argument_names(call), strict=False):
        if meant != reached and meant in _parameter_names(task.function):
            reason = f"the argument for {meant!r} would reach the parameter {reached!r}"
            remedy = "Keep the order of the parameters until those jobs have run, and add new ones at the end"
            return Incompatibility("problem", "arguments", reason, remedy)
    if refusal := misfit_of_order(task, call):
        return changed_arguments(refusal)
    return None


def renamed_parameter(task: DeclaredTask, call: Call) -> Incompatibility | None:
    """Report as "unchecked" a positional argument that would reach a parameter of another name.

    A new name does no harm. But the call cannot tell it from a removed parameter, whose argument goes to the next.
    """
    if not isinstance(call.argument_names, list):
        return None
    for meant, reached in zip(call.argument_names, task.argument_names(call), strict=False):
        if meant != reached:
            reason = f"the argument for {meant!r:.200} would reach the parameter {reached!r}"
            remedy = "Unless that is its new name, keep the old parameter until those jobs have run"
            return Incompatibility("unchecked", "arguments", reason, remedy)
    return None


@lru_cache(1024)
def _parameter_names(function: Callable[..., Any]) -> list[str]:
    return list(signature_of(function, follow_wrapped=True).parameters)


@lru_cache(1024)
def _misfit_inside(
    function: Callable[..., Any], positional: int, keywords: tuple[str, ...]
) -> Incompatibility | None:
    """Check the calls that the decorators may make. A guess is reported as "unchecked", and fails no deploy."""
    given = CallArguments(tuple(object() for _ in range(positional)), dict.fromkeys(keywords))
    try:
        errors = [_binding_error(*each) for each in innermost_calls(function, given)]
    except TypeError as error:
        return changed_arguments(f"a decorator does not take this call: {error}")
    except ValueError:  # Some built-in functions have no signature.
        return None
    if not errors or not all(errors):
        return None
    reason = f"its function does not take this call: {errors[0]}"
    if len(errors) > 1 or _may_change_keywords(function):
        return Incompatibility(
            "unchecked", "arguments", f"unless a decorator changes the arguments, {reason}"
        )
    return changed_arguments(reason)


def _binding_error(function: Callable[..., Any], call: CallArguments) -> str | None:
    try:
        signature_of(function, follow_wrapped=False).bind(*call.args, **call.kwargs)
    except TypeError as error:
        return str(error)[:200]
    return None


def _may_change_keywords(function: Any) -> bool:
    """Whether some wrapper changes a dict, as by `kwargs.pop("tenant")`, or has no code to look at."""
    if not hasattr(function, "__wrapped__"):
        return False
    code = getattr(function, "__code__", None)
    if code is None or not _CHANGING_METHODS.isdisjoint(code.co_names):
        return True
    if any(each.opname in _CHANGING_INSTRUCTIONS for each in dis.get_instructions(code)):
        return True
    return _may_change_keywords(function.__wrapped__)
