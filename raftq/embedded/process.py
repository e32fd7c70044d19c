"""A node in a child process, which several processes of one user can share.

The child listens on an abstract Unix socket. Whoever binds that name starts the child, so there is
only one, and the name is free again when it exits. A connection sends one line and gets JSON lines:

    hold      keeps the node running until the connection ends; gets `addresses` or `error`
    status    gets `not_ready`
"""

import asyncio
import errno
import json
import logging
import os
import pickle
import signal
import socket
import struct
import subprocess
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from raftq import errors
from raftq.embedded.address import format_address, parse_address
from raftq.embedded.runtime import NOT_RUNNING, Addresses, LoopRuntime, NodeOptions
from raftq.embedded.thread import milestone
from raftq.env.disk import RealDisk
from raftq.env.loop import run
from raftq.env.process import after_fork, release_inherited
from raftq.env.signals import survive_hangup
from raftq.observability.logs import configure, logger

_log = logger("raftq.embedded")

RESTART_SECONDS: Final = 0.5
STATUS_SECONDS: Final = 2.0
_RETRY_SECONDS: Final = 0.05
_MAIN: Final = "from raftq.embedded.process import main; main()"

_private: set[socket.socket] = set()
"""Sockets that must close when this process exits, even if it has forked."""


def _release_private() -> None:
    while _private:
        release_inherited(_private.pop().fileno())


after_fork(_release_private)


class ProcessRuntime:
    """The application's side. One thread holds the node, and restarts a shared one that exits."""

    def __init__(self, options: NodeOptions, *, shared: bool) -> None:
        self.pid: int | None = None
        self._options = replace(options, data=options.data.absolute())
        self._shared = shared
        self._owner = os.getpid()
        self._name = f"\0raftq-{os.urandom(16).hex()}"
        self._hold: socket.socket | None = None
        self._child: subprocess.Popen[bytes] | None = None
        self._stopping = threading.Event()
        self._started: Future[Addresses] = milestone()
        self._failed: Future[BaseException] = milestone()
        self._ended: Future[None] = milestone()

    @property
    def is_running(self) -> bool:
        return self.pid is not None

    async def start(self) -> Addresses:
        threading.Thread(target=self._supervise, name="raftq-node-process", daemon=True).start()
        return await asyncio.wrap_future(self._started)

    def _supervise(self) -> None:
        try:
            if self._shared:
                RealDisk(str(self._options.data)).unlock()  # Creates the directory durably.
                found = self._options.data.stat()
                self._name = f"\0raftq-{found.st_dev}-{found.st_ino}"
            while not self._stopping.is_set():
                self._run_once()
        except Exception as error:
            if self._started.done():
                _log.error("node process failed", node=self._options.name, error=str(error))
            else:
                self._started.set_exception(error)
            self._failed.set_result(error)
        finally:
            self._ended.set_result(None)

    def _run_once(self) -> None:
        """Hold the node until it exits or `stop` is called. Raises unless it can be restarted."""
        with socket.socket(socket.AF_UNIX) as hold:
            self._hold = hold
            if not self._shared:
                _private.add(hold)
            try:
                with suppress(ConnectionError):  # The node is not listening yet, or has exited.
                    self._connect(hold)
                    self._read(hold)
            finally:
                _private.discard(hold)
                was_running, self.pid = self.is_running, None
        child, self._child = self._child, None
        if self._stopping.is_set():
            if child is not None and not self._shared:
                child.wait()
        elif child is not None and not (self._shared and was_running):
            raise errors.RaftqError(f"the node's process exited with status {child.wait()}")
        elif was_running:
            _log.warning("node process exited; restarting it", node=self._options.name)
        self._stopping.wait(RESTART_SECONDS if was_running else _RETRY_SECONDS)

    def _connect(self, hold: socket.socket) -> None:
        with socket.socket(socket.AF_UNIX) as listener:
            try:
                listener.bind(self._name)
                listener.listen()
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                listener.close()
            hold.connect(self._name)
            if _peer_user(hold) not in (0, os.geteuid()):
                raise errors.InvalidArgument(f"{self._options.data} is in use by another user")
            hold.sendall(b"hold\n")
            if listener.fileno() >= 0:
                self._spawn(listener.fileno())
        if self._stopping.is_set():
            self._release()

    def _spawn(self, listener: int) -> None:
        self._child = child = subprocess.Popen(  # noqa: S603 - this interpreter.
            [sys.executable, "-P", "-c", _MAIN],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[listener],
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
            start_new_session=True,  # After Ctrl-C the application still needs it to flush.
        )
        level = logging.getLogger("raftq").getEffectiveLevel()
        arguments = pickle.dumps((self._options, listener, level))
        threading.Thread(target=child.communicate, args=(arguments,), daemon=True).start()

    def _read(self, hold: socket.socket) -> None:
        with hold.makefile("rb") as lines:
            for reply in map(json.loads, lines):
                if "error" in reply:
                    raise _decode_error(*reply["error"])
                if reply["name"] != self._options.name:
                    raise errors.ClusterMismatch(
                        f"{self._options.data} belongs to node {reply['name']!r}; "
                        "give each node its own data directory"
                    )
                self.pid = reply["pid"]
                if not self._started.done():
                    self._keep_ports(addresses := Addresses(*reply["addresses"]))
                    self._started.set_result(addresses)

    def _keep_ports(self, addresses: Addresses) -> None:
        """Restart on the ports that clients already know."""
        port = parse_address(addresses.client).port
        listen = format_address(parse_address(self._options.listen)._replace(port=port))
        self._options = replace(self._options, listen=listen, admin_listen=addresses.admin)

    def not_ready(self) -> list[str]:
        try:
            with socket.socket(socket.AF_UNIX) as probe, probe.makefile("rb") as lines:
                probe.settimeout(STATUS_SECONDS)
                probe.connect(self._name)
                probe.sendall(b"status\n")
                return list(json.loads(lines.readline())["not_ready"])
        except TimeoutError:
            return ["the node's process does not respond"]
        except (OSError, ValueError):
            return [NOT_RUNNING]

    async def failed(self) -> BaseException:
        return await asyncio.wrap_future(self._failed)

    def _release(self) -> None:
        self._stopping.set()
        if self._hold is not None:
            with suppress(OSError):  # Not connected.
                self._hold.shutdown(socket.SHUT_WR)

    async def stop(self) -> None:
        if self._owner == os.getpid():
            self._release()
            await asyncio.wrap_future(self._ended)

    def kill(self) -> None:
        if self._owner == os.getpid():
            self._stopping.set()
            if (child := self._child) is not None and not self._shared:
                child.kill()
            self._release()
            self._ended.result()


