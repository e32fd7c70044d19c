"""Heartbeat and election times, and the measured delays that stretch them."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftq.ids import Micros, ReplicaId
from raftq.limits import (
    ELECTION_MICROS_MAX,
    ELECTION_MICROS_MIN,
    HEARTBEAT_MICROS,
    IDLE_HEARTBEAT_MICROS,
    QUIET_HEARTBEAT_MICROS,
)


class Timing(NamedTuple):
    """In microseconds. Safety does not depend on these, so replicas may differ."""

    heartbeat: int = HEARTBEAT_MICROS
    election_min: int = ELECTION_MICROS_MIN

    @property
    def election_max(self) -> int:
        return self.scaled(ELECTION_MICROS_MAX)

    @property
    def idle_heartbeat(self) -> int:
        """An idle group skips every other heartbeat, if three still fit into an election timeout.

        Rare heartbeats are not skipped: they cost little, and a released peer would take the gap for a pause.
        """
        doubled = 2 * self.heartbeat
        fits = doubled <= min(IDLE_HEARTBEAT_MICROS, self.election_min // 3)
        return doubled if fits else self.heartbeat

    @property
    def quiet_heartbeat(self) -> int:
        """A multiple of `idle_heartbeat`, so that these heartbeats are sent together with a beat."""
        idle = self.idle_heartbeat
        return max(QUIET_HEARTBEAT_MICROS // idle, 1) * idle

    def scaled(self, micros: int) -> int:
        """A duration that suits the default election timeout, adjusted to this one."""
        return micros * self.election_min // ELECTION_MICROS_MIN


DEFAULT_TIMING: Final = Timing()


def next_heartbeat(now: Micros, interval: int = HEARTBEAT_MICROS) -> Micros:
    """Aligned, so that the heartbeats of many groups share a frame."""
    return Micros((now // interval + 1) * interval)


class Delays(NamedTuple):
    """What the shell has recently measured, in microseconds. All are 0 while everything is fast."""

    silences: Mapping[ReplicaId, int]
    """How long each peer may be silent although it works."""
    round_trip: int = 0
    """Of the slowest link that a quorum needs."""
    sync: int = 0
    """Of this replica's disk. It also stands for those of the peers, which cannot be measured here."""
    round_trips: Mapping[ReplicaId, int] = {}
    own_pause: int = 0
    """The recurring pause of this process."""
    own_silence: int = 0
    """How long a peer may be silent if its machine is as slow as this one. It never delays a vote."""

    @property
    def exchange(self) -> int:
        """From a request to the response, if that waits for a sync. One may be running already."""
        return self.round_trip + self.own_pause + 2 * self.sync

    def round_trip_to(self, peer: ReplicaId) -> int:
        return self.round_trips.get(peer, self.round_trip) + self.own_pause


NO_DELAYS: Final = Delays({})
