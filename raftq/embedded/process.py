"""Runs an embedded node in a child process, for `Node(run_in="process")` and `Node(shared=True)`.

Several processes of one user can share the node. They connect to it through `raftq.base.env.child_sockets`.
A connection sends one line and gets JSON lines:

    hold      keeps the node running until the connection ends; gets `addresses` and `security`, or `error`,
              and `lost_majorities` if the node's stop has caused any
    status    gets `not_ready`
    ask NAME  gets the `answer` to one of `raftq.embedded.questions`, or `error`

A process with an open `hold` connection is called a holder here.
"""

import asyncio
import json
import logging
import os
import pickle
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftq import errors
from raftq.base import last_release
from raftq.base.env.child_sockets import ChildEndpoint, Inherited, PrivateEndpoint, SharedEndpoint, network_namespace
from raftq.base.env.disk import RealDisk
from raftq.base.env.loop import run
from raftq.base.env.service_output import buffer_output, exit_at_once
from raftq.base.env.signals import SHUTDOWN_SECONDS, exit_after, stop_on_signal, survive_hangup
from raftq.base.env.stdio import prepare_streams
from raftq.base.env.threads import Promise, RealThread, unpatched_popen
from raftq.base.installation import require_own_files, require_own_parent
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.observability.logs import configure, logger
from raftq.embedded import shared_security
from raftq.embedded.address import format_address, parse_address
from raftq.embedded.argument_wording import ArgumentWording
from raftq.embedded.runtime import (
    ASK_SECONDS,
    NOT_RUNNING,
    BoundAddresses,
    LoopRuntime,
    NodeOptions,
    given_paths,
)
from raftq.embedded.stop_warning import warn_of
from raftq.version import VERSION

_log = logger("raftq.embedded")

RESTART_SECONDS: Final = 0.5
STATUS_SECONDS: Final = 2.0
UNHELD_SECONDS: Final = 30.0
DRAIN_SECONDS: Final = 10.0
"""How long a node that was signalled together with its service waits for the service to exit."""
_EXIT_SECONDS: Final = SHUTDOWN_SECONDS + 2
_RETRY_SECONDS: Final = 0.05
_PUBLIC_QUESTIONS: Final = frozenset({"unavailable_queues"})
"""What a worker may ask after it has dropped its privileges. Any local user can then ask the same."""
_MAIN: Final = f"from raftq.embedded.process import main; main({VERSION!r})"


