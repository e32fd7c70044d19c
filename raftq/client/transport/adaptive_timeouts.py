"""Tells a slow client connection from a dead one, with timeouts that adapt to how slow things have been lately.

This module does no I/O, and its times are in seconds.

Connections and their watchdogs feed `AdaptiveTimeouts` with measurements, and read their limits from it. It
also explains to the user what was slow. A silence is a period in which a node does not respond to pings.

Rules:

1. Every limit has a minimum, which applies while everything is fast.
2. Above that, it is `FACTOR` times the longest recent wait of its kind. A wait that was given up
   counts too, so a limit grows after an attempt that did not help.
3. A measurement is forgotten after `MEMORY_SECONDS`, and that of a response with its connection.
4. A silence is no sign of slowness the first time, nor if peers reported the node or elected another leader.

Each `Connection` has a `Watchdog`, and calls it at each tick of its timer. A node is dead after
`SILENT_TICKS_MAX` ticks without a byte, or later if it has been slow lately. Silence is counted
in ticks, so a client that was itself paused blames no node.

A node that has just refused writes for overload may be silent for longer, unless its peers report it as silent
too. Giving up on it would make the outcome of every write in flight unknown, and add their resends to its load.

A ping queues behind an upload, and buffers on the way hide how far that has got. So the node reports
what it has read (`raftq.base.wire.progress_reports`).
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from raftq.base.env.pauses import BRIEF_US, OwnPauses
from raftq.base.limits import SECOND
from raftq.base.redaction import printable
from raftq.base.wire.progress_reports import ProgressReport

FACTOR: Final = 3
MEMORY_SECONDS: Final = 25.0

SILENCE_SECONDS_MAX: Final = 30.0
"""The longest that a node may leave a ping unanswered."""

QUEUEING_SECONDS_MAX: Final = 2.0
"""The most that a round trip or a transfer counts for. A longer one waited behind other data."""

_RESPONSE_SECONDS_MAX: Final = 120.0
_SLOW_ROUND_TRIP_SECONDS: Final = 0.25

_ALERT_SECONDS: Final = 1.0
"""How much later than a client the other nodes may give up on a silent one."""

_NEWS_SECONDS: Final = 5.0
"""How long an observation may explain a timeout."""

_DOWNLOAD_SECONDS: Final = 4.0
"""How long one response should occupy a slow link. The responses to acks queue behind it."""

NEVER: Final = float("-inf")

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


class RecentPeak:
    """The highest value of the last `MEMORY_SECONDS`."""

    def __init__(self) -> None:
        self._values: deque[tuple[float, float]] = deque()
        """Times and values; the values descend."""

    def add(self, now: float, value: float) -> None:
        while self._values and self._values[-1][1] <= value:
            self._values.pop()
        self._values.append((now, value))

    def get(self, now: float) -> float:
        while self._values and self._values[0][0] <= now - MEMORY_SECONDS:
            self._values.popleft()
        return self._values[0][1] if self._values else 0.0


class _Silence(NamedTuple):
    ended_at: float
    seconds: float
    was_given_up: bool
    expected: float
    """How much of it is likely to recur."""


class SilenceHistory:
    """How long a node has left pings unanswered. It outlives the connections to the node."""

    def __init__(self) -> None:
        self.transfers = RecentPeak()
        """How long a full link, or a node that was slow throughout a login, may be silent."""
        self._recent: list[_Silence] = []

    def add(self, now: float, seconds: float, *, was_given_up: bool) -> None:
        """Record a silence that has ended.

        It is expected to recur only for as long as an earlier one lasted, or in full if both were given up.
        """
        earlier = [each for each in self._recent if now - seconds - each.ended_at < MEMORY_SECONDS]
        expected = min(seconds, max((each.seconds for each in earlier), default=0.0))
        if was_given_up and any(each.was_given_up for each in earlier):
            expected = seconds
        self._recent = [*earlier, _Silence(now, seconds, was_given_up, expected)]

    def forget_since(self, since: float) -> None:
        self._recent = [each for each in self._recent if each.ended_at < since]

    def keeps_returning(self) -> bool:
        """Whether the node itself ended the last three silences."""
        return sum(not each.was_given_up for each in self._recent[-3:]) == 3

    def longest(self, now: float) -> float:
        recent = (each.expected for each in self._recent if now - each.ended_at < MEMORY_SECONDS)
        return max([self.transfers.get(now), *recent])


class AdaptiveTimeouts:
    """Keeps what one client has measured on all its connections, and derives its timeouts."""

    def __init__(self) -> None:
        self._silences: dict[str, SilenceHistory] = {}
        self._round_trips: dict[str, tuple[float, float]] = {}
        """When the last round trip to each node ended, and how long it took."""
        self.responses: set[RecentPeak] = set()
        """The slow responses on each open connection."""
        self._download = (NEVER, 0.0)
        """When a slow download was last seen, and its bytes per second."""
        self._news: dict[str, tuple[float, str]] = {}
        self.alerted_at = NEVER

    # --- Measurements ------------------------------------------------------------------------

    def silences(self, node: str) -> SilenceHistory:
        return self._silences.setdefault(node, SilenceHistory())

    def alerted(self, now: float) -> None:
        """Note that a node has reported a silent peer. That peer was down, so the latest silences do not count."""
        self.alerted_at = now
        for silences in self._silences.values():
            silences.forget_since(now - _ALERT_SECONDS)

    def replaced(self, node: str) -> None:
        """Forget the silences of a node that has lost a leadership, unless it keeps coming back from them.

        Such a node is starved: it responds between its pauses, and news of an election may come late.
        """
        if node in self._silences and not self._silences[node].keeps_returning():
            self._silences[node].forget_since(NEVER)

    def answered_at(self, address: str) -> float:
        """Return when the last round trip to the node ended."""
        return self._round_trips.get(address, (NEVER, 0.0))[0]

    def round_trip(self, now: float, address: str, seconds: float, *, was_queued: bool = False) -> None:
        """Record a round trip. One that `was_queued` behind a transfer is only an upper bound."""
        if was_queued and address in self._round_trips:
            seconds = min(seconds, self._round_trips[address][1])
        self._round_trips[address] = (now, seconds)

    def refused(self, address: str) -> None:
        self._round_trips.pop(address, None)

    def downloading(self, now: float, bytes_per_second: float) -> None:
        self._download = (now, bytes_per_second)

    def observed(self, now: float, subject: str, sentence: str) -> None:
        """Keep a sentence for `explain`, in place of the last one on that subject."""
        self._news[subject] = (now, sentence)

    # --- Limits ------------------------------------------------------------------------------

    def silence_allowed(self, now: float, address: str, silences: SilenceHistory) -> float:
        """Return how long the node may ignore a ping. The watchdog has a minimum of its own."""
        at, round_trip = self._round_trips.get(address, (NEVER, 0.0))
        round_trip = min(round_trip, QUEUEING_SECONDS_MAX) if now - at < MEMORY_SECONDS else 0.0
        return min(FACTOR * max(round_trip, silences.longest(now)), SILENCE_SECONDS_MAX)

    def for_network(self, now: float, seconds: float) -> float:
        """Return the limit for a few round trips that take at most `seconds` on a fast network."""
        return max(seconds, FACTOR * min(self._best_round_trip(now), QUEUEING_SECONDS_MAX))

    def for_response(self, now: float, seconds: float, *peaks: RecentPeak) -> float:
        """Return the limit for a request that takes at most `seconds` when fast.

        `peaks` are the slow responses of some connections, by default of all.
        """
        slowest = max((each.get(now) for each in peaks or self.responses), default=0.0)
        return max(seconds, min(FACTOR * slowest, _RESPONSE_SECONDS_MAX))

    def download_bytes(self, now: float, wanted: int) -> int:
        """Return how many of the `wanted` bytes to request at once, so that a slow link is not blocked long."""
        at, bytes_per_second = self._download
        if now - at >= MEMORY_SECONDS:
            return wanted
        return max(min(wanted, int(bytes_per_second * _DOWNLOAD_SECONDS)), 1)

    def slow_round_trip(self, now: float) -> float:
        """Return the round trip of this client's link if that is slow, otherwise 0."""
        seconds = self._best_round_trip(now)
        return seconds if seconds >= _SLOW_ROUND_TRIP_SECONDS else 0.0

    def _best_round_trip(self, now: float) -> float:
        """Return the round trip to the nearest node, which says the most about this client's own link."""
        recent = (took for at, took in self._round_trips.values() if now - at < MEMORY_SECONDS)
        return min(recent, default=0.0)

    # --- Explaining --------------------------------------------------------------------------

    def explain(self, now: float) -> str:
        """Say what is slow, for the error of a call that ran out of time; empty if nothing is."""
        news = {subject: text for subject, (at, text) in self._news.items() if now - at < _NEWS_SECONDS}
        if not news and (round_trip := self.slow_round_trip(now)):
            return f"this client has a slow link (a round trip takes {round_trip:.1f} s)"
        return "; ".join(dict.fromkeys(news.values()))


class TransferTracker:
    """Measures a slow upload or download on one connection, at each tick of the connection's timer."""

    def __init__(self, elapsed: Callable[[float, float], float]) -> None:
        self._elapsed = elapsed
        self.seconds = 0.0
        """How long data has been held up without a break."""
        self.bytes_per_second = 0.0
        self.bytes_left = 0
        self._began = (0.0, 0)
        self._arrived = self._expected = 0

    def tick(self, now: float, *, arrived: int, expected: int, is_silent: bool) -> bool:
        """Return whether the total that `arrived` has grown, but not to what was expected a tick ago."""
        is_advancing = self._arrived < arrived < self._expected
        self._arrived, self._expected, self.bytes_left = arrived, expected, expected - arrived
        if not (is_advancing or (is_silent and self.seconds)):
            self._began = (now, arrived)
        self.seconds = self._elapsed(self._began[0], now)
        if is_advancing and self.seconds:
            self.bytes_per_second = (arrived - self._began[1]) / self.seconds
        return is_advancing

    def __str__(self) -> str:
        megabits = self.bytes_per_second * 8 / 1e6
        return f"at {megabits:.2f} Mbit/s, with {self.bytes_left / 1e6:.2f} MB to go"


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
