"""Reads again what a read error has made unreadable, and stops the node if nothing else helps.

Unreadable entries become a hole, a range of lost entries, which `fetch.py` requests from the peers meanwhile.
Whichever succeeds first ends the damage. The repair of kept files (`kept.py`) does its own rereading.

Rules:

1. The node stops only if the unreadable data has not shrunk for `UNREADABLE_EXIT_US`. Otherwise its group
   would stay down in a process that looks alive, and no supervisor would act.
2. That time counts only while all peers are connected. One that is down may come back with the data.
3. Corruption alone never stops the node. A restart would not help, and its other groups still serve.
4. A repair that a new Raft core will read back ends the error only once that has succeeded. On a disk that reads
   nothing, each repair would otherwise start the time again.
"""

import errno
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raftq.base.backoff import Backoff
from raftq.base.ids import NEVER, Micros
from raftq.base.limits import SECOND, UNREADABLE_EXIT_US
from raftq.base.observability.logs import logger
from raftq.log.host.view import ReplicaView

_log = logger("raftq.host")

_BACKOFF_US: Final = Backoff(first=SECOND // 10, limit=SECOND)
_STEP_US: Final = 1_000
_ROUNDS_BEFORE_GROWING: Final = 4
"""Holes stay small for the first second and a half, so that there is little to verify after a short error."""


class _RepairSample(NamedTuple):
    """How far the repair was at one time."""

    taken_at: Micros
    unreadable: int
    kept_bytes: int


def unreadable_error(group: int, reason: str) -> OSError:
    """The error with which a node stops, because it can neither read nor fetch a group's data."""
    return OSError(
        errno.EIO,
        f"group {group} has had read errors for {UNREADABLE_EXIT_US // SECOND} s, and no other "
        f"replica supplies the data ({reason}); check the disk and the limit on open files, and "
        "start the node again",
    )


class Rereader:
    """Runs one replica's attempts to read again. `fail` stops the node."""

    def __init__(self, group: ReplicaView, fail: Callable[[OSError], None]) -> None:
        self._group = group
        self._fail = fail
        self.deadline = NEVER
        self._round: Iterator[int] | None = None
        self._rounds = 0
        self._sample: _RepairSample | None = None
        self._stalled_since = NEVER

    def tick(self, now: Micros, *, awaits_read_back: bool) -> None:
        """Take a step. `awaits_read_back` tells whether a new core has yet to read a repair (rule 4)."""
        unreadable = self._count_unreadable()
        if not unreadable:
            self._end_attempts()
            if not awaits_read_back:
                self._sample = None
                self._stalled_since = NEVER
            return
        if self.deadline == NEVER:
            reason = self._group.log.read_error
            _log.warning("read failed, reading again", group=self._group.group, reason=reason)
            self._pause(now)
        elif now >= self.deadline:
            self._check_progress(now, unreadable)
            if not self._group.stopped:
                self._step(now)

    def _count_unreadable(self) -> int:
        """How many entries and parts of kept files are lacking because of read errors."""
        log = self._group.log
        if log.opening_error and (log.holes or log.needs_snapshot):
            # Their locations are unknown, so only a peer or a restart can bring them back.
            return sum(hole.last - hole.first + 1 for hole in log.holes) + log.needs_snapshot
        log.opening_error = ""
        if log.holes or log.kept.is_complete:  # Kept files are repaired only after the log.
            return log.unreadable.count
        return log.kept.files.count_unreadable()

    def _end_attempts(self) -> None:
        self.deadline = NEVER
        self._round = None
        self._rounds = 0

    def _pause(self, now: Micros) -> None:
        self.deadline = Micros(now + _BACKOFF_US.pause(self._rounds))
        self._rounds += 1

    def _step(self, now: Micros) -> None:
        unreadable = self._group.log.unreadable
        if self._round is None:
            self._round = unreadable.read_again()
        if next(self._round, None) is not None:
            self.deadline = Micros(now + _STEP_US)
            return
        self._round = None
        if self._rounds >= _ROUNDS_BEFORE_GROWING and len(self._group.nodes) > 1:
            unreadable.include_following()
        self._pause(now)

    def _check_progress(self, now: Micros, unreadable: int) -> None:
        """Stop the node by rules 1 and 2.

        It compares samples that are far apart. On a disk that reads nothing back, each repair is lost
        again at once, which must not count as progress.
        """
        group = self._group
        sample = _RepairSample(now, unreadable, group.log.kept.stored_bytes)
        before = self._sample
        if before is None or not self._are_peers_connected():
            self._sample = sample
            self._stalled_since = now
        elif now - before.taken_at >= UNREADABLE_EXIT_US // 3:
            self._sample = sample
            is_fetching_kept = not group.log.holes and sample.kept_bytes > before.kept_bytes
            if sample.unreadable < before.unreadable or is_fetching_kept:
                self._stalled_since = now
            elif now - self._stalled_since >= UNREADABLE_EXIT_US:
                self._fail(unreadable_error(group.group, group.log.read_error))

    def _are_peers_connected(self) -> bool:
        group = self._group
        own_node = group.nodes.get(group.replica)
        peers = [node for node in group.nodes.values() if node != own_node]
        return all(group.delays.link(node).is_up for node in peers)
