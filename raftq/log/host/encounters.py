"""Remembers when the cluster last met a program of the last release, which postpones the next feature level.

The record is the small file `encounter`, {at, who, address, is_ongoing, runs}. It exists only below the newest level.

1. An encounter that was going on when the node stopped lasts until its next start. Otherwise a cluster that was
   off for a weekend would rise before its old clients could reconnect.
2. `runs` has the ids of this process and of the one before it. If another process was the last to use the
   directory, that was of the last release, which does not know this file. The wait then begins again.
3. A node ignores a jump of the system clock at first (`steady_clock.py`). An encounter gets the later of both times,
   or a jump that is about to take effect would use up its wait.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base import last_release
from raftq.base.env import Clock, Environment
from raftq.base.ids import Micros
from raftq.base.limits import SECOND
from raftq.base.wire import cbor
from raftq.errors import Corrupted
from raftq.log.storage import small_file

PATH: Final = "encounter"

LINGER_US: Final = 5 * SECOND
"""How long an encounter outlasts its last sign, so that a program that keeps reconnecting costs few writes."""


class Encounter(NamedTuple):
    """A meeting with a node, client, tool or standby of the last release."""

    at: Micros
    """The wall time at which it ended, or at which it began if it is going on."""
    who: str
    """Such as "a client of 0.9.0 on node n1"."""
    address: str = ""
    """The host and process of a client."""
    is_ongoing: bool = False


NONE: Final = Encounter(Micros(0), "")


class Encounters:
    """The last encounter of this node or its peers. `run` is this process's random id."""

    def __init__(self, environment: Environment, system_clock: Clock, *, run: int) -> None:
        self._disk = environment.disk
        self._clock = environment.clock
        self._system_clock = system_clock
        self._runs = [run]
        self._stored_at = self._clock.monotonic()
        self._seen_at = Micros(0)
        """When the ongoing encounter was last confirmed, by the monotonic clock."""
        self.last = NONE

    def _now(self) -> Micros:
        return max(self._clock.wall(), self._system_clock.wall())  # Rule 3.

    @property
    def quiet_us(self) -> int:
        """How long this process has learned of no encounter. No wrong date affects that."""
        return self._clock.monotonic() - self._stored_at

    def load(self, node: str, *, last_run: int, is_empty: bool) -> None:
        """Read the record. Call it while the directory's history still ends with `last_run`."""
        self._runs.append(last_run)
        stored = self._read(last_run)
        if stored is None:
            # An empty node takes its peers' record, so that replacing a member does not prolong the wait.
            who = f"the data directory of node {node}, as {last_release.VERSION} or an earlier release left it"
            stored = NONE if is_empty else Encounter(self._now(), who)
        if stored.is_ongoing:  # Rule 1.
            stored = stored._replace(at=self._now(), is_ongoing=False)
        self._store(stored)

    def _read(self, last_run: int) -> Encounter | None:
        try:
            payload = small_file.load(self._disk, PATH)
        except Corrupted, OSError:
            return None  # That only prolongs the wait.
        if payload is None:
            return None
        fields = cbor.decode(payload)
        if last_run not in fields.pop("runs"):  # Rule 2.
            return None
        return Encounter(**fields)

    def meet(self, who: str, address: str = "") -> None:
        """Note that a program of the last release is here now."""
        self._seen_at = self._clock.monotonic()
        if not self.last.is_ongoing:
            self._store(Encounter(max(self.last.at, self._now()), who, address, is_ongoing=True))
        else:
            self.last = self.last._replace(who=who, address=address)

    def end(self, *, after: int = LINGER_US) -> None:
        """End the ongoing encounter if it has not been confirmed for `after` microseconds."""
        if self.last.is_ongoing and self._clock.monotonic() - self._seen_at >= after:
            self._store(self.last._replace(at=max(self.last.at, self._now()), is_ongoing=False))

    def learn(self, theirs: Encounter) -> None:
        """Take a peer's encounter if it is the later one, so that it outlives that peer's disk."""
        if theirs.at > self.last.at and not self.last.is_ongoing:
            self._store(theirs._replace(is_ongoing=False))

    def forget(self) -> None:
        """Delete the record, which the newest level does not need."""
        self.last = NONE
        with suppress(OSError):
            if PATH in self._disk.names(""):
                self._disk.remove(PATH)

    def _store(self, encounter: Encounter) -> None:
        self.last = encounter
        self._stored_at = self._clock.monotonic()
        try:
            small_file.save(self._disk, PATH, cbor.encode({**encounter._asdict(), "runs": self._runs}))
        except OSError:
            # An earlier record would let the next start rise too soon. Without one, the wait begins again.
            with suppress(OSError):
                self._disk.remove(PATH)
