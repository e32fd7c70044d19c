"""Runs an asynchronous client on a private event-loop thread, for the blocking API.

A coroutine goes in and a finished result comes back. Only direct sends (`DirectSendPolicy`) use the client on another
thread. Blocking methods are derived from asynchronous ones, with the same parameters, types and docstring.
"""

import asyncio
import inspect
import sys
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager, suppress
from functools import cache, partial
from types import GenericAlias, TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from raftq.base.env import ambient
from raftq.base.env.clock import monotonic_seconds
from raftq.base.env.loop import private_loop
from raftq.base.env.process import after_exit_handlers, after_fork, at_exit, never_finalize, process_id
from raftq.base.env.threads import Promise, RealRLock, RealThread, current_hub, refuse_eventlet
from raftq.base.task_groups import cancel_all
from raftq.client.api import AsyncBlock
from raftq.client.consuming.settle import SettlerProxy
from raftq.client.lifetime import LAST_FLUSH_SECONDS, ClientResources, ManagedClient, take_over
from raftq.client.message import Settler
from raftq.client.options import own_argument
from raftq.client.transport.misuse import closed_error, forked_error, refuse_deadlock
from raftq.errors import ConnectionFailed, InvalidArgument

Result = TypeVar("Result")
Undo = Callable[[Result], Coroutine[Any, Any, None] | None]

_PARK_SECONDS = 0.25

_loops: dict[asyncio.AbstractEventLoop, tuple[RealThread, "weakref.ref[Bridge]"]] = {}

Arguments = ParamSpec("Arguments")
Inner = TypeVar("Inner")
InnerBlock = TypeVar("InnerBlock", bound=AsyncBlock)
Function = TypeVar("Function", bound=Callable[..., Any])


class _ThreadCall(Generic[Result]):
    """A coroutine that another thread waits for. The methods run on the loop."""

    __slots__ = ("_task", "_work", "result")

    def __init__(self, work: Coroutine[Any, Any, Result]) -> None:
        self._work = work
        self._task: asyncio.Task[Result] | None = None
        self.result: Promise[Result] = Promise()

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())
        self._task.add_done_callback(self._finish)

    async def _run(self) -> Result:
        result = await self._work
        self.result.set_result(result)  # The thread wakes while the loop ends its iteration.
        return result

    def _finish(self, task: asyncio.Task[Result]) -> None:
        if task.cancelled():
            self._work.close()  # It may not have started.
            problem = "the client was closed during the call"
            self.result.set_exception(ConnectionFailed(problem, outcome="unknown"))
        elif (error := task.exception()) is not None:
            self._task = None
            self.result.set_exception(error)

    def abandon(self, undo: Undo[Result] | None) -> None:
        """Cancel the call. If it succeeds all the same, pass its result to `undo`."""

        def on_done(task: asyncio.Task[Result]) -> None:
            has_result = not task.cancelled() and task.exception() is None
            if undo is not None and has_result and (work := undo(task.result())):
                _ThreadCall(work).start()

        if self._task is None:
            return
        if self._task.cancel():
            self._task.add_done_callback(on_done)
        else:
            on_done(self._task)


