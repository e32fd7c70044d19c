"""Collects all queues' statistics for the dashboard, and stores an hour of them for its charts.

Statistics are fetched in pages when a cluster has too many queues to fetch them all. The gateway samples them with its
own login, while it runs. Of several gateway processes, the one that holds a file lock samples, and another takes over
when it exits. They share the samples through SQLite.

Rules:

1. Every sample is kept at two resolutions: 5 seconds for 5 minutes, and 30 seconds for an hour.
2. An idle, empty subscription has no row, and reads as zero.
3. A figure that is not known is NULL, and reads as a gap. It is never zero.
4. An interval has at most `MAX_SERIES` rows. Once it is full, an absent row is not known.
5. Queues and subscriptions are stored as hashes. Readers get only the queues that they name.
"""

import asyncio
import fcntl
import json
import sqlite3
import threading
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from hashlib import blake2b
from math import inf
from pathlib import Path
from typing import IO, Final

from raftq import AsyncClient, QueueStats
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.client.internal.call_results import with_dead_letter_depth, without_unused_backlog
from raftq.client.internal.control_requests import ControlRequests
from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClients

FINE_SECONDS: Final = 5
COARSE_SECONDS: Final = 30
MAX_SERIES: Final = 5_000
FIELDS: Final = ("depth", "in_flight", "oldest_age", "publish_rate", "deliver_rate", "settle_rate")

Point = list[float | None]
"""A time in seconds since 1970, followed by the `FIELDS`."""

_KEPT_SECONDS: Final = {FINE_SECONDS: 300, COARSE_SECONDS: 3600}
_CACHED_POINTS: Final = 20_000
_TOTAL: Final = 0
"""In place of a queue, all queues; in place of a subscription, all of the queue's."""
_UNKNOWN: Final = (None,) * 7
_Row = tuple[float | None, ...]

_SCHEMA: Final = """
PRAGMA synchronous = OFF;
CREATE TABLE IF NOT EXISTS intervals (
    step, time, samples, is_full, PRIMARY KEY (step, time)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS figures (
    step, time, queue, subscription, depth, in_flight, age, published, delivered, settled, is_first,
    PRIMARY KEY (step, time, queue, subscription)
) WITHOUT ROWID;
"""
_ADD_INTERVAL: Final = """
INSERT INTO intervals VALUES (?, ?, 1, 0) ON CONFLICT (step, time) DO UPDATE SET samples = samples + 1
"""
_ADD_FIGURES: Final = """
INSERT INTO figures VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (step, time, queue, subscription) DO UPDATE SET
    depth = depth + excluded.depth, in_flight = in_flight + excluded.in_flight,
    age = max(age, excluded.age), published = published + excluded.published,
    delivered = delivered + excluded.delivered, settled = settled + excluded.settled
"""
_FORGET: Final = (
    "DELETE FROM intervals WHERE step = ? AND time >= ? AND time < ?",
    "DELETE FROM figures WHERE step = ? AND time >= ? AND time < ?",
)
_READ: Final = """
SELECT count(*) - count(depth), count(DISTINCT queue), total(depth), total(in_flight), max(age),
    total(published * (is_first OR :subscription IS NOT NULL)), total(delivered), total(settled)
FROM json_each(:queues) AS wanted CROSS JOIN figures
WHERE step = :step AND time = :time AND queue = wanted.value
    AND (:subscription IS NULL OR subscription IN (:subscription, 0))
"""

FETCHED_MAX: Final = 10_000

_TIMEOUT_SECONDS: Final = 15.0
_IDLE_FACTOR: Final = 20
"""A slow sample is followed by a pause this many times as long, to bound the load on the nodes."""

_log = logger("raftq.gateway")


class SampleStore:
    """The stored figures. Methods block, and may be called from any thread."""

    def __init__(self, path: Path | None = None) -> None:
        self._lock = threading.Lock()
        self._database = sqlite3.connect(path or ":memory:", timeout=30, check_same_thread=False)
        self._database.executescript(_SCHEMA)
        self._points: dict[tuple[int, tuple[int, ...]], Point] = {}
        """By selection and interval. A page that refreshes sums only the new intervals."""

    def close(self) -> None:
        with self._lock:
            self._database.close()

    def add(self, now: float, queues: Sequence[QueueStats] | None) -> None:
        """Store one sample of all queues; None if the cluster did not respond."""
        deepest_first = sorted(map(without_unused_backlog, queues or ()), key=lambda queue: -queue.depth)
        rows = {key: row for queue in deepest_first for key, row in _rows(queue)}
        rows = {(_TOTAL, _TOTAL): _UNKNOWN if queues is None else _total(rows)} | rows
        with self._lock, self._database as database:
            for step, kept in _KEPT_SECONDS.items():
                at = (step, int(now) // step * step)
                database.execute(_ADD_INTERVAL, at)
                query = "SELECT queue, subscription FROM figures WHERE step = ? AND time = ?"
                admitted = set(database.execute(query, at))
                for key in rows:
                    if len(admitted) <= MAX_SERIES:
                        admitted.add(key)
                stored = [(*at, *key, *row) for key, row in rows.items() if key in admitted]
                database.executemany(_ADD_FIGURES, stored)
                if queues is None or len(stored) < len(rows):
                    database.execute("UPDATE intervals SET is_full = 1 WHERE step = ? AND time = ?", at)
                # Times in the future remain from before the clock was set back.
                for statement in _FORGET:
                    database.execute(statement, (step, 0, now - kept))
                    database.execute(statement, (step, at[1] + 1, inf))

    def read(self, now: float, queues: Sequence[QueueStats] | None, subscription: str | None = None) -> list[Point]:
        """The sums over these queues, or over all, of one subscription or all. Oldest first."""
        keys = [_TOTAL] if queues is None else [_queue_key(queue) for queue in queues]
        chosen = {"queues": json.dumps(keys), "subscription": subscription and _key(subscription)}
        boundary = (now - _KEPT_SECONDS[FINE_SECONDS]) // COARSE_SECONDS * COARSE_SECONDS
        boundary += COARSE_SECONDS
        with self._lock:
            intervals = self._database.execute(
                "SELECT * FROM intervals WHERE (step = ?) = (time >= ?) AND time BETWEEN ? AND ? ORDER BY time",
                (FINE_SECONDS, boundary, now - _KEPT_SECONDS[COARSE_SECONDS], now),
            ).fetchall()
            if len(self._points) > _CACHED_POINTS:
                self._points.clear()
            selection = _key(repr(chosen))
            for interval in intervals:
                if (selection, interval) not in self._points:
                    self._points[selection, interval] = self._point(chosen, len(keys), *interval)
            return [self._points[selection, interval] for interval in intervals]

    def _point(self, chosen: Mapping[str, object], count: int, *interval: int) -> Point:
        step, time, samples, is_full = interval
        found = self._database.execute(_READ, {**chosen, "step": step, "time": time})
        [(unknown, present, depth, in_flight, age, *rates)] = found.fetchall()
        if unknown or (is_full and present < count):
            return [time, *[None] * len(FIELDS)]
        means = [round(value / samples, 1) for value in (depth, in_flight, *rates)]
        return [time, *means[:2], age or 0, *means[2:]]


def _key(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=7).digest()) + 1