class ProcessRuntime:
    """The application's side. One thread keeps the `hold` connection, and restarts the node after SIGTERM.

    A shared node is restarted however it exits.
    """

    def __init__(self, options: NodeOptions, *, shared: bool) -> None:
        self.pid: int | None = None
        self._options = replace(options, data=options.data.absolute())
        self._shared = shared
        self._wording = ArgumentWording(given_paths(options))
        self._owner = os.getpid()
        self._endpoint: PrivateEndpoint | SharedEndpoint = PrivateEndpoint()
        self._hold: socket.socket | None = None
        self._child: subprocess.Popen[bytes] | None = None
        self._stopping: Promise[None] = Promise()
        self._started: Promise[BoundAddresses] = Promise()
        self._failed: Promise[BaseException] = Promise()
        self._ended: Promise[None] = Promise()

    @property
    def is_running(self) -> bool:
        return self.pid is not None

    async def start(self) -> BoundAddresses:
        RealThread(self._supervise, name="raftq-node-process")
        return await self._started.get()

    def _supervise(self) -> None:
        try:
            if self._shared:
                RealDisk(str(self._options.data)).unlock()  # Creates the directory durably.
                self._endpoint = SharedEndpoint(self._options.data)
            while not self._stopping.is_done:
                self._run_once()
        except Exception as error:
            self._wording.reword(error)
            is_removed = isinstance(error, errors.RaftqError) and error.reason == "node_removed"
            if not self._started.is_done:
                self._started.set_exception(error)
            elif not is_removed:  # The node has logged that.
                _log.error("node process failed", node=self._options.name, error=str(error))
            self._failed.set_result(error)
        finally:
            self._ended.set_result(None)

    def _run_once(self) -> None:
        """Stay connected until the node exits or `stop` is called. Raises unless it can be restarted."""
        try:
            # A ConnectionError means that the node is not listening yet, or has exited.
            with suppress(ConnectionError), self._endpoint.attach(self._spawn) as hold:
                hold.sendall(b"hold\n")
                self._hold = hold
                if self._stopping.is_done:
                    self._end_hold()
                self._read(hold)
        finally:
            self._hold = None
            was_running, self.pid = self.is_running, None
        child, self._child = self._child, None
        if self._stopping.is_done:
            if child is not None and not self._shared:
                child.wait()
        elif child is not None and not (was_running and (self._shared or child.wait() == 0)):
            require_own_files()  # The files may have changed while the child was starting.
            raise errors.RaftqError(f"the node's process exited with status {child.wait()}")
        elif was_running:
            _log.warning("node process exited; restarting it", node=self._options.name)
        self._stopping.wait(RESTART_SECONDS if was_running else _RETRY_SECONDS)

    def _spawn(self, inherited: Inherited) -> None:
        require_own_files()
        self._child = child = unpatched_popen()(
            [sys.executable, "-P", "-c", _MAIN],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=inherited.descriptors,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
            start_new_session=True,  # After Ctrl-C the application still needs it to flush.
        )
        level = logging.getLogger("raftq").getEffectiveLevel()
        arguments = pickle.dumps((self._options, inherited, level))
        try:
            RealThread(partial(child.communicate, arguments), name="raftq-node-reaper")
        except RuntimeError:  # The interpreter is exiting, and its last handlers need the node.
            with child.stdin:
                child.stdin.write(arguments)

    def _read(self, hold: socket.socket) -> None:
        with hold.makefile("rb") as lines:
            for reply in map(json.loads, lines):
                if "error" in reply:
                    raise _decode_error(reply)
                if reply["name"] != self._options.name:
                    raise errors.ClusterMismatch(
                        f"{self._options.data} belongs to node {reply['name']!r}; give each node its own data directory"
                    )
                if len({reply["network"], network_namespace()} - {None}) > 1:
                    raise errors.InvalidArgument(
                        f"{self._options.data} is in use by a node in another container; "
                        "processes that share a node must share a network"
                    )
                if "lost_majorities" in reply:
                    warn_of(reply["lost_majorities"])
                elif self._child is None and not self.is_running:  # Another process has started this node.
                    advertised = BoundAddresses(*reply["addresses"]).advertised
                    shared_security.check_same(self._options, reply.get("security"), advertised)
                    self._warn_of_ignored(reply.get("security"))
                    self._request_level()
                self.pid = reply["pid"]
                if not self._started.is_done:
                    self._keep_ports(addresses := BoundAddresses(*reply["addresses"]))
                    self._started.set_result(addresses)

    def _warn_of_ignored(self, running: dict[str, Any] | None) -> None:
        if self._started.is_done:  # After a restart of the node, `_keep_ports` has changed the options.
            return
        if ignored := shared_security.ignored(self._options, running):
            reason = f"the shared node gets these only once all of its processes have stopped: {', '.join(ignored)}"
            _log.warning("setting is ignored", reason=reason)

    def _request_level(self) -> None:
        """Pass on `raise_level_to`. It is a standing request, so a node that cannot take it fails no start."""
        level = self._options.raise_level_to
        if level is None or level < LOWEST_LIVE_LEVEL:
            return
        try:
            self._ask(f"request_level_{level}")
        except errors.RaftqError as error:
            _log.warning("setting is ignored", reason=f"the shared node does not take `raise_level_to`: {error}")

    def _keep_ports(self, addresses: BoundAddresses) -> None:
        """Restart on the ports that clients already know."""
        port = parse_address(addresses.client).port
        listen = format_address(parse_address(self._options.listen)._replace(port=port))
        self._options = replace(self._options, listen=listen, admin_listen=addresses.admin)

    def not_ready(self) -> list[str]:
        try:
            with self._endpoint.connect(STATUS_SECONDS) as probe, probe.makefile("rb") as lines:
                probe.sendall(b"status\n")
                return list(map(self._wording.text, json.loads(lines.readline())["not_ready"]))
        except TimeoutError:
            return ["the node's process does not respond"]
        except OSError, ValueError, errors.InvalidArgument:
            return [NOT_RUNNING]

    async def ask(self, question: str) -> Any:
        answer: Promise[Any] = Promise()
        RealThread(partial(answer.resolve, partial(self._ask, question)), name="raftq-node-ask")
        return await answer.get()

    def _ask(self, question: str) -> Any:
        try:
            with self._endpoint.connect(ASK_SECONDS) as probe, probe.makefile("rb") as lines:
                probe.sendall(f"ask {question}\n".encode())
                line = lines.readline()
        except TimeoutError:
            raise errors.Timeout("the node's process does not respond") from None
        except OSError:
            line = b""
        if not line.endswith(b"\n"):
            raise errors.ConnectionFailed(NOT_RUNNING)
        reply = json.loads(line)
        if "error" in reply:
            raise _decode_error(reply)
        return reply["answer"]

    async def failed(self) -> BaseException:
        return await self._failed.get()

    def _end_hold(self) -> None:
        self._stopping.set_result(None)
        if (hold := self._hold) is not None:
            with suppress(OSError):  # Not connected.
                hold.shutdown(socket.SHUT_WR)

    async def stop(self) -> None:
        if self._owner == os.getpid():
            self._end_hold()
            try:
                async with asyncio.timeout(_EXIT_SECONDS):
                    await self._ended.get()
            except TimeoutError:
                self._give_up()

    def _give_up(self) -> None:
        """Stop waiting for a node whose process is stopped or stuck, and kill it unless it is shared."""
        _log.warning("node process does not exit", node=self._options.name)
        self.pid = None
        if (child := self._child) is not None and not self._shared:
            child.kill()

    def kill(self) -> None:
        if self._owner == os.getpid():
            self._stopping.set_result(None)
            if (child := self._child) is not None and not self._shared:
                child.kill()
            self._end_hold()
            if not self._ended.wait(_EXIT_SECONDS):
                self._give_up()


