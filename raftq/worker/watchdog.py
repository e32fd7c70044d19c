"""Kills process trees, and runs as a watchdog script that does so when the worker is stuck or dead.

The script imports only the standard library, so that it starts fast and stays small. It talks to the
worker through its standard input, which is a socket, and ends when the worker does.

    signals PID GRACE MARGIN   The socket is the worker's signal wakeup descriptor, which Python
                               writes even while a handler holds the GIL. Each signal is echoed. The
                               worker is killed MARGIN seconds after its grace period has ended.
    groups PID                 Each line adds (+PID) or removes (-PID) a handler process. Those that
                               are left when the worker dies are killed.
    busy PID ADDRESS MICROS    Each line is a heartbeat. While they stay out and the worker computes, the
                               service manager at ADDRESS is asked for MICROS more time.
"""

import _socket
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

_POLL_SECONDS = 0.25


def _parents() -> Iterator[tuple[int, int]]:
    """Yield each pid with its parent's. Minimal Linux images have no `ps`, and macOS has no /proc."""
    if os.path.exists("/proc/self/stat"):  # noqa: PTH110 - pathlib is slow to import.
        for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
            with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:  # noqa: PTH123
                yield int(name), int(file.read().rpartition(b")")[2].split()[1])
    else:
        yield from _parents_from_ps()


def _parents_from_ps() -> Iterator[tuple[int, int]]:
    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid="]
    with suppress(OSError), subprocess.Popen(command, stdout=subprocess.PIPE) as listing:  # noqa: S603
        for line in listing.communicate()[0].splitlines():
            process, parent = map(int, line.split())
            if process != listing.pid:
                yield process, parent


def descendants(root: int, *, session: bool = False) -> set[int]:
    """The processes below `root`. With `session`, also the orphans of the session that it leads."""
    children: dict[int, list[int]] = {}
    found = {root}
    for process, parent in _parents():
        children.setdefault(parent, []).append(process)
        with suppress(OSError):
            if session and os.getsid(process) == root:
                found.add(process)
    pending = list(found)
    while pending:
        below = children.pop(pending.pop(), [])
        found.update(below)
        pending += below
    return found - {root}


def kill(processes: Iterable[int]) -> None:
    for process in processes:
        with suppress(OSError):
            os.kill(process, signal.SIGKILL)


def kill_session(leader: int) -> None:
    """Kill a handler process, which may be the caller, and everything that it has started."""
    if leader != os.getpid():
        with suppress(OSError):  # So that it starts nothing while its descendants are listed.
            os.killpg(leader, signal.SIGSTOP)
    kill(descendants(leader, session=True))
    with suppress(OSError):
        os.killpg(leader, signal.SIGKILL)


class ProcessWatchdog:
    """The worker's end of the script. Without an interpreter to run it, nothing is watched."""

    def __init__(self, mode: str, *settings: float | str) -> None:
        # The other end stays open here too, so that writing never fails with a broken pipe.
        # gevent leaves `_socket` alone, and its own sockets belong to one thread.
        self.socket, self._theirs = _socket.socketpair()
        self.socket.settimeout(_POLL_SECONDS)
        self._process: subprocess.Popen[bytes] | None = None
        arguments = map(str, (mode, os.getpid(), *settings))
        if sys.executable and not getattr(sys, "frozen", False):
            with suppress(OSError):
                self._process = subprocess.Popen(  # noqa: S603
                    [sys.executable, "-I", "-S", __file__, *arguments],
                    stdin=self._theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    start_new_session=True,
                )

    def send(self, line: str) -> None:
        with suppress(OSError):
            self.socket.sendall(f"{line}\n".encode())

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self.socket.close()
        self._theirs.close()


def _input(worker: int) -> Iterator[bytes]:
    """Yield what arrives, or nothing after a pause, until the worker is gone.

    The socket does not end if a fork of the worker holds it, so the parent is checked too.
    """
    while True:
        is_alive = os.getppid() == worker
        if select.select([0], [], [], _POLL_SECONDS if is_alive else 0)[0]:
            try:
                data = os.read(0, 4096)
            except OSError:
                return
            if not data:
                return
            yield data
        elif is_alive:
            yield b""
        else:
            return


def _watch_signals(worker: int, grace: float, margin: float) -> None:
    deadline = None
    for data in _input(worker):
        now = time.monotonic()
        for number in data:
            if number in STOP_SIGNALS:
                deadline = now + grace + margin if deadline is None else min(deadline, now + margin)
        with suppress(OSError):
            if data and select.select([], [0], [], 0)[1]:
                os.write(0, data)
        if deadline is not None and now >= deadline:
            kill([worker, *descendants(worker) - {os.getpid()}])
            os.write(2, b"raftq: killed the worker, because a handler kept it from stopping\n")
            return


def _watch_groups(worker: int) -> None:
    leaders: set[int] = set()
    rest = b""
    for data in _input(worker):
        *lines, rest = (rest + data).split(b"\n")
        for number in map(int, lines):
            if number > 0:
                leaders.add(number)
            else:
                leaders.discard(-number)
    for leader in leaders:
        kill_session(leader)


def _is_computing(worker: int) -> bool:
    """Whether any of its threads runs, or waits for a core or a disk."""
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{worker}/task"):  # noqa: PTH208
            with suppress(OSError), open(f"/proc/{worker}/task/{thread}/stat", "rb") as file:  # noqa: PTH123
                if file.read().rpartition(b")")[2].split()[:1] in ([b"R"], [b"D"]):
                    return True
    return False


def _watch_busy(worker: int, address: str, micros: int) -> None:
    manager = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    manager.setblocking(False)
    target = f"\0{address[1:]}" if address.startswith("@") else address
    half_timeout_seconds = micros / 2e6
    due_at = time.monotonic() + half_timeout_seconds
    for heartbeat in _input(worker):
        if heartbeat:
            due_at = time.monotonic() + half_timeout_seconds
        elif time.monotonic() >= due_at and _is_computing(worker):
            due_at = time.monotonic() + half_timeout_seconds
            with suppress(OSError):
                manager.sendto(b"EXTEND_TIMEOUT_USEC=%d" % micros, target)


def _main(mode: str, worker: str, *settings: str) -> None:
    for number in (*STOP_SIGNALS, signal.SIGHUP):  # A supervisor may signal every process.
        signal.signal(number, signal.SIG_IGN)
    if mode == "signals":
        _watch_signals(int(worker), *map(float, settings))
    elif mode == "busy":
        address, micros = settings
        _watch_busy(int(worker), address, int(micros))
    else:
        _watch_groups(int(worker))


if __name__ == "__main__":
    _main(*sys.argv[1:])
