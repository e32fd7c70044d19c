"""The failure detector of one peer connection: tells a slow link from a dead peer, and measures delays.

Every node sends keepalive frames, *beats* for short, at a steady rate: heartbeats, their responses, the QUIET
frames of idle groups, or else a PING in each tick. They share the connection with entries and requests, and
TCP keeps the order.
So there are three cases:

    beats arrive                 the link is fine
    only other data arrives      the link is slow, and the beats are queued behind that data
    nothing arrives              the peer is dead, cut off or pausing

Only the last counts as silence. If it ends, its length is a sample of how long that peer pauses.
The time in which this process did not run is left out of every measurement.

The round trip is measured with a forwarded PING. Any response will do, so it needs no feature level: a
release that does not know this request responds with an error.
"""

from collections.abc import Callable
from typing import Final

from raftq.base.env import Buffer
from raftq.base.env.pauses import BRIEF_US
from raftq.base.limits import DELAY_MEASURED_US_MAX, HEARTBEAT_US, IDLE_GROUP_US, KIB, SECOND, SLOW_US
from raftq.base.wire.frames import FrameKind
from raftq.errors import RaftqError
from raftq.log.host.delays.monitor import DelayMonitor
from raftq.log.host.transport.link import Link

TICK_US: Final = 150_000
SILENT_TICKS_MAX: Final = 4
"""A peer that is silent for this many ticks is considered dead, but not before two election timeouts."""

PROBE_US: Final = 1 * SECOND
"""The interval between measurements of the round trip. A slow one is repeated at the next tick."""

_GRACE_US_MAX: Final = 2 * SECOND
"""The most extra silence that a slow link is allowed. It also applies until a round trip is measured."""

_BULK_BYTES: Final = 1 * KIB
"""A smaller read that ends with a frame has emptied the connection, so nothing is queued behind it."""


