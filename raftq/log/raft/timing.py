"""Heartbeat intervals and election timeouts, and the measured delays that lengthen the timeouts."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftq.base.ids import Micros, ReplicaId
from raftq.base.limits import (
    ELECTION_US_MAX,
    ELECTION_US_MIN,
    HEARTBEAT_US,
    IDLE_HEARTBEAT_US,
    QUIET_HEARTBEAT_US,
)


class Timing(NamedTuple):
    """A replica's heartbeat interval and minimum election timeout, in microseconds.

    Safety does not depend on them, so replicas may differ.
    """

    heartbeat: int = HEARTBEAT_US
    election_min: int = ELECTION_US_MIN

    @property
    def election_max(self) -> int:
        return self.scaled(ELECTION_US_MAX)

    @property
    def idle_heartbeat(self) -> int:
        """The heartbeat interval of an idle group: twice the usual one, if three still fit into an election timeout.

        A long interval is not doubled, because its heartbeats cost little.
        """
        doubled = 2 * self.heartbeat
        fits = doubled <= min(IDLE_HEARTBEAT_US, self.election_min // 3)
        return doubled if fits else self.heartbeat

    @property
    def quiet_heartbeat(self) -> int:
        """The heartbeat interval of a quiesced group (`quiet.py`).

        It is a multiple of `idle_heartbeat`, so that these heartbeats are sent together with the link's own.
        """
        idle = self.idle_heartbeat
        return max(QUIET_HEARTBEAT_US // idle, 1) * idle

    def scaled(self, micros: int) -> int:
        """A duration that suits the default election timeout, adjusted to this one."""
        return micros * self.election_min // ELECTION_US_MIN


DEFAULT_TIMING: Final = Timing()


def next_heartbeat(now: Micros, interval: int = HEARTBEAT_US) -> Micros:
    """The time of the next heartbeat: a multiple of `interval`, so that those of many groups share a frame."""
    return Micros((now // interval + 1) * interval)


class MeasuredDelays(NamedTuple):
    """The delays that the host has recently measured, in microseconds. All are 0 while everything is fast."""

    silences: Mapping[ReplicaId, int]
    """How long each peer may be silent although it works."""
    round_trip: int = 0
    """The round trip time of the slowest link that a quorum needs."""
    sync: int = 0
    """The sync time of this replica's disk. It also stands for the peers', which cannot be measured here."""
    round_trips: Mapping[ReplicaId, int] = {}
    own_pause: int = 0
    """The recurring pause of this process."""
    own_silence: int = 0
    """How long a peer may be silent if its machine is as slow as this one. It never delays a vote."""

    @property
    def exchange(self) -> int:
        """The time from a request to a response that waits for a sync, if another sync is running already."""
        return self.round_trip + self.own_pause + 2 * self.sync

    def round_trip_to(self, peer: ReplicaId) -> int:
        return self.round_trips.get(peer, self.round_trip) + self.own_pause


NO_DELAYS: Final = MeasuredDelays({})
