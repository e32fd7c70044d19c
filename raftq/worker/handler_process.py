"""Starts, talks to and kills one handler process, for the worker's `ProcessPool`.

The process is a new interpreter, because forking a program with threads is unsafe. It leads a session
of its own, so that it can be killed together with everything that its handlers have started.
"""

import asyncio
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from raftq.base.env import service_manager
from raftq.base.env.service_manager import Activity, ThreadProbe
from raftq.base.env.threads import is_patched
from raftq.base.installation import require_own_files
from raftq.client import tracing
from raftq.errors import InvalidArgument
from raftq.version import VERSION
from raftq.worker.channel import Done, HandlerLoaded, ProcessChannel, ProcessLimits, RunHandler, Setup, Started
from raftq.worker.hooks import Hooks
from raftq.worker.jobs import SupervisedHandler
from raftq.worker.loading import Handler
from raftq.worker.watchdog import ProcessWatchdog, descendants, kill, kill_session
from raftq.worker.worker_log import log

_PROGRAM: Final = f"import sys; sys.path[:] = sys.argv[3:]; from raftq.worker.child import main; main({VERSION!r})"
_PROBE_SECONDS: Final = 2.0
_DRAIN_SECONDS: Final = 0.5
"""How long a dead process's socket is read, in case a fork that escaped holds it open."""

_EXIT_SECONDS: Final = 10.0


def pickled(code: Handler | Hooks) -> bytes:
    """Pickle a handler or hooks for a process. Raises: InvalidArgument if that could not import them."""
    try:
        return pickle.dumps(code)
    except Exception as error:
        role = "a hook" if isinstance(code, Hooks) else "a handler"
        raise InvalidArgument(f"with processes, {role} must be defined at the top level of a module: {error}") from None


def setup_for(
    handler: Handler, concurrency: int, hooks: Hooks, limits: ProcessLimits, *, is_raftq_command: bool = False
) -> Setup:
    """Build the first message for a handler process.

    As with multiprocessing's "spawn", the process imports the program's main module first. A process of
    `raftq worker` does not need that module, and logs as the command does.
    """
    if is_patched():
        raise InvalidArgument(
            "a program that gevent has patched cannot supervise processes; "
            "use `raftq worker --processes`, and patch in the handler's module"
        )
    main: dict[str, Any] = {"sys_argv": sys.argv}
    module = sys.modules["__main__"]
    if not is_raftq_command:
        if name := getattr(module.__spec__, "name", None):
            main["init_main_from_name"] = name
        elif Path(path := getattr(module, "__file__", "")).is_file():
            main["init_main_from_path"] = str(Path(path).absolute())
    return Setup(
        pickled(handler),
        concurrency,
        main,
        tracing.is_enabled,
        tracing.has_create_spans,
        pickled(hooks),
        limits,
        relays_control=isinstance(handler, SupervisedHandler),
        logs_to_stderr=is_raftq_command,
    )


def describe_exit(status: int) -> str:
    if status >= 0:
        return f"exited with status {status}"
    with suppress(ValueError):
        return f"was killed by {signal.Signals(-status).name}"
    return f"was killed by signal {-status}"


