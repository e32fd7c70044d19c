"""A model of one subscription and its fleet, and the aggregates of its waits, computed without Spark.

`aggregate_rows` runs the queries. `aggregates_of` follows the definitions, bucket by bucket, to check them.
"""

import heapq
import random
from collections import defaultdict, deque
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import NamedTuple

import pyarrow as pa

from raftq.spark.analysis import detailed_timelines
from raftq.spark.analysis.aggregates import (
    PERIODS_MAX,
    Aggregates,
    BadPeriod,
    Bucket,
    Details,
    SubscriptionAggregates,
    Totals,
)
from raftq.spark.analysis.array_columns import TIME
from raftq.spark.analysis.pairing import PERIODS
from raftq.spark.analysis.queries import aggregate
from raftq.spark.analysis.wait_table import AnalysisScope
from raftq.spark.datasets import dataset_of

EPOCH = 1_700_000_000
SLO = 10


class Wait(NamedTuple):
    """Times are seconds after `EPOCH`, and None for what has not happened by the end."""

    due: float
    delivered: float | None = None
    ended: float | None = None
    session: int | None = None


def during(start, stop, value, otherwise):
    return lambda time: value if start <= time < stop else otherwise


def run_fleet(*, seconds, seed, rate=lambda _: 2, job=lambda _: 1, fleet=lambda _: 4, prefetch=1, batch=None):
    """Poisson arrivals, and `fleet(time)` consumers that each hold up to `prefetch` messages.

    `batch` is a time and a number of messages that arrive at once.
    """
    draw = random.Random(seed)
    order = count()
    agenda = [(float(time), next(order), None) for time in range(seconds)]
    time = draw.expovariate(rate(0))
    while time < seconds:
        agenda.append((time, next(order), "arrival"))
        time += draw.expovariate(rate(time))
    if batch:
        agenda += [(batch[0], next(order), "arrival") for _ in range(batch[1])]
    heapq.heapify(agenda)
    ready, held, free_at, waits = deque(), defaultdict(int), defaultdict(float), []
    sessions = {}
    while agenda and agenda[0][0] < seconds:
        now, _, what = heapq.heappop(agenda)
        if what == "arrival":
            ready.append(now)
        elif what is not None:
            held[what] -= 1
        sessions = {slot: sessions.get(slot) or next(order) for slot in range(fleet(now))}
        while ready and sessions:
            session = min(sessions.values(), key=lambda each: (held[each], free_at[each]))
            if held[session] >= prefetch:
                break
            start = max(now, free_at[session])
            ended = free_at[session] = start + job(start) * draw.uniform(0.5, 1.5)
            held[session] += 1
            heapq.heappush(agenda, (ended, next(order), session))
            waits.append(Wait(ready.popleft(), now, ended if ended < seconds else None, session))
    return [*waits, *map(Wait, ready)]


def at(seconds):
    if seconds is None:
        return None
    return datetime.fromtimestamp(EPOCH, UTC) + timedelta(seconds=seconds)


def aggregate_rows(rows, *, seconds, lag=0):
    """The rows give times in seconds, and are by default different messages of the queue `jobs`."""
    defaults = {"queue_name": "jobs", "subscription": "default", "queue": 1, "partition": 0}
    defaults |= {"is_first": True, "is_retry": False, "is_failed": False, "is_given_back": False}
    complete = [
        defaults
        | {"offset": offset, "began_at": at(row.get("due_at"))}
        | {name: at(value) if PERIODS.field(name).type == TIME else value for name, value in row.items()}
        for offset, row in enumerate(rows)
    ]
    periods = dataset_of(None, [pa.Table.from_pylist(complete, PERIODS)])
    scope = AnalysisScope(micros(0), micros(seconds), micros(seconds - lag), slo=SLO * 1_000_000)
    return aggregate(periods, scope, tasks=3)


def micros(seconds):
    return round((EPOCH + seconds) * 1_000_000)


