"""Follows a call's arguments through a task's decorators, without running them.

`binding.py` uses it to learn which parameter each argument of a call reaches.
Signatures cannot tell a decorator that passes its arguments on from one that puts a database session
before them. So this module reads how each wrapper's source calls the function inside. Where that is
unclear, it returns every plausible call.
"""

import ast
import dis
import inspect
import linecache
from abc import ABCMeta
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from itertools import pairwise
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple

from raftq.worker.loading import signature_of

SUPPLIED: Final = object()
"""Stands for a value that exists only once the job runs."""

_TRANSPARENT_PACKAGES: Final = frozenset({
    "asgiref", "async_lru", "cachetools", "ddtrace", "functools", "newrelic", "pybreaker", "pydantic",
    "retry", "retrying", "tenacity",
})  # fmt: skip
"""These packages' wrappers move no argument, but call the function too indirectly to show it."""

_RUNNERS: Final = frozenset({"partial", "run_in_executor", "submit", "to_thread"})
"""These functions of the standard library take a function, and then its arguments."""

_ADAPTERS: Final = frozenset({"async_to_sync", "atomic", "sync_to_async"})
"""These functions of Django and asgiref take a function, and return one with the same parameters."""

_CHANGING_METHODS: Final = frozenset({"clear", "pop", "setdefault", "update"})
_CHANGING_INSTRUCTIONS: Final = frozenset({"DELETE_SUBSCR", "STORE_SUBSCR"})

_SUPPLIED_ARGUMENTS_MAX: Final = 4
_HELPER_DEPTH_MAX: Final = 3

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class CallArguments(NamedTuple):
    """The arguments of a call."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def after(self, *leading: Any) -> "CallArguments":
        return CallArguments((*leading, *self.args), self.kwargs)


class _UnclearSource(Exception):
    """The source does not show what the wrapped function gets."""


def innermost_calls(function: Any, call: CallArguments) -> Iterator[tuple[Any, CallArguments]]:
    """Yield the function inside all decorators, with each call that it may get."""
    if type(function) is MethodType:  # `isinstance` would also accept a proxy of a method.
        yield from innermost_calls(function.__func__, call.after(function.__self__))
    elif isinstance(function, partial):
        merged = CallArguments(function.args + call.args, function.keywords | call.kwargs)
        yield from innermost_calls(function.func, merged)
    elif _shows_inner_signature(function):
        for inner_call in _passed_on(function, call):
            yield from innermost_calls(function.__wrapped__, inner_call)
    elif hasattr(type(function).__call__, "__wrapped__"):
        yield from innermost_calls(type(function).__call__, call.after(function))
    else:
        yield function, call


def may_change_keywords(function: Any) -> bool:
    """Whether some wrapper changes a dict, as by `kwargs.pop("tenant")`, or has no code to look at."""
    if not hasattr(function, "__wrapped__"):
        return False
    code = getattr(function, "__code__", None)
    if code is None or not _CHANGING_METHODS.isdisjoint(code.co_names):
        return True
    if any(each.opname in _CHANGING_INSTRUCTIONS for each in dis.get_instructions(code)):
        return True
    return may_change_keywords(function.__wrapped__)


def _shows_inner_signature(function: Any) -> bool:
    """Whether it is a wrapper without a signature of its own, which would name the arguments."""
    if not hasattr(function, "__wrapped__"):
        return False
    shown = signature_of(function, follow_wrapped=True)
    inner = signature_of(function.__wrapped__, follow_wrapped=True)
    return list(shown.parameters) == list(inner.parameters)


def _passed_on(wrapper: Any, call: CallArguments) -> list[CallArguments]:
    """Return the calls that one wrapper may make. Raises: TypeError if the wrapper does not take `call`."""
    body, own_call = _implementation(wrapper, call)
    if not _TRANSPARENT_PACKAGES.isdisjoint([_package(body), _package(wrapper)]):
        return [call]
    try:
        found = list(_WrapperSource(body, own_call, wrapper.__wrapped__).calls(depth=0))
    except _UnclearSource:
        found = []
    if found:
        return [_with_converted_arguments(inner_call, call) for inner_call in found]
    guesses = [call.after(*[SUPPLIED] * count) for count in range(_SUPPLIED_ARGUMENTS_MAX + 1)]
    for position in range(1, len(call.args)):
        rest = CallArguments(call.args[position:], call.kwargs)
        guesses.append(rest.after(*call.args[:position], SUPPLIED))
    if _splits_a_sequence(body):
        guesses.append(CallArguments(call.args[1:], call.kwargs))
    if count := _count_own_parameters(wrapper):
        guesses.append(CallArguments(call.args[count:], call.kwargs))
    return guesses


def _implementation(wrapper: Any, call: CallArguments) -> tuple[Any, CallArguments]:
    """Return the function that the decorator's author wrote, and the arguments that it gets.

    The libraries `wrapt` and `decorator` generate a wrapper that only calls this function.
    """
    wrapped = wrapper.__wrapped__
    if type(wrapper) is not FunctionType:
        if hasattr(type(wrapper), "_self_wrapper"):
            arguments = CallArguments((wrapped, SUPPLIED, call.args, call.kwargs), {})
            return wrapper._self_wrapper, arguments  # noqa: SLF001
        return type(wrapper).__call__, call.after(wrapper)
    variables = _closure(wrapper)
    if _package(wrapper) == "decorator" and "caller" in variables:
        return variables["caller"], call.after(wrapped, *variables.get("extras", ()))
    if wrapper.__globals__.get("_func_") is wrapped:  # Version 4, which Prometheus's client has.
        return wrapper.__globals__.get("_call_"), call.after(wrapped)
    return wrapper, call


def _package(function: object) -> str:
    """Return the package that has the function's code. `wraps` replaces `__module__`, so that is ignored."""
    if type(function) is FunctionType:
        module = function.__globals__.get("__name__")
    else:
        module = (function if type(function) in {type, ABCMeta} else type(function)).__module__
    return str(module).partition(".")[0]