class PeerLiveness:
    """Watches the input of one connection, and decides when its peer has been silent for too long.

    `delayed` gets the peer's name, and a time in which its beats were stuck behind other data.
    """

    def __init__(self, link: Link, monitor: DelayMonitor, delayed: Callable[[str, int], None]) -> None:
        self._link = link
        self._monitor = monitor
        self._delayed = delayed
        self._delays = monitor.link(link.node)
        self.beat: int | None = None
        """The kind of the last beat in the current read. The connection sets it."""
        self.is_replicating = False
        """Whether a Raft message other than a beat came since the last tick. The connection sets it."""
        self._last_beat: int = FrameKind.PING
        """Unless it is a PING, the next is due within a heartbeat interval."""
        self._began: int = monitor.clock.monotonic()
        self._read_at = self._beat_at = self._began
        self._replicated_at = self._began
        self._excused_until: int = self._began
        self._probe_due: int = self._began
        self._bytes_since_beat = 0
        self._probed_at: int | None = None
        self._grace = _GRACE_US_MAX
        """Extra silence that is allowed: the time of the last probe, if slow. Reconnecting would take
        several times that, and hide the peer's pauses."""
        self._resumed_at = 0
        """When the peer's last long pause ended."""
        self._has_received = self._has_probe_response = False
        self._silent_ticks = 0
        """Ticks, not time, so that a pause of this process does not count against the peer."""
        self._delays.is_up = True
        if link.silent_since is not None:
            self._record_pause(link.silent_since, self._began)
        monitor.update()

    def received(self, nbytes: int, *, is_mid_frame: bool) -> None:
        """Record a read of `nbytes`. Call it after the read's frames are handled."""
        now, beat = self._monitor.clock.monotonic(), self.beat
        if now - self._read_at >= SLOW_US and self._read_at != self._began:
            is_regular = FrameKind.PING not in {self._last_beat, beat}
            due = self._heartbeat_interval() if is_regular else 2 * TICK_US
            self._record_pause(self._read_at + due, now)
        self._read_at = self._delays.pauses.ran_at = now
        self._has_received = True
        if self._has_probe_response:
            self._record_round_trip(now)
        if beat is not None:
            self.beat, self._last_beat = None, beat
            self._beat_at, self._bytes_since_beat = now, 0
            # The time until the next beat is due always counts. So a replica that has stopped
            # leading is missed, however much else its node sends.
            self._excused_until = now + HEARTBEAT_US
            return
        self._bytes_since_beat += nbytes
        if now - self._excused_until >= HEARTBEAT_US and (is_mid_frame or nbytes >= _BULK_BYTES):
            micros, self._excused_until = now - self._excused_until, now
            self._delayed(self._link.node, micros)

    def _heartbeat_interval(self) -> int:
        """Return the peer's heartbeat interval. It is longer if its groups are quiesced, or idle on a fast link."""
        timing = self._monitor.timing
        quiet = 0 if self.is_replicating else self._read_at - self._replicated_at
        is_idle = quiet >= IDLE_GROUP_US - TICK_US
        is_slow = self._monitor.current.round_trips.get(self._link.node)
        skips = self._last_beat == FrameKind.QUIET or not is_slow
        return timing.idle_heartbeat if is_idle and skips else timing.heartbeat

    def _record_pause(self, began: int, now: int) -> None:
        if (micros := self._monitor.pauses.deduct(now - began, now)) >= SLOW_US:
            if micros > BRIEF_US:
                self._resumed_at = now
            self._delays.pauses.add(micros, now, was_alone=self._delays.alone_at > began)
            self._monitor.update()

    def tick(self) -> bool:
        """Probe the peer, and return False if it has been silent for too long. Call it every `TICK_US`."""
        self._silent_ticks = 0 if self._has_received else self._silent_ticks + 1
        self._has_received = False
        now, delays = self._monitor.clock.monotonic(), self._delays
        if self._silent_ticks > 1 and all(now - each.pauses.ran_at > TICK_US for each in self._monitor.links.values()):
            delays.alone_at = now
        if self.is_replicating:
            self.is_replicating, self._replicated_at = False, now
        if self._probed_at is None and now >= self._probe_due:
            self._probed_at = now
            self._link.request(FrameKind.PING, 1, b"", self._on_probe_response)
        waited = 0 if self._probed_at is None else now - self._probed_at
        delays.unanswered = max(self._monitor.pauses.deduct(waited, now) - (now - self._read_at), 0)
        if (stuck := self._read_at - self._beat_at) >= 2 * TICK_US:
            is_bulk = self._bytes_since_beat >= 16 * _BULK_BYTES
            delays.rate = self._bytes_since_beat * SECOND // stuck if is_bulk else 0
        elif not delays.unanswered:
            delays.rate = 0
        silence, grace = self._monitor.silence_limit(self._link.node), self._grace
        arrived_at = self._read_at - self._monitor.current.own_pause
        if delays.replaced_at > arrived_at + TICK_US:
            # A quorum has given up on the peer, and requests that were forwarded to it are stuck.
            silence, grace = self._monitor.timing.election_min, 0
        limit = max(2 * silence, SILENT_TICKS_MAX * TICK_US) + grace
        # Closing would discard a transfer that has been advancing, and a full link also loses packets.
        limit += min(delays.unanswered, DELAY_MEASURED_US_MAX) // TICK_US * TICK_US
        return self._silent_ticks * TICK_US < limit

    def _on_probe_response(self, _kind: int, body: Buffer | RaftqError) -> None:
        self._has_probe_response = not isinstance(body, RaftqError)
        if not self._has_probe_response:
            self._probed_at = None

    def _record_round_trip(self, now: int) -> None:
        probed_at, self._probed_at, self._has_probe_response = self._probed_at, None, False
        assert probed_at is not None
        self._probe_due = now + (PROBE_US if now - probed_at < SLOW_US else 0)
        took = self._monitor.pauses.deduct(now - probed_at, now)
        self._grace = min(took, _GRACE_US_MAX) if took >= SLOW_US else 0
        self._delays.unanswered = 0
        if self._resumed_at <= probed_at:
            self._monitor.record(self._delays.round_trips, now - probed_at)

    @property
    def is_responsive(self) -> bool:
        """Whether data arrived within the time that this peer's pauses take."""
        current = self._monitor.current
        limit = max(current.silences.get(self._link.node, 0), current.own_silence)
        return self._silent_ticks * TICK_US < max(limit, 2 * TICK_US)

    def end(self) -> int | None:
        """Record that the connection is gone. If the peer was silent, return since when."""
        delays = self._delays
        delays.is_up, delays.unanswered, delays.rate = False, 0, 0
        self._monitor.update()
        return None if self.is_responsive else self._read_at