class HandlerProcess:
    """One handler process and its two sockets. The constructor starts the process.

    Raises: OSError; UnsupportedVersion if raftq's files were replaced.
    """

    def __init__(self, watchdog: ProcessWatchdog) -> None:
        require_own_files()
        self._watchdog = watchdog
        self._loop = asyncio.get_running_loop()
        self._channel: ProcessChannel | None = None
        self._direct: ProcessChannel | None = None
        """The second channel, which the process's main thread reads, once the process has reported ready on it."""
        self._direct_job: int | None = None
        self._sessions: dict[int, int] = {}
        """The session of each noted subprocess. It distinguishes the subprocess from a later one with its pid."""
        self._ended = asyncio.Event()
        self._is_killed = False
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # noqa: SLF001
        with ExitStack() as always, ExitStack() as on_error:
            first, theirs = socket.socketpair()
            on_error.enter_context(first)
            always.enter_context(theirs)
            second, self._their_second = map(on_error.enter_context, socket.socketpair())
            self._sockets = first, second
            descriptors = theirs.fileno(), self._their_second.fileno()
            self._process = subprocess.Popen(  # noqa: S603
                [sys.executable, *flags, "-c", _PROGRAM, *map(str, (*descriptors, *sys.path))],
                pass_fds=descriptors,
                start_new_session=True,
            )
            on_error.pop_all()
        self.pid = self._process.pid
        watchdog.send(f"+{self.pid}")
        threading.Thread(target=self._wait, name="raftq-process", daemon=True).start()

    def _wait(self) -> None:
        self._process.wait()
        kill(self._noted_subprocesses())
        kill_session(self.pid)
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._ended.set)
        with suppress(ChildProcessError):  # A container's first process inherits the orphans.
            while True:
                os.waitpid(-self.pid, 0)

    async def run(self, setup: Setup, receive: Callable[[Any], None]) -> int:
        """Pass on what the process sends. Return its exit status once it and its subprocesses are dead."""

        def receive_direct(item: object) -> None:
            if isinstance(item, HandlerLoaded):
                self._direct = channels[1]
            elif isinstance(item, Done):
                self._direct_job = None
            receive(item)

        channels = ProcessChannel(receive), ProcessChannel(receive_direct)
        endings = [self._loop.create_task(self._end_after(each)) for each in channels]
        watching = self._loop.create_task(self._kill_when_frozen())
        try:
            for channel, connection in zip(channels, self._sockets, strict=True):
                await channel.open(connection)
            self._channel = channels[0]
            self.send(setup)
            await self._ended.wait()
            if self._direct_job is not None and self._has_read_all(channels[1]):
                receive(Started(self._direct_job))
            self._their_second.close()
            await asyncio.wait(endings, timeout=_DRAIN_SECONDS)
        finally:
            watching.cancel()
            self._their_second.close()
            for ending, channel in zip(endings, channels, strict=True):
                ending.cancel()
                channel.close()
            self.kill()
            self._watchdog.send(f"-{self.pid}")
        return self._process.returncode

    async def _kill_when_frozen(self) -> None:
        """Kill the process if it stays stopped. Any other silence may be a long job, which has its own limit."""
        probe = ThreadProbe(self.pid)
        stopped_seconds = 0.0
        while stopped_seconds < service_manager.IDLE_SECONDS:
            await asyncio.sleep(_PROBE_SECONDS)
            is_stopped = probe.activity() is Activity.STOPPED
            stopped_seconds = stopped_seconds + _PROBE_SECONDS if is_stopped else 0.0
        log.error("handler process %d is frozen; killing it", self.pid)
        self.kill()

    async def _end_after(self, channel: ProcessChannel) -> None:
        await channel.ended.wait()
        # It is usually exiting. If it has only closed the socket, it is of no more use.
        try:
            await asyncio.wait_for(self._ended.wait(), _EXIT_SECONDS)
        except TimeoutError:
            self.kill()

    def _has_read_all(self, direct: ProcessChannel) -> bool:
        """Return whether the process had read all that was sent. It must be dead: this reads its own socket."""
        self._their_second.setblocking(False)
        with suppress(OSError):
            if self._their_second.recv(1):
                return False
        return not direct.has_unsent()

    def send(self, item: object) -> None:
        if self._direct is not None and isinstance(item, RunHandler):
            self._direct_job = item.job
            self._direct.send(item)
        elif self._channel is not None:
            self._channel.send(item)

    def note_subprocesses(self, known: Iterable[int] = ()) -> bool:
        """Record the process's descendants, to kill them even in other sessions. Return whether there are any."""
        found = descendants(self.pid, session=True)
        self._sessions = _sessions_of([*found, *known, *self._noted_subprocesses()])
        return bool(self._sessions)

    def _noted_subprocesses(self) -> list[int]:
        noted = self._sessions
        return [pid for pid, session in _sessions_of(noted).items() if session == noted[pid]]

    def kill(self) -> None:
        if self._process.returncode is None and not self._is_killed:
            self._is_killed = True
            kill_session(self.pid)


def _sessions_of(processes: Iterable[int]) -> dict[int, int]:
    """The session of each process that still exists."""
    sessions = {}
    for pid in processes:
        with suppress(OSError):
            sessions[pid] = os.getsid(pid)
    return sessions