def _queue_key(queue: QueueStats) -> int:
    """Return a queue's hash. It includes the id, so that a queue does not inherit a deleted one's figures."""
    return _key(f"{queue.name} {queue.id}")


def _rows(queue: QueueStats) -> Iterator[tuple[tuple[int, int], _Row]]:
    if queue.unavailable_partitions:
        yield (_queue_key(queue), _TOTAL), _UNKNOWN
        return
    for position, (name, each) in enumerate(queue.subscriptions.items()):
        rates = (queue.publish_rate, each.deliver_rate, each.settle_rate)
        if each.depth or any(rates):
            figures = (each.depth, each.in_flight, round(each.oldest_age), *rates, position == 0)
            yield (_queue_key(queue), _key(name)), figures


def _total(rows: dict[tuple[int, int], _Row]) -> _Row:
    if _UNKNOWN in rows.values():
        return _UNKNOWN
    total = [0.0] * len(FIELDS)
    for *figures, is_first in rows.values():
        for column, (name, value) in enumerate(zip(FIELDS, figures, strict=True)):
            if name == "oldest_age":
                total[column] = max(total[column], value or 0)
            elif name != "publish_rate" or is_first:
                total[column] += value or 0
    return (*total, True)


async def fetch_statistics(client: AsyncClient, fields: ops.GetStats, enough: int | None = None) -> list[QueueStats]:
    """The matching queues by id: all, or at least `enough`. Raises: RaftqError."""
    return await ControlRequests(client).queue_stats(fields, enough)


def with_depths(queues: Sequence[QueueStats], in_use: Sequence[QueueStats]) -> list[QueueStats]:
    """Add the depths of the dead-letter queues that are in use."""
    known = {each.name: each for each in in_use}
    return [with_dead_letter_depth(each, known) for each in queues]


class StatsSampler:
    """Records and reads the figures. `directory` is shared with the other workers, if any."""

    def __init__(self, clients: GatewayClients, directory: Path | None) -> None:
        self._clients = clients
        self._directory = directory
        self._samples: SampleStore

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with ExitStack() as stack:
            lock = path = None
            if self._directory is not None:
                lock = stack.enter_context((self._directory / "samples.lock").open("ab"))
                path = self._directory / "samples.sqlite"
            self._samples = SampleStore(path)
            stack.callback(self._samples.close)
            task = asyncio.create_task(self._run(lock))
            try:
                yield
            finally:
                task.cancel()
                await asyncio.wait([task])

    async def read(self, queues: Sequence[QueueStats] | None, subscription: str | None = None) -> list[Point]:
        """The history of queues that the visitor's own client has returned, or of all queues."""
        return await asyncio.to_thread(self._samples.read, time.time(), queues, subscription)

    async def _run(self, lock: IO[bytes] | None) -> None:
        with suppress(RaftqError):  # Learn now if there are users: later, the quorum may be lost.
            await self._clients.is_open()
        while True:
            pause = 0.0
            if _acquire(lock):
                pause = min(_IDLE_FACTOR * await self._sample(), COARSE_SECONDS - 2 * FINE_SECONDS)
            await asyncio.sleep(pause + FINE_SECONDS - (time.time() + pause - 0.5) % FINE_SECONDS)

    async def _sample(self) -> float:
        """Store one sample, and return the seconds that it took, or 0 with few queues."""
        client, queues, count, started = self._clients.own, None, 0, time.monotonic()
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                count = (await client.status())["queues"]
                if count > FETCHED_MAX:
                    queues = await fetch_statistics(client, {"in_use": True})
                else:
                    queues = await ControlRequests(client).known_stats()
        try:
            await asyncio.to_thread(self._samples.add, time.time(), queues)
        except sqlite3.Error as error:
            _log.warning("cannot store the dashboard's samples", error=str(error))
        # With few queues, a slow sample is a sign of trouble, which deserves full resolution.
        return time.monotonic() - started if count > 100 else 0


def _acquire(lock: IO[bytes] | None) -> bool:
    try:
        if lock is not None:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