class Bridge:
    """The private thread and its loop. Both end when the bridge is stopped or garbage collected.

    A `client` is flushed when the program exits, and closed when the bridge is garbage collected.
    """

    def __init__(self, client: ManagedClient | None = None) -> None:
        refuse_eventlet()
        self.resources = None if client is None else take_over(client)
        self._process = process_id()
        self._is_stopping = False
        self._submitting = RealRLock()
        """Orders every call before the shutdown, which cancels it. Reentrant for signal handlers."""
        self.calls = 0
        """How many calls were submitted."""
        self.abandoned: set[object] = set()
        """Interrupted calls that the loop has yet to cancel or undo."""
        self._loop = private_loop()
        self._thread = RealThread(partial(_serve, self._loop), name="raftq-client")
        _register_exit(self._process)
        _loops[self._loop] = (self._thread, weakref.ref(self))

    @staticmethod
    def for_this_process(client: ManagedClient | None = None) -> "Bridge":
        """Return a bridge that suits the calling process: a simulated one starts no thread."""
        return _SimulatedBridge(client) if ambient.is_simulated() else Bridge(client)

    def __del__(self) -> None:
        # Any thread may run this, the loop's own included, so it must not wait. The errors come
        # from a half-built bridge, or from interpreter shutdown.
        with suppress(AttributeError, RuntimeError, TypeError):
            if self.is_running:
                self._is_stopping = True  # Its owner's finalizer may still call it.
                self._loop.call_soon_threadsafe(_ThreadCall(_shut_down(self.resources)).start)

    @property
    def is_inherited(self) -> bool:
        """Whether the thread runs in the parent of this forked process."""
        return self._process != process_id() and not self._is_stopping

    @property
    def is_running(self) -> bool:
        return self._has_thread and not self._is_stopping and not self._thread.ended.is_done

    @property
    def takes_calls(self) -> bool:
        """Whether the current thread may submit a call."""
        return self.is_running and not self._thread.is_current

    @property
    def _has_thread(self) -> bool:
        """False in a forked child, and in the finalizers that run as the interpreter ends."""
        return self._process == process_id() and not sys.is_finalizing()

    def run(self, work: Coroutine[Any, Any, Result], undo: Undo[Result] | None = None) -> Result:
        """Run a coroutine on the loop and return its result. Under gevent, other greenlets go on.

        An exception in the caller, such as Ctrl-C or `gevent.Timeout`, cancels the coroutine. If
        that comes too late, `undo` is called on the loop with the result that the caller missed.
        """
        # Later calls are not checked, because some of them need no response, such as `submit`.
        if self.resources is not None and not self.resources.router.is_used:
            try:
                refuse_deadlock(self.resources.router.url_addresses)
            except InvalidArgument:
                work.close()
                raise
        return self.run_unchecked(work, undo)

    def run_unchecked(self, work: Coroutine[Any, Any, Result], undo: Undo[Result] | None = None) -> Result:
        """As `run`, for work that opens no connection, and so is allowed on an embedded node's loop."""
        call = _ThreadCall(work)
        try:
            is_submitted = self._submit(call)
            if is_submitted:
                call.result.wait()
        except BaseException:
            self._abandon(call, undo)
            raise
        if not is_submitted:
            work.close()
            raise self._refusal()
        try:
            return call.result.result()
        finally:
            del call  # An exception refers to this frame; a cycle would keep the client open.

    async def run_async(self, work: Coroutine[Any, Any, Result]) -> Result:
        """As `run`, for a task of any other event loop. Cancelling the task cancels the coroutine."""
        call = self._begin(work)
        try:
            return await call.result.get()
        except asyncio.CancelledError:
            self._abandon(call, None)
            raise
        finally:
            del call  # As in `run`.

    def start(self, work: Coroutine[Any, Any, Result]) -> Promise[Result]:
        """Run a coroutine on the loop, and do not wait for it."""
        return self._begin(work).result

    def _begin(self, work: Coroutine[Any, Any, Result]) -> _ThreadCall[Result]:
        call = _ThreadCall(work)
        if not self._submit(call):
            work.close()
            raise self._refusal()
        return call

    def _submit(self, call: _ThreadCall[Result]) -> bool:
        """Return whether the loop will start the call."""
        if not self.takes_calls:
            return False
        with self._submitting:
            is_submitted = not self._is_stopping
            if is_submitted:
                self.calls += 1
                self._loop.call_soon_threadsafe(call.start)
        return is_submitted

    def _abandon(self, call: _ThreadCall[Result], undo: Undo[Result] | None) -> None:
        with self._submitting:
            if self.is_running:
                self.abandoned.add(call)
                self._loop.call_soon_threadsafe(call.abandon, undo)
                self._loop.call_soon_threadsafe(self.abandoned.discard, call)

    def _refusal(self) -> InvalidArgument:
        if self.is_running:
            return InvalidArgument("a blocking client cannot be called from its own thread")
        return forked_error() if self.is_inherited else closed_error()

    def call(self, work: Callable[[], Result]) -> Result:
        """Run a plain function on the loop."""

        async def once() -> Result:
            return work()

        return self.run_unchecked(once())

    def wrap(self, settler: Settler) -> Settler:
        """Return the settler that a `BlockingMessage` needs, given one that belongs to the loop."""
        return BridgedSettler(self, settler)

    def stop(self) -> None:
        """Cancel the running calls, refuse new ones, and wait until the thread has ended."""
        if not self._has_thread:
            return
        if self._thread.is_current:
            raise self._refusal()
        with self._submitting:
            if self.is_running:
                self._is_stopping = True
                self._loop.call_soon_threadsafe(_ThreadCall(_shut_down(None)).start)
        self._thread.join()


