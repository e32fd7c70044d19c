"""Decides whether this version of a task takes a stored call, and with which values.

Workers, the pre-deploy check and the senders of unique jobs all ask `judge_call`, so they cannot disagree.
A call waits for another worker (decision 0089) if:

1. Python would refuse its arguments, or a typed value would change.
2. A positional argument would reach a parameter of another name. A call without names runs by position.

A decorator may add or remove arguments. So only the outermost signature is checked before the call,
and the signature of a decorated function only after the call has failed without reaching it.
"""

import inspect
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile, zip_longest
from typing import Any, NamedTuple

from raftq.errors import InvalidCall
from raftq.jobs.calls.format import Call, argument_names, joint_digest, other_parameters
from raftq.jobs.core.binding import Reading, TaskParameters, binding_error, is_collector
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.typed_calls import InvalidValue, read_arguments, with_classes_listed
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
    if problem := misfit_of_names(task, call):
        raise with_value_free(InvalidCall(problem), problem)
    if annotated and call.is_foreign:
        call = with_classes_listed(call, annotated)
    if annotated and (call.typed_arguments or call.hinted_arguments):
        return read_arguments(call, annotated)
    return call


def misfit_before_call(task: DeclaredTask, call: Call, *, may_lack_arguments: bool) -> str | None:
    """Return why the task would refuse the call's arguments, if that is certain."""
    return _misfit(task.function, task, call, may_lack_arguments=may_lack_arguments)


def misfit_of_names(task: DeclaredTask, call: Call) -> str | None:
    """Return why the call must not run, if an argument could reach a parameter of another name (rule 2)."""
    problem = call.args and _other_name(task.parameters, call)
    return f"{task.name!r} does not take this call: {problem}" if problem else None


def _other_name(own: TaskParameters, call: Call) -> str | None:
    if call.names is not None:
        return _other_digest(own, call)
    meant, others = tuple(argument_names(call)), _listed(own, call)
    if not meant and others and not is_collector(others[0]):
        return _other_order(own, call)
    meant += tuple(filter(is_collector, others))[:1] * (len(call.args) - len(meant))
    readings = own.readings(len(call.args), tuple(call.kwargs))
    if any(each.names[: len(meant)] == meant and _was_supplied(own, each, call) for each in readings):
        return None
    for name, reached in zip_longest(meant, readings[0].names):
        if name != reached:
            target = "no parameter" if reached is None else f"the parameter {reached!r}"
            return f"the argument for {name!r:.200} would reach {target}"
    return None


def _other_digest(own: TaskParameters, call: Call) -> str | None:
    """Judge a call that has only a digest of its parameters."""
    fitting = [own.positional[:count] for count in range(1, len(own.positional) + 1)]
    for reading in own.readings(len(call.args), tuple(call.kwargs)):
        if _was_supplied(own, reading, call):
            fitting.append(tuple(dict.fromkeys(reading.names)))  # The digest has a "*rest" once.
    if any(joint_digest(names) == call.names for names in fitting):
        return None
    return f"its arguments are for other parameters than {own.positional!r}"


def _listed(own: TaskParameters, call: Call) -> tuple[str, ...]:
    """Return the sender's parameters. Earlier releases also list that of the context."""
    names = other_parameters(call)
    return names[1:] if names[:1] == (own.context_name,) else names


def _other_order(own: TaskParameters, call: Call) -> str | None:
    """Judge a call that lists all parameters that its arguments may reach, since a decorator has hidden which."""
    listed = tuple(takewhile(lambda name: name not in call.kwargs, _listed(own, call)))
    if own.positional[: len(listed)] == listed:
        return None
    return f"its arguments are for the parameters {listed!r:.200}, and would reach {own.positional!r}"


def _was_supplied(own: TaskParameters, reading: Reading, call: Call) -> bool:
    """Whether a decorator is known to fill those that a reading skips. Otherwise a deploy has put them there.

    Only earlier releases name the arguments behind such a decorator. If they list parameters, they list these first.
    """
    listed = _listed(own, call)[: len(reading.supplied)]
    is_listed = call.other_parameters is None or listed == reading.supplied
    # If a decorator fills only the first of several, Python must refuse the call for lack of the last argument.
    last = reading.names[-1:] if len(reading.supplied) > 1 else ()
    return is_listed and all(map(own.is_required, reading.supplied + last))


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


class InnerRefusal(NamedTuple):
    """Why a call would fail inside its task's decorators."""

    reason: str
    is_change: bool
    """Whether the sender's function was different in this. Otherwise a decorator may see to it."""


def foreseen_behind(task: DeclaredTask, call: Call) -> InnerRefusal | None:
    """Foresee that a decorated function will refuse the call, which a worker learns only by making it."""
    own = task.parameters
    if not own.is_decorated:
        return None
    known = {*argument_names(call), *other_parameters(call)}
    has_list = call.other_parameters is not None
    if unknown := [keyword for keyword in call.kwargs if not own.takes_keyword(keyword)]:
        is_change = not has_list or not known.isdisjoint(unknown)
        return InnerRefusal(f"its function takes no argument {unknown[0]!r:.200}", is_change)
    if len(own.readings(len(call.args), tuple(call.kwargs))[0].names) < len(call.args):
        return InnerRefusal("its function takes fewer arguments", is_change=False)
    given = {*call.kwargs, *(known if has_list else own.positional[: len(call.args)])}
    # A call whose names are in doubt lists only those keyword-only parameters that it passes.
    compared = own.positional if call.args and not call.argument_names else own.by_name
    if missing := [name for name in compared if own.is_required(name) and name not in given]:
        return InnerRefusal(f"its function needs the argument {missing[0]!r}", is_change=has_list)
    return None


def _misfit(function: Callable[..., Any], task: DeclaredTask, call: Call, *, may_lack_arguments: bool) -> str | None:
    positional = len(call.args) + task.takes_context
    problem = binding_error(function, positional, tuple(call.kwargs), is_partial=may_lack_arguments)
    return problem and f"{task.name!r} does not take this call: {problem}"
