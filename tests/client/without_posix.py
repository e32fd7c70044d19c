"""Importing this hides what Python lacks on Windows, and offers that system's kind of event loop."""

import asyncio.proactor_events
import os
import re
import select
import selectors
import socket
import sys
from functools import partial
from importlib import import_module

MODULES = "fcntl grp pty pwd readline resource syslog termios tty uvloop"
NAMES = {
    "asyncio": r"\w+_unix_\w+",
    "os": r"fork\w*|register_at_fork|[gs]ete?[ugs]id|[gs]etpg\w+|killpg|p(read|write)v?|(read|write)v"
    r"|fdatasync|f?statvfs|[fl]?chown|fchmod|posix_\w+|sched_\w+|sysconf|uname|memfd_create|eventfd\w*"
    r"|pipe2|nice|getloadavg|[gs]et_blocking|WNOHANG|O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK|D?SYNC)",
    "select": r"e?poll|E?POLL\w+",
    "signal": r"SIG(?!(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN)$)\w+|pthread_\w+|alarm|[gs]etitimer",
    "socket": r"AF_UNIX|SO_REUSEPORT|SO_PEERCRED|TCP_USER_TIMEOUT|MSG_DONTWAIT|(send|recv)_fds",
    "time": r"clock_\w+|CLOCK_\w+|tzset",
}

socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # Windows emulates it with TCP.
sys.modules.update(dict.fromkeys(MODULES.split()))
for module, pattern in NAMES.items():
    for name in filter(re.compile(pattern).fullmatch, dir(import_module(module))):
        delattr(sys.modules[module], name)
selectors.DefaultSelector = selectors.SelectSelector
os.process_cpu_count = os.cpu_count


class Proactor:
    """Completes socket operations, in place of an I/O completion port."""

    def set_loop(self, loop):
        self.loop, self.pending = loop, []

    def start(self, sock, operation, *, writes=False):
        future = self.loop.create_future()
        self.pending.append((future, sock, operation, writes))
        return future

    def recv(self, sock, size):
        return self.start(sock, lambda: sock.recv(size))

    def recv_into(self, sock, buffer):
        return self.start(sock, lambda: sock.recv_into(buffer))

    def send(self, sock, data):
        return self.start(sock, lambda: sock.sendall(data), writes=True)

    def connect(self, sock, address):
        return self.start(sock, lambda: sock.connect(address), writes=True)

    def select(self, timeout):
        self.pending = [op for op in self.pending if not op[0].done() and op[1].fileno() >= 0]
        waiting = ([op[1] for op in self.pending if op[3] is writes] for writes in (False, True))
        ready = select.select(*waiting, [], timeout)
        for future, sock, operation, writes in self.pending:
            if sock in ready[writes]:
                sock.setblocking(True)
                try:
                    future.set_result(operation())
                except OSError as error:
                    future.set_exception(error)
        return []

    def close(self):
        self.pending.clear()


def proactor_loop():
    """It has the transports of Windows' default loop, and no `add_reader` or signal handlers."""
    loop = asyncio.proactor_events.BaseProactorEventLoop(Proactor())
    loop.call_soon(loop._loop_self_reading)
    return loop
