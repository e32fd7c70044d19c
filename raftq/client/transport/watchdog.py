"""Tells a slow client connection from a dead one. It does no I/O; times are in seconds.

Each `Connection` has a watchdog, and calls it at each tick of its timer. A node is dead after
`SILENT_TICKS_MAX` ticks without a byte, or later if it has been slow lately (`timeouts.py`). Silence is counted
in ticks, so a client that was itself paused blames no node.

A node that has just refused writes for overload may be silent for longer, unless its peers report it as silent
too. Giving up on it would make the outcome of every write in flight unknown, and add their resends to its load.

A ping queues behind an upload, and buffers on the way hide how far that has got. So the node reports
what it has read (`raftq.base.wire.progress`).
"""

from collections import deque
from typing import Final

from raftq.base.env.pauses import BRIEF_US, OwnPauses
from raftq.base.limits import SECOND
from raftq.base.redaction import printable
from raftq.base.wire.progress import ProgressReport
from raftq.client.transport.timeouts import NEVER, QUEUEING_SECONDS_MAX, AdaptiveTimeouts, RecentPeak, TransferTracker

SILENT_TICKS_MAX: Final = 4

PING_SECONDS: Final = 1.0
"""A node that owes a response is pinged this often even if it is not silent. That keeps the round trip
measured, and makes it say what is slow.
"""

_OVERLOAD_SECONDS: Final = 10.0
"""How long a node counts as overloaded after the last sign of that."""
_OVERLOADED_SILENCE_SECONDS: Final = 3.0

_SLOW_RESPONSE_SECONDS: Final = 0.25
_SLOW_TRANSFER_SECONDS: Final = 0.3
_THIN_BYTES_PER_SECOND: Final = 4_000_000
"""A full link below this rate may be silent for long, until a lost packet gets through its queue."""

_STARVED_SHARE: Final = 0.25
_LATENESS_DECAY: Final = 0.95


class Stopwatch:
    """Measures waits without this process's own pauses, which the connection's timer shows."""

    def __init__(self) -> None:
        self._pauses = OwnPauses()

    def timer_set(self, now: float, seconds: float) -> None:
        self._pauses.timer_set(int(now * SECOND), int((now + seconds) * SECOND))

    def elapsed(self, began: float, now: float) -> float:
        return self._pauses.deduct(int((now - began) * SECOND), int(now * SECOND)) / SECOND

    def recurring_pause(self, now: float) -> float:
        return self._pauses.recurring(int(now * SECOND)) / SECOND