def _count_own_parameters(wrapper: Any) -> int:
    """Count the wrapper's parameters before `*args` that the wrapped function does not have."""
    if type(wrapper) is not FunctionType or not wrapper.__code__.co_flags & inspect.CO_VARARGS:
        return 0
    names = wrapper.__code__.co_varnames[: wrapper.__code__.co_argcount]
    return len(set(names) - set(signature_of(wrapper, follow_wrapped=True).parameters))


def _with_converted_arguments(inner: CallArguments, outer: CallArguments) -> CallArguments:
    """Put back each argument that the wrapper has converted, as in `function(int(user))`."""
    kept = {id(value) for value in (*inner.args, *inner.kwargs.values())}
    if len(inner.args) != len(outer.args):
        return inner
    args = [
        original if value is SUPPLIED and id(original) not in kept else value
        for value, original in zip(inner.args, outer.args, strict=True)
    ]
    return CallArguments(tuple(args), inner.kwargs)


def _splits_a_sequence(function: object) -> bool:
    """Return whether a wrapper may keep its first argument for itself, as by `first, *rest = args`."""
    for node in _nodes(function):
        match node:
            case ast.Slice(lower=ast.expr()) | ast.Starred(ctx=ast.Store()):
                return True
            case ast.Call(func=ast.Attribute(attr="pop"), args=[ast.Constant(value=0)]):
                return True
    return False


