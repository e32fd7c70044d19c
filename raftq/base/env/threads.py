"""Operating-system threads, and results that cross them, with or without gevent.

gevent turns `threading.Thread` into a greenlet, and an event loop that runs in a greenlet blocks
all the others. So raftq's threads are always real, and a greenlet waits for them through its hub.
The patch may be applied before or after this module is imported.

`offload` runs CPU-bound or blocking work on such threads, so that it does not stall the event loop.
"""

import _thread
import asyncio
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import module_from_spec
from types import SimpleNamespace
from typing import Any, Generic, TypeVar

from raftq.base.env.ambient import is_simulated
from raftq.base.platforms import is_posix
from raftq.errors import InvalidArgument

Result = TypeVar("Result")

Item = TypeVar("Item")
_ITEMS_PER_THREAD = 16


def unpatched(module: str, name: str) -> Any:
    """An attribute of a standard module, as it was before gevent replaced it."""
    if (monkey := sys.modules.get("gevent.monkey")) is not None:
        return monkey.get_original(module, name)
    return getattr(import_module(module), name)


def unpatched_popen() -> Any:
    """`subprocess.Popen` for any thread. gevent's works only on the main one, and disables the original."""
    module: Any = import_module("subprocess")
    if (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.saved:
        spec = module.__spec__
        spec.loader.exec_module(module := module_from_spec(spec))
        # The patched `os.close` leaves a pipe open until the hub runs.
        module.os = SimpleNamespace(**vars(module.os) | monkey.saved.get("os", {}))
    return module.Popen


def close_descriptor(descriptor: int) -> None:
    """`os.close`. gevent's leaves all but regular files open until the thread's hub runs."""
    unpatched("os", "close")(descriptor)


def is_patched() -> bool:
    """Whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("_thread"))


def current_hub() -> Any:
    """This thread's gevent hub, or None if it has none. This never creates one."""
    find = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", None)
    return None if find is None else find()


def refuse_eventlet() -> None:
    """Raise InvalidArgument if eventlet has replaced threads, because every call would hang."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise InvalidArgument("raftq does not run under eventlet; use gevent or ordinary threads")


RealRLock = _thread.RLock
"""gevent leaves this class alone. A greenlet must not yield while it holds one."""
thread_id: Callable[[], int] = unpatched("_thread", "get_ident")
new_lock: Callable[[], _thread.LockType] = unpatched("_thread", "allocate_lock")
_start_thread: Callable[..., int] = unpatched("_thread", "start_new_thread")
_LONGEST_WAIT = None if is_posix() else 0.1
"""On Windows, Ctrl-C does not interrupt the wait for a lock."""


class Promise(Generic[Result]):
    """A result that is set once, and that any thread, greenlet or task can wait for.

    Timeouts are in real time, even while a test has frozen the clock.
    """

    __slots__ = ("_error", "_result", "_wakers", "is_done")

    def __init__(self) -> None:
        self.is_done = False
        self._result: Result
        self._error: BaseException | None = None
        self._wakers: list[Callable[[], object]] = []

    def set_result(self, result: Result) -> None:
        self._result = result
        self._finish()

    def set_exception(self, error: BaseException) -> None:
        self._error = error
        self._finish()

    def resolve(self, work: Callable[[], Result]) -> None:
        """Call `work`, and take its result or its exception."""
        try:
            result = work()
        except BaseException as error:
            self.set_exception(error)
        else:
            self.set_result(result)

    def _finish(self) -> None:
        # A waiter adds its waker before it reads the flag, so no lock is needed.
        self.is_done = True
        for wake in self._wakers.copy():
            wake()

    def wait(self, seconds: float | None = None) -> bool:
        """Block this thread, or only this greenlet. Returns whether the result is set."""
        if self.is_done:
            return True
        if seconds is None and _LONGEST_WAIT:
            while not self.wait(_LONGEST_WAIT):
                pass
            return True
        hub = current_hub()
        # Signal handlers may run in the hub, which cannot yield.
        if hub is None or sys.modules["greenlet"].getcurrent() is hub:
            lock = new_lock()
            lock.acquire()
            timeout = -1 if seconds is None else max(seconds, 0)
            self._block(partial(_unlock, lock), partial(lock.acquire, True, timeout))
        else:
            event = import_module("gevent.event").Event()
            with hub.loop.async_() as watcher:
                watcher.start(lambda: None)  # A hub with nothing to watch raises LoopExit.
                try:
                    wake = partial(hub.loop.run_callback_threadsafe, event.set)
                    self._block(wake, partial(event.wait, seconds))
                finally:
                    watcher.stop()
        return self.is_done

    def _block(self, wake: Callable[[], object], sleep: Callable[[], object]) -> None:
        self._wakers.append(wake)
        try:
            if not self.is_done:
                sleep()
        finally:
            self._wakers.remove(wake)

    def result(self) -> Result:
        """Wait, then return the result or raise the exception."""
        self.wait()
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            del self  # The traceback refers to this frame; a cycle would delay finalizers.

    async def get(self) -> Result:
        """Await the result in a task. Cancelling the task leaves the promise as it is."""
        loop, done = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(done.set)

        self._wakers.append(wake)
        try:
            if not self.is_done:
                await done.wait()
        finally:
            self._wakers.remove(wake)
        return self.result()


def _unlock(lock: _thread.LockType) -> None:
    with suppress(RuntimeError):  # It is unlocked already.
        lock.release()


class _Thread(threading.Thread):
    def _delete(self) -> None:
        # If gevent patched the process while this thread ran, its id has changed.
        vars(threading)["_active"].pop(self.ident, None)


_own_threads: set[int] = set()


def is_own_thread() -> bool:
    """Whether the caller runs on a `RealThread`."""
    return thread_id() in _own_threads


class RealThread:
    """A daemon thread of the operating system, which starts at once.

    Raises: RuntimeError if the interpreter is exiting, and InvalidArgument under eventlet.
    """

    def __init__(self, work: Callable[[], object], *, name: str) -> None:
        refuse_eventlet()
        self.ended: Promise[None] = Promise()
        self._id: int | None = None
        self._thread: _Thread | None = None
        if is_patched():
            _start_thread(self._run, (work,))
        else:
            self._thread = _Thread(target=self._run, args=(work,), name=name, daemon=True)
            self._thread.start()

    def _run(self, work: Callable[[], object]) -> None:
        self._id = own = thread_id()
        _own_threads.add(own)
        try:
            work()
        finally:
            self._id = None
            _own_threads.discard(own)
            try:
                # Patched sockets and locks create a hub, which would keep its descriptors open.
                if (hub := current_hub()) is not None:
                    hub.destroy(destroy_loop=True)
            finally:
                self.ended.set_result(None)

    @property
    def is_current(self) -> bool:
        return self._id == thread_id()

    def join(self, seconds: float | None = None) -> bool:
        """Wait for the end of the thread, and return whether it has ended."""
        if self.ended.wait(seconds) and self._thread is not None and not is_patched():
            self._thread.join()
        return self.ended.is_done


async def run_on_thread(work: Callable[[], Result], *, name: str) -> Result:
    """Call `work` on a new thread, which does not delay the end of the process; inline in the simulator."""
    if is_simulated():
        return work()
    result: Promise[Result] = Promise()
    try:
        RealThread(partial(result.resolve, work), name=name)
    except RuntimeError:  # The interpreter is exiting, and a client is flushing.
        return work()
    return await result.get()


def set_threads(count: int) -> None:
    """Let the running loop offload `count` calls at a time, for work that mostly waits."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(count, "raftq-offload"))


def map_on_threads(work: Callable[[Item], Result], items: Sequence[Item], threads: int) -> Iterator[Result]:
    """Yield `work` of each item in order, for blocking work. Only a window of results is in memory."""
    window = threads * _ITEMS_PER_THREAD
    with ThreadPoolExecutor(threads, "raftq-map") as pool:
        for start in range(0, len(items), window):
            yield from pool.map(work, items[start : start + window])


async def offload(work: Callable[..., Result], *arguments: Any) -> Result:
    """Call `work` on a thread; inline where there is none, in the simulator or at interpreter exit."""
    if is_own_thread():  # An executor's threads delay the exit, and are greenlets under gevent.
        return await run_on_thread(partial(work, *arguments), name="raftq-offload")
    try:
        pending = asyncio.get_running_loop().run_in_executor(None, work, *arguments)
    except RuntimeError:
        return work(*arguments)
    return await pending