def _encode_error(error: BaseException) -> dict[str, Any]:
    if isinstance(error, OSError) and error.errno:
        return {"error": ["OSError", error.errno, error.strerror, error.filename and str(error.filename)]}
    reason = error.reason if isinstance(error, errors.RaftqError) else None
    return {"error": [type(error).__name__, str(error)], "reason": reason}


def _decode_error(reply: dict[str, Any]) -> Exception:
    name, *arguments = reply["error"]
    if name == "OSError":
        return OSError(*arguments)
    kind: type[errors.RaftqError] = getattr(errors, name, errors.RaftqError)
    [message] = arguments
    return kind(message, reason=reply.get("reason") or last_release.reason_of(kind.code, message))


class _NodeProcess:
    """The child's side: runs the node until the last holder has disconnected."""

    def __init__(self, options: NodeOptions, inherited: Inherited) -> None:
        self._options = options
        self._runtime = LoopRuntime(options, ArgumentWording)
        self._holders: list[asyncio.StreamWriter] = []
        self._last_holder: asyncio.StreamWriter | None = None
        self._endpoint = ChildEndpoint(inherited, self._accept)
        self._was_held = asyncio.Event()
        self._stopping = asyncio.Event()
        self._is_signalled = False
        self._greeting: dict[str, Any] | None = None

    async def serve(self) -> None:
        with stop_on_signal(self._on_signal, seconds=DRAIN_SECONDS + SHUTDOWN_SECONDS / 2):
            await self._serve()

    def _on_signal(self) -> None:
        """Stop once the holders have had time to finish. A second signal does not wait.

        Systemd signals all processes of a service at once.
        """
        if self._is_signalled or not self._holders:
            self._stop()
        self._is_signalled = True
        asyncio.get_running_loop().call_later(DRAIN_SECONDS, self._stop)

    def _stop(self) -> None:
        if not self._stopping.is_set():
            self._stopping.set()
            exit_after(SHUTDOWN_SECONDS)
        if not self._was_held.is_set():
            exit_at_once(0)

    async def _serve(self) -> None:
        await self._endpoint.start()
        await self._was_held.wait()
        try:
            failure = await self._runtime.serve(self._started, self._stopping)
        except asyncio.CancelledError:  # Stopped while starting.
            failure = None
        except Exception as error:
            failure = error
        if failure is not None:
            await _send_last(self._holders, _encode_error(failure))
        elif self._greeting and (lost := self._runtime.lost_majorities):
            holders = [self._last_holder] if self._last_holder else self._holders
            await _send_last(holders, {**self._greeting, "lost_majorities": lost})
        self._endpoint.remove_socket_file()
        # Holders take the end of their connection to mean that the ports are free.
        exit_at_once(0 if failure is None else 1)

    def _started(self, addresses: BoundAddresses) -> None:
        self._greeting = {
            "name": self._options.name,
            "pid": os.getpid(),
            "addresses": addresses,
            "network": network_namespace(),
        }
        for holder in self._holders:
            self._greet(holder)

    def _greet(self, holder: asyncio.StreamWriter) -> None:
        if self._greeting and not holder.is_closing():
            security = shared_security.describe(self._options, is_for_owner=self._endpoint.is_from_owner(holder))
            _reply(holder, {**self._greeting, "security": security})

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError, ValueError):
            request = await reader.readline()
            if request == b"status\n":
                reasons = self._runtime.not_ready() if self._greeting else [NOT_RUNNING]
                _reply(writer, {"not_ready": reasons})
            elif request.startswith(b"ask "):
                question = request.decode().removeprefix("ask ").strip()
                is_owner = self._endpoint.is_from_owner(writer)
                _reply(writer, await self._answer(question, is_owner=is_owner))
            elif request == b"hold\n":
                await self._hold(reader, writer)
        writer.close()
        if not self._was_held.is_set():
            asyncio.get_running_loop().call_later(UNHELD_SECONDS, self._exit_if_unheld)

    async def _answer(self, question: str, *, is_owner: bool) -> dict[str, Any]:
        try:
            if not is_owner and question not in _PUBLIC_QUESTIONS:
                raise errors.AccessDenied(
                    "the node runs as root, so only root or the owner of its data directory may make it leave"
                )
            if not self._greeting:
                raise errors.ConnectionFailed(NOT_RUNNING)
            return {"answer": await self._runtime.ask(question)}
        except errors.RaftqError as error:
            return _encode_error(error)

    def _exit_if_unheld(self) -> None:
        """Exit if the process that started this one died before it could send `hold`."""
        if not self._was_held.is_set():
            exit_at_once(1)

    async def _hold(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._stopping.is_set():
            self._holders.append(writer)
            self._was_held.set()
            self._greet(writer)
            with suppress(ConnectionError):
                await reader.read(1)
            self._holders.remove(writer)
            if self._holders:
                return
            self._last_holder = writer
            self._stop()
        await asyncio.sleep(3600)  # The connection ends with the process.


def _reply(writer: asyncio.StreamWriter, reply: dict[str, Any]) -> None:
    if not writer.is_closing():
        writer.write(json.dumps(reply).encode() + b"\n")


async def _send_last(writers: list[asyncio.StreamWriter], reply: dict[str, Any]) -> None:
    """Send a reply just before the process exits."""
    for writer in writers:
        _reply(writer, reply)
    await asyncio.sleep(_RETRY_SECONDS)  # Lets the loop write.


def main(parent_version: str | None = None) -> None:
    """The entry point of the child process."""
    try:
        require_own_parent(parent_version)
    except errors.UnsupportedVersion as error:
        sys.exit(str(error))
    options, inherited, level = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the parent.
    prepare_streams()
    buffer_output()
    configure(level=level)
    survive_hangup()
    run(_NodeProcess(options, inherited).serve(), server=True)
