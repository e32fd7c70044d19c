"""Heartbeat and election times, and the measured delays that stretch them."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftq.ids import ReplicaId
from raftq.limits import ELECTION_MICROS_MAX, ELECTION_MICROS_MIN, HEARTBEAT_MICROS


class Timing(NamedTuple):
    """In microseconds. Safety does not depend on these, so replicas may differ."""

    heartbeat: int = HEARTBEAT_MICROS
    election_min: int = ELECTION_MICROS_MIN

    @property
    def election_max(self) -> int:
        return self.scaled(ELECTION_MICROS_MAX)

    def scaled(self, micros: int) -> int:
        """A duration that suits the default election timeout, adjusted to this one."""
        return micros * self.election_min // ELECTION_MICROS_MIN


DEFAULT_TIMING: Final = Timing()


class Delays(NamedTuple):
    """What the shell has recently measured, in microseconds. All are 0 while everything is fast."""

    silences: Mapping[ReplicaId, int]
    """How long each peer may be silent although it works."""
    round_trip: int = 0
    """Of the slowest link to a peer."""
    sync: int = 0
    """Of this replica's disk. It also stands for those of the peers, which cannot be measured here."""

    @property
    def exchange(self) -> int:
        """From a request to the response, if that waits for a sync. One may be running already."""
        return self.round_trip + 2 * self.sync


NO_DELAYS: Final = Delays({})