def attempt(due, delivered, ended, outcome="acked", **columns):
    times = {"due_at": due, "delivered_at": delivered, "ended_at": ended}
    ending = {"outcome": "open" if ended is None else outcome, "is_failed": outcome == "nacked"}
    return times | ending | columns


def rows_of(waits):
    return [
        attempt(wait.due, wait.delivered, wait.ended, session=wait.session)
        if wait.delivered is not None
        else {"due_at": wait.due, "outcome": "waiting"}
        for wait in waits
    ]


def aggregates_of(waits, *, seconds, slo):
    def length(wait):
        return (seconds if wait.delivered is None else wait.delivered) - wait.due

    periods = []
    for wait in sorted((each for each in waits if length(each) > slo), key=lambda each: each.due):
        start, stop = EPOCH + wait.due, EPOCH + wait.due + length(wait)
        if not periods or start > periods[-1].stop:
            periods.append(BadPeriod(start=start, stop=stop, missed=0, longest_wait=0))
        last = periods[-1]
        periods[-1] = replace(
            last,
            stop=max(last.stop, stop),
            missed=last.missed + 1,
            is_ongoing=last.is_ongoing or wait.delivered is None,
            longest_wait=max(last.longest_wait, length(wait)),
        )
    span = {"since": EPOCH, "until": EPOCH + seconds}
    worst = sorted(periods, key=lambda each: (not each.is_ongoing, -each.missed))[:PERIODS_MAX]
    delivered = [wait for wait in waits if wait.delivered is not None]
    totals = Totals(
        name="jobs",
        subscription="default",
        messages=len(waits),
        attempts=len(delivered),
        met=sum(length(wait) <= slo for wait in delivered),
        missed=sum(period.missed for period in periods),
        waiting=len(waits) - len(delivered),
    )
    timeline = timeline_of(waits, detailed_timelines.window_over(**span), seconds)
    details = Details(timeline=timeline, periods=worst)
    return Aggregates(slo_seconds=slo, subscriptions=[SubscriptionAggregates(totals, details)], **span)


def timeline_of(waits, window, seconds):
    origin, step = window.start / 1e6 - EPOCH, window.step / 1e6
    sums = [defaultdict(float) for _ in range(detailed_timelines.BUCKETS)]

    def bucket_at(time):
        number = -1 if time is None else int((time - origin) // step)
        return sums[number] if 0 <= number < len(sums) else defaultdict(float)

    def cover(level, start, stop):
        stop = origin + step * len(sums) + 1 if stop is None else stop
        first, last = (int((time - origin) // step) for time in (start, stop))
        for number in range(max(first, 0), min(last + 1, len(sums))):
            left, right = origin + number * step, origin + (number + 1) * step
            sums[number][level] += (min(stop, right) - max(start, left)) / step
            if level == "backlog" and number < last:
                sums[number]["backlog_at_end"] += 1

    lives = defaultdict(list)
    for wait in waits:
        due = bucket_at(wait.due)
        due["arrived"] += 1
        waited = (seconds if wait.delivered is None else wait.delivered) - wait.due
        due["longest_wait"] = max(due["longest_wait"], waited)
        cover("backlog", wait.due, wait.delivered)
        if wait.delivered is not None:
            ended = seconds if wait.ended is None else wait.ended
            delivered = bucket_at(wait.delivered)
            delivered["delivered"] += 1
            delivered["timed"] += 1
            delivered["timed_seconds"] += ended - wait.delivered
            bucket_at(wait.ended)["handled"] += 1
            cover("in_flight", wait.delivered, wait.ended)
            lives[wait.session] += [wait.delivered, ended]
    for times in lives.values():
        cover("sessions", min(times), max(times))
    counts = {"arrived", "delivered", "handled", "timed", "backlog_at_end"}
    return [
        Bucket(
            start=EPOCH + origin + number * step,
            seconds=step,
            **{name: int(value) if name in counts else value for name, value in each.items()},
        )
        for number, each in enumerate(sums)
    ]