class _WrapperSource:
    """Analyzes, for one call, the source of a wrapper or of a helper to which the wrapper passes `wrapped`."""

    def __init__(self, function: Any, call: CallArguments, wrapped: Callable[..., Any]) -> None:
        if isinstance(function, MethodType):
            function, call = function.__func__, call.after(function.__self__)
        if type(function) is not FunctionType:
            raise _UnclearSource
        self._code = function.__code__
        self._nodes = _nodes(function)
        self._wrapped = wrapped
        bound = _bind(function, call)
        self._given_names = set(bound.arguments)
        bound.apply_defaults()
        self._parameters = bound.arguments
        self._outer_names = function.__globals__ | _closure(function)
        self._assigned_names: set[str] = set()
        self._added_keywords: dict[str, Any] = {}
        for node in self._nodes:
            match node:
                case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                    self._assigned_names.add(name)
                case ast.Subscript(owner, ast.Constant(str(keyword)), ast.Store()) | ast.Call(
                    ast.Attribute(owner, "setdefault"), [ast.Constant(str(keyword)), _]
                ) if isinstance(self._argument(owner), dict):
                    self._added_keywords[keyword] = SUPPLIED
                case ast.Call(ast.Attribute(owner, "update"), _, keywords) if isinstance(self._argument(owner), dict):
                    self._added_keywords |= {each.arg: SUPPLIED for each in keywords if each.arg}

    def calls(self, depth: int) -> Iterator[CallArguments]:
        """Yield each call of the wrapped function. Raises: _UnclearSource."""
        if not self._nodes:
            yield self._call_without_source()
        for node in self._nodes:
            if not isinstance(node, ast.Call):
                continue
            if self._lookup(node.func) is self._wrapped:
                yield self._arguments(node.args, node.keywords)
            elif _callee_name(node) in {"Thread", "Process"}:
                yield from self._calls_as_target(node)
            elif self._passes_function_on(node):
                yield from self._indirect_calls(node, depth)

    def _call_without_source(self) -> CallArguments:
        """Recognize `function(*args, **kwargs)` in bytecode, as in a frozen program. Raises: _UnclearSource."""
        _, args, kwargs = inspect.getargs(self._code)
        variables = self._outer_names | self._parameters
        steps = [each for each in dis.get_instructions(self._code) if each.opname != "PUSH_NULL"]
        if args is None or any("STORE" in each.opname and each.argval == args for each in steps):
            raise _UnclearSource
        uses = [
            steps[position + 1 : position + 3]
            for position, step in enumerate(steps)
            if step.opname.startswith(("LOAD_DEREF", "LOAD_FAST", "LOAD_GLOBAL"))
            and variables.get(step.argval) is self._wrapped
        ]
        calls = [use for use in uses if use[0].argval == args]
        is_plain = all(use[-1].opname in {"BUILD_MAP", "CALL_FUNCTION_EX"} for use in calls)
        # `function(session, *args)` on another branch would extend a list by them.
        is_extended = any(
            step.argval == args and following.opname == "LIST_EXTEND" for step, following in pairwise(steps)
        )
        if not calls or not is_plain or is_extended:
            raise _UnclearSource
        return CallArguments(self._parameters[args], self._parameters[kwargs] if kwargs else {})

    def _calls_as_target(self, node: ast.Call) -> Iterator[CallArguments]:
        """Follow `Thread(target=function, args=args, kwargs=kwargs)`."""
        given = {each.arg: each.value for each in node.keywords}
        if {"target", "args"} <= given.keys() and self._lookup(given["target"]) is self._wrapped:
            keywords = [ast.keyword(None, given["kwargs"])] if "kwargs" in given else []
            yield self._arguments([ast.Starred(given["args"], ast.Load())], keywords)

    def _passes_function_on(self, node: ast.Call) -> bool:
        """Return whether `node` passes the wrapped function on with arguments, as `retry(function, *args)`."""
        values = [self._argument(each) for each in node.args]
        has_function = any(value is self._wrapped for value in values)
        has_tuple = any(type(value) is tuple for value in values)
        has_star = any(isinstance(each, ast.Starred) for each in node.args)
        is_known_helper = isinstance(self._lookup(node.func), FunctionType)
        return has_function and (has_star or (has_tuple and is_known_helper))

    def _indirect_calls(self, node: ast.Call, depth: int) -> Iterator[CallArguments]:
        call = self._arguments(node.args, node.keywords)
        is_in_context = ast.unparse(node.func).endswith("copy_context().run")
        if _callee_name(node) in _RUNNERS or is_in_context or self._is_transparent(node.func):
            position = [value is self._wrapped for value in call.args].index(True)
            if position != (1 if _callee_name(node) == "run_in_executor" else 0):
                raise _UnclearSource  # It runs a helper, as in `to_thread(in_session, function, *args)`.
            yield CallArguments(call.args[position + 1 :], call.kwargs)
            return
        if depth == _HELPER_DEPTH_MAX:
            raise _UnclearSource
        try:
            helper = _WrapperSource(self._lookup(node.func), call, self._wrapped)
        except TypeError:
            raise _UnclearSource from None
        yield from helper.calls(depth + 1)

    def _is_transparent(self, callee: ast.expr) -> bool:
        """Return whether `callee` comes from a library of retries or caches, as `Retrying(stop=stop)` does."""
        if isinstance(callee, ast.Call) and not callee.args:
            callee = callee.func
        found = self._lookup(callee)
        calls_application = type(found) is partial or inspect.getattr_static(found, "__wrapped__", None)
        return _package(found) in _TRANSPARENT_PACKAGES and not calls_application

    def _arguments(self, positional: list[ast.expr], keywords: list[ast.keyword]) -> CallArguments:
        args: list[Any] = []
        for node in positional:
            if not isinstance(node, ast.Starred):
                args.append(self._argument(node))
            elif type(values := self._argument(node.value)) is tuple:
                args += values
            else:
                raise _UnclearSource
        kwargs: dict[str, Any] = {}
        for keyword in keywords:
            value = self._argument(keyword.value)
            if value is SUPPLIED and keyword.arg in self._given_names:  # As in `user=int(user)`.
                value = self._parameters[keyword.arg]
            if keyword.arg is not None:
                kwargs[keyword.arg] = value
            elif isinstance(value, dict):
                kwargs |= self._added_keywords | value
            elif not args:  # It may have turned the positional arguments into keywords.
                raise _UnclearSource
        return CallArguments(tuple(args), kwargs)

    def _argument(self, node: ast.expr) -> Any:
        """Evaluate an argument. Only parameters are known: a global may have another value in the worker."""
        if isinstance(node, ast.Name) and node.id in self._parameters:
            value = self._parameters[node.id]
            # An assignment converts a given argument, but it rearranges `args` or replaces a default.
            is_single = node.id in self._given_names and type(value) is not tuple
            is_kept = is_single or type(value) is dict or node.id not in self._assigned_names
            return value if is_kept else SUPPLIED
        return self._wrapped if self._lookup(node) is self._wrapped else SUPPLIED

    def _lookup(self, node: ast.expr) -> Any:
        """Return the object that a dotted name refers to, without running any property."""
        if isinstance(node, ast.Name) and node.id not in self._assigned_names:
            return self._parameters.get(node.id, self._outer_names.get(node.id, SUPPLIED))
        if isinstance(node, ast.Call) and node.args and _callee_name(node) in _ADAPTERS:
            return self._lookup(node.args[0])
        if isinstance(node, ast.Call) and len(node.args) == 1 and not node.keywords:
            return self._lookup(node.args[0]) if self._is_transparent(node.func) else SUPPLIED
        if not isinstance(node, ast.Attribute):
            return SUPPLIED
        owner = self._lookup(node.value)
        found = inspect.getattr_static(owner, node.attr, SUPPLIED)
        is_of_class = found is inspect.getattr_static(type(owner), node.attr, None)
        return MethodType(found, owner) if is_of_class and type(found) is FunctionType else found


