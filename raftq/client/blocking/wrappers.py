"""Derives blocking methods from asynchronous ones, with the same parameters, types and docstring."""

import inspect
from collections.abc import Callable, Coroutine
from functools import partial
from types import GenericAlias, TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from raftq.base.env.threads import current_hub
from raftq.client.api import AsyncBlock
from raftq.client.arguments import own_argument
from raftq.client.blocking.bridge import Bridge

Arguments = ParamSpec("Arguments")
Inner = TypeVar("Inner")
InnerBlock = TypeVar("InnerBlock", bound=AsyncBlock)
Result = TypeVar("Result")
Function = TypeVar("Function", bound=Callable[..., Any])


class _Wrapper(Protocol):
    @property
    def _inner(self) -> object: ...
    @property
    def _bridge(self) -> Bridge: ...


class BlockingWrapper(Generic[Inner]):
    """The blocking form of `inner`, an object that lives on the thread of `bridge`."""

    def __init__(self, bridge: Bridge, inner: Inner) -> None:
        self._bridge = bridge
        self._inner = inner


class BlockingBlock(BlockingWrapper[InnerBlock]):
    """The blocking form of an asynchronous context manager."""

    def __enter__(self) -> Self:
        self._bridge.run(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and self._bridge.is_inherited:
            return  # A forked child exits, and the block is the parent's to end.
        self._bridge.run(self._inner.__aexit__(kind, error, trace))


def bind(method: Callable[..., Result], /, *args: object, **kwargs: object) -> partial[Result]:
    """Bind the arguments of a call that the client's thread will begin.

    A thread is blocked until then. Under gevent, other greenlets run first, and could change what they share.
    """
    if current_hub() is not None:
        args = own_argument(args)
        kwargs = own_argument(kwargs)
    return partial(method, *args, **kwargs)


def blocking(
    method: Callable[Concatenate[Any, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[_Wrapper, Arguments], Result]:
    """Build a method that runs the coroutine `method` of the wrapped object and waits for its result."""
    name = method.__name__

    def call(self: _Wrapper, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        bound = bind(getattr(self._inner, name), *args, **kwargs)
        result: Result = self._bridge.run(bound())
        return result

    return _described(call, method, inspect.signature(method))


def blocking_factory(
    method: Callable[Concatenate[Any, Arguments], object], kind: Callable[[Bridge, Any], Result]
) -> Callable[Concatenate[_Wrapper, Arguments], Result]:
    """Build a method that calls `method`, plain or async, and wraps its result in the class `kind`."""
    name, is_async = method.__name__, inspect.iscoroutinefunction(method)

    def call(self: _Wrapper, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        bridge = self._bridge
        bound = bind(getattr(self._inner, name), *args, **kwargs)
        if is_async:
            return kind(bridge, bridge.run(bound()))
        return kind(bridge, bridge.call(bound))

    return _described(call, method, inspect.signature(method).replace(return_annotation=kind))


def blocking_receive(
    method: Callable[Concatenate[Any, Arguments], Coroutine[Any, Any, object]],
    kind: type[Result],
    on_missed: Callable[[Any], Coroutine[Any, Any, None]],
) -> Callable[Concatenate[_Wrapper, Arguments], list[Result]]:
    """As `blocking`, for messages of the class `kind`. `on_missed` gets those of an interrupted call."""

    def call(self: _Wrapper, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> list[Result]:
        work = getattr(self._inner, method.__name__)(*args, **kwargs)
        result: list[Result] = self._bridge.run(work, on_missed)
        return result

    shown = inspect.signature(method).replace(return_annotation=GenericAlias(list, kind))
    return _described(call, method, shown)


def documented_by(original: object) -> Callable[[Function], Function]:
    """Give a hand-written blocking method the docstring of its asynchronous `original`."""

    def decorate(function: Function) -> Function:
        function.__doc__ = original.__doc__
        return function

    return decorate


def with_signature(original: Callable[..., object]) -> Callable[[Function], Function]:
    """Make `inspect` and `help` show the parameters of `original` in place of `**options`."""
    return lambda function: _described(function, original, inspect.signature(original))


def _described(call: Function, method: Callable[..., object], shown: inspect.Signature) -> Function:
    # Not `functools.wraps`: `unittest.mock` follows `__wrapped__` and would find a coroutine.
    call.__name__ = call.__qualname__ = method.__name__
    call.__doc__ = method.__doc__
    call.__annotations__ = method.__annotations__ | {"return": shown.return_annotation}
    vars(call)["__signature__"] = shown
    return call
