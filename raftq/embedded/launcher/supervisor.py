"""Keeps the processes of `raftq node --processes N` running.

Rules

1. A child gets its settings on standard input, because they may hold passwords. It exits when that
   pipe closes, so none outlives the supervisor (`raftq/cli/framework/parent.py`).
2. Only the first process may bootstrap a cluster. Any other new one waits until another process of this
   node is a member, and joins through that one.
3. A child that exits is started again after a growing pause, unless it was removed from the cluster.
   The others keep serving: one damaged directory must not take the whole machine away.
4. If no child can start at all, the supervisor fails, as a single node does.
5. A child gets SIGHUP only once it listens. Earlier, it may have no handler yet, and would die.
6. A child's event loop prints heartbeats. A child that `raftq/base/env/service_manager.py` finds frozen is killed, and
   then started again by rule 3.
7. The node is ready once a child listens, and none is still opening its data. A child that joins is not
   waited for, because joining needs a quorum.
8. Once another release is installed, a child that exits stays down: it would come back as that release.
"""

import asyncio
import os
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from raftq.base.backoff import Backoff
from raftq.base.env.service_manager import HEARTBEAT_SECONDS, FreezeDetector, ServiceManager, ThreadProbe
from raftq.base.env.signals import SHUTDOWN_SECONDS
from raftq.base.installation import require_own_files
from raftq.base.observability.logs import logger
from raftq.base.task_groups import cancel_all
from raftq.embedded import stored_identity
from raftq.errors import UnsupportedVersion

_log = logger("raftq.server")

RESTART_SECONDS: Final = Backoff(first=0.5, limit=30.0)
STABLE_SECONDS: Final = 60.0
"""After a child has run this long, its next exit counts as the first."""

KILL_SECONDS: Final = SHUTDOWN_SECONDS + 3
"""A child limits its own shutdown, so only a frozen one is still there after this time."""

HEARTBEAT_LINE: Final = "heartbeat"

_POLL_SECONDS: Final = 0.1


class ListeningReport(msgspec.Struct):
    """The line that a child prints once its ports are open."""

    node: str
    listen: str
    admin_listen: str | None
    url: str


@dataclass(eq=False, kw_only=True)
class SupervisedProcess:
    """One process of the node, across its restarts."""

    name: str
    directory: Path
    is_first: bool
    settings: Callable[[str | None], bytes]
    """Returns the line for its standard input, given the URL to join through, if it has to."""
    process: Process | None = None
    listening: ListeningReport | None = None
    has_failed: bool = False
    is_waiting_to_join: bool = False
    has_to_join: bool = False
    freezes: FreezeDetector = field(default_factory=FreezeDetector)

    def send_signal(self, number: int) -> None:
        """Signal the process, if it runs."""
        if self.process is not None and self.process.returncode is None:
            with suppress(ProcessLookupError):
                self.process.send_signal(number)

    def is_member(self) -> bool:
        """Whether its data directory belongs to a cluster."""
        stored = stored_identity.stored_node(self.directory)
        return stored is not None and stored.is_active

    def is_removed(self) -> bool:
        """Whether its data directory records that it was removed from the cluster."""
        stored = stored_identity.stored_node(self.directory)
        return stored is not None and stored.incarnation in stored.removed