class _SimulatedBridge(Bridge):
    """A bridge to the simulator's only loop, with which a simulated thread takes turns."""

    def __init__(self, client: ManagedClient | None) -> None:
        self.resources = None if client is None else take_over(client)
        self._process = process_id()
        self._is_stopping = False
        self._submitting = RealRLock()
        self.calls = 0
        self.abandoned = set()

    def __del__(self) -> None:
        """Do nothing, because a finalizer runs outside the simulated process that owns the client."""

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:  # type: ignore[override]
        return asyncio.get_running_loop()

    @property
    def is_running(self) -> bool:
        return not self._is_stopping

    @property
    def takes_calls(self) -> bool:
        return self.is_running

    def call(self, work: Callable[[], Result]) -> Result:
        return work()

    def stop(self) -> None:
        if self.is_running and self.resources is not None:
            self.start(self.resources.close_unclosed())
        self._is_stopping = True


class BridgedSettler(SettlerProxy):
    """Sends acks and nacks for blocking messages: a `Settler`, with the `Bridge` to its event-loop thread."""

    def __init__(self, bridge: Bridge, settler: Settler) -> None:
        super().__init__(settler)
        self.bridge = bridge


@contextmanager
def loop_thread() -> Iterator[Bridge]:
    """Provide a bridge for the length of a block."""
    bridge = Bridge()
    try:
        yield bridge
    finally:
        bridge.stop()


@contextmanager
def on_thread(client: AbstractAsyncContextManager[Result]) -> Iterator[tuple[Bridge, Result]]:
    """Enter `client` on a new bridge, for the length of a block."""
    stack = AsyncExitStack()
    with loop_thread() as bridge:
        try:
            yield bridge, bridge.run(stack.enter_async_context(client))
        finally:
            bridge.run(stack.aclose())


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    loop.run_forever()
    loop.close()
    _loops.pop(loop, None)


async def _shut_down(unclosed: ClientResources | None) -> None:
    try:
        if unclosed is not None:
            await unclosed.close_unclosed()
    finally:
        await cancel_all(asyncio.all_tasks() - {asyncio.current_task()})
        # One more iteration, in which tasks that have just ended wake their calling threads.
        loop = asyncio.get_running_loop()
        loop.call_soon(loop.stop)


@cache
def _register_exit(_process: int) -> None:
    at_exit(flush_unclosed_clients)
    after_exit_handlers(_park_loops)


def _park_loops() -> None:
    """Block the threads for good. uvloop crashes if it gets an event after the interpreter has ended."""

    def park(parked: Promise[None]) -> None:
        parked.set_result(None)
        Promise[None]().wait()

    waits = []
    for loop in list(_loops):
        with suppress(RuntimeError):  # It has just been closed.
            loop.call_soon_threadsafe(park, parked := Promise[None]())
            waits.append(parked)
    until = monotonic_seconds() + _PARK_SECONDS
    for parked in waits:
        parked.wait(until - monotonic_seconds())


def flush_unclosed_clients() -> None:
    """Send what unclosed clients have buffered. They stay open: later exit handlers may use them."""
    ends: list[Promise[None]] = []
    for thread, reference in list(_loops.values()):
        bridge = reference()
        if bridge is None:
            ends.append(thread.ended)
        elif bridge.is_running and bridge.resources is not None:
            with suppress(ConnectionFailed, InvalidArgument):  # Another thread has just closed it.
                ends.append(bridge.call(partial(_begin, bridge.resources.flush_unclosed)))
    until = monotonic_seconds() + LAST_FLUSH_SECONDS + 1
    for end in ends:
        end.wait(until - monotonic_seconds())


def _begin(work: Callable[[], Coroutine[Any, Any, None]]) -> Promise[None]:
    call = _ThreadCall(work())
    call.start()
    return call.result


def _forget_inherited() -> None:
    never_finalize(dict(_loops))
    _loops.clear()


after_fork(_forget_inherited)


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
