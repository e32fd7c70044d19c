"""Decides whether this version of a task takes a stored call, and with which values.

Workers, the pre-deploy check and the senders of unique jobs all ask `judge_call`, so they cannot disagree.
Its rules are frozen (decision 0069):

1. A call waits for another worker if Python would refuse its arguments, or if a typed value would change.
2. It also waits if a positional argument would reach another parameter, and one of the two parameters is in both
   versions of the task. Python would run such a call with wrong values.
3. Any other call runs. If the old parameter is gone and the other one is new, that counts as a new name.

A decorator may add or remove arguments. So only the outermost signature is checked before the call,
and the signature of a decorated function only after the call has failed without reaching it.
"""

import inspect
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

from raftq.errors import InvalidCall
from raftq.jobs.calls.format import Call, other_parameters
from raftq.jobs.calls.seen import argument_names
from raftq.jobs.core.binding import InnerRefusal, binding_error, refusal_inside
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.typed_calls import InvalidValue, read_arguments
from raftq.jobs.core.typed_calls import undescribed_class as undescribed_class  # noqa: PLC0414
from raftq.jobs.values.value_free import hiding_values, with_value_free


class CallVerdict(NamedTuple):
    """What a worker does with a call."""

    call: Call
    """The call with the values that its sender passed, unless there is a `refusal`."""
    wait_reason: str | None = None
    """Why the job is left to another worker, until `unknown_task_timeout`."""
    refusal: InvalidCall | None = None
    """The error with which the job fails once it does not wait. Without one, the task is then called."""

    def accepted_call(self) -> Call:
        """Return the call to make. Raises: InvalidCall."""
        if self.refusal is not None:
            raise self.refusal
        return self.call


def judge_call(
    task: DeclaredTask,
    call: Call,
    *,
    annotated: Sequence[Callable[..., Any]] = (),
    may_lack_arguments: bool = False,
    is_encrypted: Callable[[], bool] = lambda: False,
) -> CallVerdict:
    """Apply the rules. The annotations of the `annotated` functions convert values; Django's tasks have none."""
    unbound = misfit_before_call(task, call, may_lack_arguments=may_lack_arguments)
    try:
        read = hiding_values(partial(_read, task, call, annotated), is_encrypted=is_encrypted)
    except InvalidValue as error:  # Its class has not changed, so another worker would not help.
        return CallVerdict(call, unbound, error)
    except InvalidCall as error:
        return CallVerdict(call, unbound or str(error), error)
    return CallVerdict(read, unbound)


def _read(task: DeclaredTask, call: Call, annotated: Sequence[Callable[..., Any]]) -> Call:
    if problem := misfit_of_order(task, call):
        raise with_value_free(InvalidCall(problem), problem)
    if annotated and (call.typed_arguments or call.hinted_arguments):
        return read_arguments(call, annotated)
    return call


def misfit_before_call(task: DeclaredTask, call: Call, *, may_lack_arguments: bool) -> str | None:
    """Return why the task would refuse the call's arguments, if that is certain."""
    return _misfit(task.function, task, call, may_lack_arguments=may_lack_arguments)


class ChangedParameter(NamedTuple):
    """The parameter of a positional argument in its sender's code, and the other one that it reaches here."""

    meant: str
    reached: str

    def __str__(self) -> str:
        return f"the argument for {self.meant!r:.200} would reach the parameter {self.reached!r}"


def changed_parameters(task: DeclaredTask, call: Call) -> Iterator[ChangedParameter]:
    """Compare the positional arguments whose parameters are known on both sides."""
    meant = argument_names(call)
    if unnamed := len(call.args) - len(meant):
        collector = [name for name in other_parameters(call) if name.startswith("*")][:1]
        meant += collector * unnamed
    if meant:
        for sent_name, own_name in zip(meant, task.parameters_reached(call), strict=False):
            if sent_name != own_name:
                yield ChangedParameter(sent_name, own_name)


def misfit_of_order(task: DeclaredTask, call: Call) -> str | None:
    """Return why the call must not run, if one of its arguments would reach the parameter of another (rule 2)."""
    for change in changed_parameters(task, call):
        is_moved = change.meant in task.parameter_names
        is_displaced = change.reached in (*argument_names(call), *other_parameters(call))
        if is_moved or is_displaced:
            return f"{task.name!r} does not take this call: {change}"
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


def foreseen_behind(task: DeclaredTask, call: Call) -> InnerRefusal | None:
    """Foresee that a decorated function will refuse the call, which a worker learns only by making it."""
    return refusal_inside(task.function, len(call.args) + task.takes_context, tuple(call.kwargs))


def _misfit(function: Callable[..., Any], task: DeclaredTask, call: Call, *, may_lack_arguments: bool) -> str | None:
    positional = len(call.args) + task.takes_context
    problem = _certain_error(function, positional, tuple(call.kwargs), may_lack_arguments)
    return problem and f"{task.name!r} does not take this call: {problem}"


@lru_cache(1024)
def _certain_error(
    function: Callable[..., Any], positional: int, keywords: tuple[str, ...], is_partial: bool
) -> str | None:
    """Return why the arguments do not bind. It is cached: only their number and names matter."""
    # A signature that a decorator declares need not be what it accepts.
    if hasattr(function, "__signature__"):
        return None
    return binding_error(function, positional, keywords, is_partial=is_partial)
