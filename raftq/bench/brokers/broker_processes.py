"""Starts, measures and kills the processes of the brokers that the benchmarks compare with, each by its id.

1. Each node leads its own Unix session. Ctrl-C in a terminal therefore reaches only this process, and
   the processes that a node starts can be found by their session.
2. The kernel kills the nodes when this process ends, however it ends. For that, a start script must
   `exec` its node.
3. The nodes have no data worth keeping, so they get SIGKILL.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.limits import KIB
from raftq.embedded.address import free_addresses
from raftq.errors import ConnectionFailed

READY_SECONDS: Final = 90.0
"""Three Erlang nodes that start at once on a busy machine take half a minute."""
_POLL_SECONDS: Final = 0.1
_LOG_LINES: Final = 5
_DIE_WITH_PARENT: Final = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(1, 9, 0, 0, 0); "
    "os.getppid() == int(sys.argv[1]) or sys.exit(1); os.execvp(sys.argv[2], sys.argv[2:])"
)
"""Ask for SIGKILL when the parent ends (PR_SET_PDEATHSIG), then become the program."""


class ResourceUsage(NamedTuple):
    """The resources that nodes have used."""

    cpu_seconds: float
    resident_bytes: int
    """The resident memory of the largest node."""

    def since(self, before: "ResourceUsage") -> "ResourceUsage":
        """The CPU time used since then, and the current memory."""
        return ResourceUsage(self.cpu_seconds - before.cpu_seconds, self.resident_bytes)


def costs_of(sessions: Sequence[int]) -> ResourceUsage:
    """Return the costs of all processes in these sessions. A process that has ended does not count."""
    cpu = 0.0
    resident = dict.fromkeys(sessions, 0)
    for session, process in processes_in(resident):
        with suppress(psutil.Error):
            resident[session] += process.memory_info().rss
            cpu += cpu_seconds_of(process.pid)
    return ResourceUsage(cpu, max(resident.values(), default=0))


def processes_in(sessions: Collection[int]) -> Iterator[tuple[int, psutil.Process]]:
    """The processes of these Unix sessions, each with its session."""
    for process_id in psutil.pids():
        with suppress(OSError, psutil.Error):
            if (session := os.getsid(process_id)) in sessions:
                yield session, psutil.Process(process_id)


def cpu_seconds_of(process: int) -> float:
    """Read the clock that `clock_getcpuclockid` names. psutil counts only in steps of 10 ms."""
    try:
        return time.clock_gettime(~process << 3 | 2)
    except OSError:
        return 0.0


def has_ended(process: int) -> bool:
    """Whether the process has exited, even if it has not been waited for."""
    try:
        return psutil.Process(process).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def thread_seconds(processes: Sequence[int], prefixes: tuple[str, ...]) -> float:
    """The CPU time of the processes' threads whose names start with one of the prefixes."""
    seconds = 0.0
    for process in processes:
        with suppress(psutil.Error):
            for thread in psutil.Process(process).threads():
                with suppress(psutil.Error):
                    # Linux describes a thread under its own id, like a process.
                    if psutil.Process(thread.id).name().startswith(prefixes):
                        seconds += thread.user_time + thread.system_time
    return seconds


def memory_of(process: int) -> tuple[int, int]:
    """A process's resident bytes, and their peak since it started, which psutil does not report on Linux."""
    lines = Path(f"/proc/{process}/status").read_text().splitlines()
    fields = dict(line.split(":", 1) for line in lines)
    return int(fields["VmRSS"].split()[0]) * KIB, int(fields["VmHWM"].split()[0]) * KIB


class ExtraMemory:
    """The most that any node's resident memory has grown."""

    def __init__(self, processes: Sequence[int]) -> None:
        self._before = {process: memory_of(process) for process in processes}
        self.bytes = 0

    def sample(self) -> None:
        for process, (before, earlier_peak) in self._before.items():
            resident, peak = memory_of(process)
            self.bytes = max(self.bytes, (peak if peak > earlier_peak else resident) - before)


async def run_tool(
    command: Sequence[str], environment: Mapping[str, str] | None = None, stdin: str = ""
) -> tuple[int, str]:
    """Run a program to its end; returns its status and all its output. Cancelling kills it."""
    process = await asyncio.create_subprocess_exec(
        *command,
        env={**os.environ, **(environment or {})},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        output, _ = await process.communicate(stdin.encode())
    except BaseException:
        process.kill()
        raise
    return await process.wait(), output.decode(errors="replace").strip()


async def free_ports(count: int) -> list[int]:
    """Unused ports on loopback."""
    return [each.port for each in await free_addresses(RealNetwork(), RealEntropy(), count)]


class BrokerProcesses:
    """Processes by name. Their output goes to `DIRECTORY/NAME.log`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, command: Sequence[str], environment: Mapping[str, str]) -> None:
        launch = [sys.executable, "-S", "-E", "-c", _DIE_WITH_PARENT, str(os.getpid())]
        with (self._directory / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(  # noqa: S603 - a program of this machine.
                [*launch, *command],
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**os.environ, **environment},
                start_new_session=True,
            )

    def process_id(self, name: str) -> int:
        return self._running[name].pid

    def is_running(self, name: str) -> bool:
        return self._running[name].poll() is None

    async def until(self, is_ready: Callable[[], Awaitable[bool]]) -> None:
        """Wait until the nodes serve.

        Raises: ConnectionFailed with the end of a log, if a node exits or the wait times out.
        """
        deadline = time.monotonic() + READY_SECONDS
        while True:
            for name, process in self._running.items():
                if process.poll() is not None:
                    raise ConnectionFailed(f"{name} ended at its start: {self._log_tail(name)}")
            try:
                if await is_ready():
                    return
            except OSError, ConnectionFailed:
                pass  # Some node is not listening yet.
            if time.monotonic() > deadline:
                tail = self._log_tail(next(iter(self._running)))
                raise ConnectionFailed(f"not ready after {READY_SECONDS:.0f} seconds: {tail}")
            await asyncio.sleep(_POLL_SECONDS)

    def _log_tail(self, name: str) -> str:
        lines = (self._directory / f"{name}.log").read_text("utf-8", "replace").splitlines()
        return " / ".join(line.strip() for line in lines[-_LOG_LINES:]) or "its log is empty"

    def kill(self, *names: str) -> None:
        """SIGKILL these processes and their children, and wait for them."""
        processes = [self._running[name] for name in names]
        for process in processes:
            if process.poll() is None:
                # It has not been reaped, so its id cannot have been reused.
                os.killpg(process.pid, signal.SIGKILL)
        for process in processes:
            process.wait()

    def kill_all(self) -> None:
        self.kill(*self._running)
        self._running.clear()