def _peer_user(connection: socket.socket) -> int:
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int(struct.unpack("iII", credentials)[1])


def _encode_error(error: BaseException) -> list[Any]:
    if isinstance(error, OSError) and error.errno:
        return ["OSError", error.errno, error.strerror, error.filename and str(error.filename)]
    return [type(error).__name__, str(error)]


def _decode_error(name: str, *arguments: Any) -> Exception:
    kind: type[Exception] = (
        OSError if name == "OSError" else getattr(errors, name, errors.RaftqError)
    )
    return kind(*arguments)


class _Child:
    """The node's side: runs it until the last holder has left."""

    def __init__(self, options: NodeOptions) -> None:
        self._name = options.name
        self._runtime = LoopRuntime(options)
        self._holders: list[asyncio.StreamWriter] = []
        self._was_held = asyncio.Event()
        self._stopping = asyncio.Event()
        self._greeting: dict[str, Any] | None = None

    async def serve(self, listener: socket.socket) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._stopping.set)
        await asyncio.start_unix_server(self._accept, sock=listener)
        await self._was_held.wait()
        try:
            failure = await self._runtime.serve(self._started, self._stopping)
        except asyncio.CancelledError:  # Stopped while starting.
            failure = None
        except Exception as error:
            failure = error
        if failure is not None:
            for holder in self._holders:
                _reply(holder, {"error": _encode_error(failure)})
            await asyncio.sleep(_RETRY_SECONDS)  # Lets the loop write.
        # Holders take the end of their connection to mean that the ports are free.
        os._exit(0 if failure is None else 1)

    def _started(self, addresses: Addresses) -> None:
        self._greeting = {"name": self._name, "pid": os.getpid(), "addresses": addresses}
        for holder in self._holders:
            _reply(holder, self._greeting)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError, ValueError):
            user = _peer_user(writer.get_extra_info("socket"))
            if os.geteuid() in (0, user):
                request = await reader.readline()
                if request == b"status\n":
                    reasons = self._runtime.not_ready() if self._greeting else [NOT_RUNNING]
                    _reply(writer, {"not_ready": reasons})
                elif request == b"hold\n":
                    await self._hold(reader, writer)
        writer.close()

    async def _hold(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._stopping.is_set():
            self._holders.append(writer)
            self._was_held.set()
            if self._greeting:
                _reply(writer, self._greeting)
            with suppress(ConnectionError):
                await reader.read(1)
            self._holders.remove(writer)
            if self._holders:
                return
            self._stopping.set()
        await asyncio.sleep(3600)  # The connection ends with the process.


def _reply(writer: asyncio.StreamWriter, reply: dict[str, Any]) -> None:
    if not writer.is_closing():
        writer.write(json.dumps(reply).encode() + b"\n")


def main() -> None:
    """The entry point of the child process."""
    options, listener, level = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the parent.
    configure(level=level)
    survive_hangup()
    run(_Child(options).serve(socket.socket(fileno=listener)), server=True)
