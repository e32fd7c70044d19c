"""Schedules the scrub, which rereads and verifies all files of a replica once a day.

Old data is rarely read. Without the scrub, it could be corrupted on one replica after another, and
nobody would notice until no good copy was left. The log records what a pass finds, which starts a repair.

A pass runs in throttled steps, so that it does not take the disk from clients. The first one starts
within about an hour, at a different time for each group, so that a node's groups do not all read at once.
"""

from collections.abc import Iterator
from functools import partial

from raftq.base.ids import NEVER, Micros
from raftq.base.limits import SCRUB_BYTES_PER_SECOND, SCRUB_EVERY_US, SECOND
from raftq.base.observability.logs import logger
from raftq.log.host.view import ReplicaView

_log = logger("raftq.host")

FIRST_PASS_US = 60 * SECOND
FIRST_PASS_SPREAD = 3_600 * SECOND
_GROUP_STAGGER_US = 617 * SECOND
"""Separates consecutive groups' first passes. In seconds it is coprime to the spread, so they fill it evenly."""
_STEP_PAUSE_US_MIN = 1_000


class Scrubber:
    """Runs one replica's scrub passes."""

    def __init__(self, group: ReplicaView, now: Micros) -> None:
        self._group = group
        self._pass: Iterator[int] | None = None
        """The pass in progress. Each step yields the bytes that it has read."""
        self._damage_before_pass: tuple[str, ...] = ()
        stagger = group.group * _GROUP_STAGGER_US % FIRST_PASS_SPREAD
        self.deadline = Micros(now + FIRST_PASS_US + stagger)
        self.passes = 0
        self.scrubbed_bytes = 0

    def begin(self, now: Micros) -> None:
        """Begin a pass now, unless one is under way."""
        if self._pass is None:
            self._damage_before_pass = self._group.log.damage
            self._pass = self._group.log.scrub()
        self.deadline = now

    def tick(self, now: Micros) -> None:
        if now < self.deadline:
            return
        if self._pass is None:
            self.begin(now)
        self.deadline = NEVER
        self._group.background.take_turn(self._wake, partial(self._step, now))

    def _wake(self) -> None:
        self.deadline = Micros(0)
        self._group.wake_for_maintenance()

    def _step(self, now: Micros) -> bool:
        assert self._pass is not None
        size = next(self._pass, None)
        if size is None:
            self._finished(now)
        else:
            self.scrubbed_bytes += size
            pause = size * SECOND // SCRUB_BYTES_PER_SECOND
            if self._group.log.unreadable.count:
                pause = SECOND  # A passing read error must not turn the whole log into a hole.
            self.deadline = Micros(now + max(pause, _STEP_PAUSE_US_MIN))
        return False  # The next step waits for the deadline.

    def _finished(self, now: Micros) -> None:
        self._pass = None
        self.passes += 1
        self.deadline = Micros(now + SCRUB_EVERY_US)
        group = self._group
        new_damage = [reason for reason in group.log.damage if reason not in self._damage_before_pass]
        if new_damage:
            _log.error("scrub found damage", group=group.group, found=new_damage)