class Supervisor:
    """Runs the children. It calls `on_listening` once, when the first in the list has opened its ports.

    Use it on the main thread: the kernel signals a child as soon as the thread that started it ends.
    """

    def __init__(
        self,
        children: Sequence[SupervisedProcess],
        on_listening: Callable[[ListeningReport], None],
        service: ServiceManager,
    ) -> None:
        self._service = service
        self._children = list(children)
        self._on_listening = on_listening
        self._stopping = asyncio.Event()
        self._is_clean = True
        self._has_reported = False
        self._replacement: UnsupportedVersion | None = None
        self.has_listened = False

    def stop(self) -> None:
        """Stop all children at once. Each transfers its leaderships first."""
        if not self._stopping.is_set():
            self._stopping.set()
            self._service.stopping()
            self._signal_all(signal.SIGTERM)
            asyncio.get_running_loop().call_later(KILL_SECONDS, self._signal_all, signal.SIGKILL)

    def hang_up(self) -> None:
        """Pass SIGHUP on."""
        with self._service.reloading():
            for child in self._children:
                if child.listening is not None:
                    child.send_signal(signal.SIGHUP)

    def _signal_all(self, number: int) -> None:
        for child in self._children:
            child.send_signal(number)

    async def run(self) -> bool:
        """Run until stopped, or until all children are removed. Returns whether they ended cleanly."""
        self._service.start_heartbeat()
        await asyncio.gather(*map(self._keep_running, self._children))
        return self._is_clean

    async def _keep_running(self, child: SupervisedProcess) -> None:
        loop, pauses = asyncio.get_running_loop(), RESTART_SECONDS.pauses()
        while not child.is_removed():
            join = await self._url_to_join(child)
            if self._stopping.is_set():
                return
            if self._is_replaced():
                _log.error("cannot start a process", process=child.name, error=str(self._replacement))
                self._is_clean = False
                self._note_failure(child)
                return
            started_at = loop.time()
            status = await self._run_once(child, join)
            if self._stopping.is_set():
                # A child that is still importing has no handler for SIGTERM, and nothing to close.
                self._is_clean &= status in (0, -signal.SIGTERM)
                return
            if child.is_removed():
                break
            self._note_failure(child)
            if self._stopping.is_set():
                return
            if loop.time() - started_at >= STABLE_SECONDS:
                pauses = RESTART_SECONDS.pauses()
            pause = next(pauses)
            _log.error("process exited; restarting it", process=child.name, status=status, seconds=pause)
            await self._sleep(pause)
        self._children.remove(child)
        self._report_if_ready()
        _log.warning("process was removed from the cluster, and stays down", process=child.name)

    def _is_replaced(self) -> bool:
        """Whether another release has been found installed, now or earlier."""
        try:
            require_own_files()
        except UnsupportedVersion as error:
            self._replacement = error
        return self._replacement is not None

    def _note_failure(self, child: SupervisedProcess) -> None:
        child.has_failed = True
        self._report_if_ready()
        if self._cannot_start():
            self._is_clean = False
            self.stop()

    def _report_if_ready(self) -> None:
        is_listening = any(each.listening for each in self._children)
        has_settled = all(each.listening or each.has_failed or each.has_to_join for each in self._children)
        if is_listening and has_settled:
            self._service.ready()

    def _cannot_start(self) -> bool:
        are_stuck = all(each.has_failed or each.is_waiting_to_join for each in self._children)
        return are_stuck and not self.has_listened

    async def _url_to_join(self, child: SupervisedProcess) -> str | None:
        """Wait for a member among the children, if this one needs it. A stop, or rule 8, ends the wait."""
        if child.is_first or child.is_member():
            return None
        child.has_to_join = True
        child.is_waiting_to_join = True
        try:
            while not self._stopping.is_set() and self._replacement is None:
                for other in self._children:
                    if other.listening is not None and other.is_member():
                        return other.listening.url
                await self._sleep(_POLL_SECONDS)
            return None
        finally:
            child.is_waiting_to_join = False

    async def _sleep(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    async def _run_once(self, child: SupervisedProcess, join: str | None) -> int:
        """Start the child, and return its exit status, which is negative for a signal."""
        try:
            process = child.process = await _spawn(child)
        except OSError as error:
            _log.error("cannot start a process", process=child.name, error=str(error))
            return 1
        assert process.stdin is not None
        assert process.stdout is not None
        if self._stopping.is_set():
            child.send_signal(signal.SIGTERM)
        _log.info("process started", process=child.name, pid=process.pid)
        watching = asyncio.create_task(_kill_when_frozen(child, process.pid))
        try:
            process.stdin.write(child.settings(join) + b"\n")
            async for line in process.stdout:
                self._read_report(child, line)
            return await process.wait()
        finally:
            child.listening = None
            process.stdin.close()
            await cancel_all([watching])

    def _read_report(self, child: SupervisedProcess, line: bytes) -> None:
        if line.rstrip() == HEARTBEAT_LINE.encode():
            child.freezes.note_heartbeat()
            return
        try:
            child.listening = msgspec.json.decode(line, type=ListeningReport)
        except msgspec.DecodeError:
            return  # A library, or a hook of the interpreter, has printed something.
        self.has_listened = True
        # Scripts expect the node's own addresses, unless that process was removed.
        if child is self._children[0] and not self._has_reported:
            self._has_reported = True
            self._on_listening(child.listening)
        self._report_if_ready()


async def _kill_when_frozen(child: SupervisedProcess, pid: int) -> None:
    probe = ThreadProbe(pid)
    child.freezes.note_restart()
    while True:
        await asyncio.sleep(HEARTBEAT_SECONDS)
        is_starting = child.listening is None
        if child.freezes.check(probe.activity(), seconds=HEARTBEAT_SECONDS, is_starting=is_starting):
            break
    seconds = child.freezes.silent_seconds
    _log.error("process is frozen; killing it", process=child.name, seconds=seconds)
    child.freezes.note_kill()
    child.send_signal(signal.SIGKILL)


async def _spawn(child: SupervisedProcess) -> Process:
    """Start the child in a session of its own, so that Ctrl-C in a terminal reaches only the supervisor."""
    # It imports raftq from where this process did, and nothing from the working directory.
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    # The name and the directory are there for `ps`.
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "raftq", "node", "--supervised"),
        *("--name", child.name, "--data", str(child.directory)),
        stdin=PIPE,
        stdout=PIPE,
        env=environment,
        start_new_session=True,
    )