def _callee_name(node: ast.Call) -> str:
    return ast.unparse(node.func).rpartition(".")[2]


def _bind(function: FunctionType, call: CallArguments) -> inspect.BoundArguments:
    """Bind by the function's code, whatever signature it declares. Raises: TypeError."""
    bare = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
    bare.__kwdefaults__ = function.__kwdefaults__
    return inspect.signature(bare).bind_partial(*call.args, **call.kwargs)


def _closure(function: FunctionType) -> dict[str, Any]:
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            variables[name] = cell.cell_contents
        except ValueError:  # It was never assigned.
            variables[name] = SUPPLIED
    return variables


def _nodes(function: object) -> list[ast.AST]:
    """Every node of a function's body, or none if its source is not available."""
    definition = _definition(function) if type(function) is FunctionType else None
    if definition is None:
        return []
    body = definition.body if isinstance(definition.body, list) else [definition.body]
    return [node for statement in body for node in ast.walk(statement)]


@lru_cache(1024)
def _definition(function: FunctionType) -> _Definition | None:
    code = function.__code__
    try:
        module = ast.parse("".join(linecache.getlines(code.co_filename, function.__globals__)))
    except SyntaxError:  # The file was changed after its import.
        return None
    matches = []
    for node in ast.walk(module):
        if isinstance(node, _Definition) and getattr(node, "name", "<lambda>") == code.co_name:
            first_line = min(each.lineno for each in [node, *getattr(node, "decorator_list", ())])
            if first_line == code.co_firstlineno:
                matches.append(node)
    return matches[0] if len(matches) == 1 else None
