"""A model of one subscription and its fleet, and the aggregates of its waits, computed without Spark.

The aggregates are computed from their definitions, bucket by bucket, so they also check the queries.
"""

import heapq
import random
from collections import defaultdict, deque
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from raftq.spark.analysis import timelines
from raftq.spark.analysis.aggregates import (
    PERIODS_MAX,
    Aggregates,
    BadPeriod,
    Bucket,
    Details,
    SubscriptionAggregates,
    Totals,
)

EPOCH = 1_700_000_000


class Wait(NamedTuple):
    """Times are seconds after `EPOCH`, and None for what has not happened by the end."""

    due: float
    delivered: float | None = None
    ended: float | None = None
    session: int | None = None


def during(start, stop, value, otherwise):
    return lambda time: value if start <= time < stop else otherwise


def run_fleet(
    *, seconds, seed, rate=lambda _: 2, job=lambda _: 1, fleet=lambda _: 4, prefetch=1, batch=None
):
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


def aggregates_of(waits, *, seconds, slo, name="jobs"):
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
    worst = [
        replace(
            period,
            timeline=timeline_of(
                waits, timelines.close_up(period, slo_seconds=slo, **span), seconds
            ),
        )
        for period in sorted(periods, key=lambda each: (not each.is_ongoing, -each.missed))[
            :PERIODS_MAX
        ]
    ]
    delivered = [wait for wait in waits if wait.delivered is not None]
    totals = Totals(
        name=name,
        subscription="default",
        messages=len(waits),
        attempts=len(delivered),
        met=sum(length(wait) <= slo for wait in delivered),
        missed=sum(period.missed for period in periods),
        waiting=len(waits) - len(delivered),
    )
    timeline = timeline_of(waits, timelines.window_over(**span), seconds)
    details = Details(timeline=timeline, periods=worst)
    return Aggregates(
        slo_seconds=slo, subscriptions=[SubscriptionAggregates(totals, details)], **span
    )


def timeline_of(waits, window, seconds):
    origin, step = window.start / 1e6 - EPOCH, window.step / 1e6
    sums = [defaultdict(float) for _ in range(timelines.BUCKETS)]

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
    counts = {*timelines.COUNTS, "backlog_at_end"}
    return [
        Bucket(
            start=EPOCH + origin + number * step,
            seconds=step,
            **{name: int(value) if name in counts else value for name, value in each.items()},
        )
        for number, each in enumerate(sums)
    ]