class Watchdog:
    """Measures one open connection, and decides when its node counts as dead."""

    def __init__(self, timeouts: AdaptiveTimeouts, stopwatch: Stopwatch, address: str, node: str) -> None:
        self.silent_ticks = 0
        self.transferred_at = NEVER
        """When data that responses may be queued behind was last seen to advance."""
        self.excused_at = NEVER
        """When the wait for a response last had an explanation, so that a retry would not help: data advanced,
        the node said that something is slow, or it did not respond to pings either.
        """
        self.overloaded_at = NEVER
        """When the node last refused a write for overload, or made one wait."""
        self.responses = RecentPeak()
        self._timeouts = timeouts
        self._stopwatch = stopwatch
        self._address = address
        self._node = node
        self._silences = timeouts.silences(node)
        self._unanswered = self._allowed = self._late = self._ticked = 0.0
        self._pings: deque[float] = deque()
        self._pinged_at = self._answered_at = NEVER
        self._upload = TransferTracker(stopwatch.elapsed)
        self._download = TransferTracker(stopwatch.elapsed)
        self._uploaded = 0

    def greeted(self, now: float, step_seconds: list[float]) -> None:
        """Record the times of the handshake's steps.

        A node that was slow in each of a login's last two steps is starved, and costly to give up on.
        """
        if len(step_seconds) > 2 and (seconds := min(step_seconds[-2:])) > BRIEF_US / SECOND:
            self._silences.transfers.add(now, min(seconds, QUEUEING_SECONDS_MAX))

    def pinged(self, now: float) -> None:
        self._pings.append(now)
        self._pinged_at = now

    def ponged(self, now: float) -> None:
        if self._pings:
            sent_at = self._pings.popleft()
            was_queued = self.transferred_at > sent_at
            seconds = self._stopwatch.elapsed(sent_at, now)
            self._timeouts.round_trip(now, self._address, seconds, was_queued=was_queued)

    def waited(self, began: float, now: float) -> None:
        """Record how long a request waited. A pause of this process counts too if it is likely to recur."""
        if now - began > _SLOW_RESPONSE_SECONDS:
            seconds = self._stopwatch.elapsed(began, now) + self._stopwatch.recurring_pause(now)
            self.responses.add(now, min(seconds, now - began))

    def is_ping_due(self, now: float) -> bool:
        return now - self._pinged_at >= PING_SECONDS

    def reported(self, now: float, progress: ProgressReport) -> None:
        self._uploaded = progress.received
        if progress.slow:
            self.excused_at = now
            self._timeouts.observed(now, "cluster", printable("; ".join(progress.slow)))

    def ticked(self, now: float, seconds: float, *, late: float) -> None:
        """Record that a timer of `seconds` fired `late` seconds after it was due."""
        self._late = self._late * _LATENESS_DECAY + late
        self._ticked = self._ticked * _LATENESS_DECAY + seconds + late
        if self._late > max(_STARVED_SHARE * self._ticked, seconds):
            self._timeouts.observed(
                now,
                "process",
                "this client's process is starved (its event loop was held up for "
                f"{self._late / self._ticked:.0%} of the time, by a lack of CPU or a blocking call)",
            )

    def heard(self, now: float) -> None:
        """Record that the node has sent something since the last tick."""
        if self._unanswered:
            self._end_silence(now, was_given_up=False)
        self.silent_ticks, self._unanswered = 0, 0.0

    def is_dead_after(self, now: float, seconds: float) -> bool:
        """Count a silent tick, and return whether the node is dead. The first ping follows the first such tick."""
        if self.silent_ticks:
            self._unanswered += seconds
            self.excused_at = now
        else:
            self._allowed = self._timeouts.silence_allowed(now, self._address, self._silences)
            self._answered_at = self._timeouts.answered_at(self._address)
        self.silent_ticks += 1
        if self.silent_ticks < SILENT_TICKS_MAX or self._unanswered < self._allowed:
            return False
        if self._is_overloaded(now) and self._unanswered < _OVERLOADED_SILENCE_SECONDS:
            return False
        self._end_silence(now, was_given_up=True)
        return True

    def _is_overloaded(self, now: float) -> bool:
        is_recent = now - self.overloaded_at < _OVERLOAD_SECONDS
        return is_recent and self._timeouts.alerted_at < self.overloaded_at

    def describe_silence(self, now: float, *, is_writing: bool) -> str:
        """Say why the node was given up. A brief silence under load does not show that it has stopped."""
        if is_writing or self._is_overloaded(now):
            return (
                f"{self._address} was silent for {self._unanswered:.1f} s during a send; it may be "
                "overloaded, down or cut off"
            )
        return f"{self._address} stopped responding"

    def _end_silence(self, now: float, *, was_given_up: bool) -> None:
        if self._timeouts.alerted_at <= self._answered_at:
            self._silences.add(now, self._unanswered, was_given_up=was_given_up)

    def follow_upload(self, now: float, *, sent: int) -> None:
        """Track the upload at each tick. `sent` is the total of bytes written to the connection."""
        is_silent = bool(self.silent_ticks)
        if self._upload.tick(now, arrived=self._uploaded, expected=sent, is_silent=is_silent):
            self._advanced(now, self._upload, "upload")

    def upload_seconds_left(self, *, sent: int) -> float:
        """Return how long a request would queue behind a slow upload; 0 if none is under way."""
        upload = self._upload
        if upload.seconds < _SLOW_TRANSFER_SECONDS or not upload.bytes_per_second:
            return 0.0
        return (sent - self._uploaded) / upload.bytes_per_second

    def follow_download(self, now: float, *, received: int, missing: int) -> bool:
        """Track the download at each tick, and return whether the incoming frame is arriving slowly.

        `missing` is the number of bytes that this frame still lacks.
        """
        download, is_silent = self._download, bool(self.silent_ticks)
        if not download.tick(now, arrived=received, expected=received + missing, is_silent=is_silent):
            return False
        self._advanced(now, download, "download")
        if download.seconds >= _SLOW_TRANSFER_SECONDS:
            self._timeouts.downloading(now, download.bytes_per_second)
        return True

    def _advanced(self, now: float, transfer: TransferTracker, direction: str) -> None:
        self.transferred_at = self.excused_at = now
        if transfer.seconds >= _SLOW_TRANSFER_SECONDS:
            if transfer.bytes_per_second < _THIN_BYTES_PER_SECOND:
                self._silences.transfers.add(now, min(transfer.seconds, QUEUEING_SECONDS_MAX))
            sentence = f"this client has a slow link to {self._node} (its {direction} runs {transfer})"
            self._timeouts.observed(now, direction, sentence)
