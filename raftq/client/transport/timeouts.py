"""Adapts a client's timeouts to how slow its network and cluster have been lately. Times are in seconds.

Connections and their watchdogs feed `AdaptiveTimeouts` with measurements, and read their limits from it. It
also explains to the user what was slow. A silence is a period in which a node does not respond to pings.

Rules:

1. Every limit has a minimum, which applies while everything is fast.
2. Above that, it is `FACTOR` times the longest recent wait of its kind. A wait that was given up
   counts too, so a limit grows after an attempt that did not help.
3. A measurement is forgotten after `MEMORY_SECONDS`, and that of a response with its connection.
4. A silence is no sign of slowness the first time, nor if peers reported the node or elected another leader.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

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
