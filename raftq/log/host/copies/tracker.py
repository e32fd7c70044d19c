"""Increments this data directory's generation as its logs are written, and stores those of its peers.

The generation is a counter that a node announces on its links. `guard.py` refuses a directory whose counter
is behind what a peer has seen, because that is an outdated copy.

Invariant: a generation is announced only after it is synced, so a crash never makes a directory
look like an old copy of itself. Nothing waits for that sync, and an idle node writes nothing.
"""

import errno
from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.handshake import DirectoryGeneration, decode_generation
from raftq.log.host.copies import history
from raftq.log.host.copies.store import GenerationStore
from raftq.log.host.transport.links import Links

ANNOUNCEMENT: Final = "generation"
"""The value of the field `do` in the BOOTSTRAP frame that announces a generation."""

PAUSE_SECONDS: Final = 0.1
"""The minimum time between two syncs of the file."""


class GenerationTracker:
    """Writes, syncs and announces generations.

    `run` is this process's random id. `failed` is called when the disk fails.
    """

    def __init__(
        self,
        store: GenerationStore,
        links: Links,
        loop: AbstractEventLoop,
        *,
        run: int,
        failed: Callable[[OSError], None],
    ) -> None:
        self._store = store
        self._links = links
        self._loop = loop
        self._run = run
        self._failed = failed
        self._durable: DirectoryGeneration | None = None
        self._is_outdated = True
        """The node has started or written since the last generation."""
        self._is_unsynced = False
        self._is_busy = True
        self._timer: TimerHandle | None = None
        self._is_stopped = False

    def start(self) -> None:
        """Record that this process has started. Call it only after the peers have been probed."""
        self._resume()

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        self._store.close()

    def wrote(self) -> None:
        """Note that a log got an entry, a term or a vote."""
        self._is_outdated = True
        if not self._is_busy:
            self._resume()

    def link_up(self, node: str) -> None:
        if self._durable is not None:
            fields = {"do": ANNOUNCEMENT, "generation": list(self._durable)}
            self._links.link(node).send(FrameKind.BOOTSTRAP, cbor.encode(fields))

    def received(self, node: str, fields: dict[str, Any]) -> None:
        """Store a peer's announcement. Raises: ProtocolError."""
        generation, identity = decode_generation(fields["generation"]), self._links.identity
        self._links.link(node).run = generation.run
        member = identity.member(node)
        if member is None or identity.state != "active":
            return
        known = self._store.seen(member.incarnation, len(identity.former))
        if known is not None and known.run == generation.run and known >= generation:
            return
        members = [each.incarnation for each in identity.members]
        with suppress(OSError):  # A disk that has failed also fails the next sync.
            self._store.write_seen(member.incarnation, len(identity.former), generation, members)
        self._is_unsynced = True
        if not self._is_busy:
            self._resume()

    def _resume(self) -> None:
        identity = self._links.identity
        is_due = self._is_outdated or self._is_unsynced
        self._is_busy = is_due and identity.state == "active"
        if self._is_stopped or not self._is_busy:
            return
        try:
            if self._is_outdated:
                self._store.write_history(history.advanced(self._store.history, self._run))
            self._is_outdated = self._is_unsynced = False
            self._store.sync(self._synced)
        except OSError as error:
            self._synced(error)

    def _synced(self, error: OSError | None) -> None:
        if self._is_stopped:
            return
        if error is not None and error.errno not in {errno.ENOSPC, errno.EDQUOT}:
            self._failed(error)
            return
        self._timer = self._loop.call_later(PAUSE_SECONDS, self._resume)
        if error is not None:
            self._is_outdated = True
        elif self._durable != self._store.history[-1]:
            self._durable = self._store.history[-1]
            for node in self._links.up():
                self.link_up(node)
