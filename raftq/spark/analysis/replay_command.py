"""Writes the `raftq replay` command that plays the period of a finding with more consumers.

`raftq analyze` prints it with a finding about capacity, so that the user can test the remedy. A slot is a
consumer's capacity for one concurrent job.

Rules:

1. Pasting the command cannot run real jobs. Its `--to` is a placeholder, which the command refuses, and its
   prefix gives each run queues of its own.
2. It asks for a multiple of the recorded slots, and not for a number. The times in flight include
   prefetching, so they would give a worker of quick jobs fifty times the slots that it needs. The rates at
   which messages arrived and were handled do not depend on prefetching.
3. It begins before the backlog did, and `--backlog` adds what was sent earlier, such as delayed jobs.
4. It always has an end, so it plays the same messages when the archive has grown.

This module is pure. Times are seconds since 1970.
"""

import math
import os
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import accumulate
from statistics import fmean, median
from typing import Final, NamedTuple

from raftq.base.redaction import redact
from raftq.base.security.permissions import SEPARATOR
from raftq.base.text.shell_commands import standalone
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Bucket, Stretch
from raftq.spark.replay_names import RUN, TARGET_PLACEHOLDER

_PREFIX: Final = f"replay-{RUN}-"

_UTILIZATION: Final = 0.8
"""The share of the time for which the slots are to be busy. Above it, random arrivals wait much longer."""
_FACTOR_STEP: Final = 0.5
"""The rates are too rough for a finer choice."""
_FACTOR_MIN: Final = 1.5
"""A smaller change could be hidden by the error of a replay."""
_FEWER_SHARE: Final = 0.8
"""Below this share of the usual consumer sessions, consumers were missing, and not just idle or restarting."""


class Overload(NamedTuple):
    """A subscription that fell behind during `period`. `timeline` is its detailed timeline, which begins earlier."""

    queue: str
    subscription: str
    period: Stretch
    timeline: Sequence[Bucket]


class ReplayCommand(NamedTuple):
    """A suggested command, as one line for a POSIX shell. `reason` says what it plays, and why."""

    command: str
    reason: str


class _CapacityShortfall(NamedTuple):
    """The attempts that became due, and those that were handled, while a subscription fell behind."""

    overload: Overload
    due: int
    handled: int
    present: float
    """The share of the period's usual consumers that handled them. A replay multiplies the usual slots."""

    @property
    def ratio(self) -> float:
        return self.due / self.handled * self.present

    @property
    def factor(self) -> float:
        """The multiple of the recorded slots that would have kept up."""
        steps = math.ceil(self.ratio / _UTILIZATION / _FACTOR_STEP)
        return max(steps * _FACTOR_STEP, _FACTOR_MIN)

    @property
    def name(self) -> str:
        """The subscription, as `--consumers` names it."""
        return f"{self.overload.queue}{SEPARATOR}{self.overload.subscription}"


def replay_command(archive: str, overloads: Sequence[Overload], *, slo_seconds: float) -> ReplayCommand | None:
    """The command for the subscriptions of one finding.

    `archive` is an `s3://` URL or a path, which should be absolute so that the command works anywhere.

    Returns None if no consumer handled a message in the period, because there is then no handling time
    to play. So it does if the archive's name has control characters, which no terminal may be sent.
    """
    # An analysis calls a queue "#ID" if the archive lacks its name. A replay cannot select that.
    named = [overload for overload in overloads if not overload.queue.startswith("#")]
    measured = [_shortfall(overload, slo_seconds) for overload in named]
    shortfalls = [shortfall for shortfall in measured if shortfall is not None]
    if not shortfalls or not archive.isprintable():
        return None
    period = _period([shortfall.overload for shortfall in shortfalls])
    factors: dict[str, float] = {}
    for shortfall in shortfalls:
        factors[shortfall.name] = max(shortfall.factor, factors.get(shortfall.name, 0))

    words = ["raftq", "replay", _as_argument(redact(archive))]
    words += ["--since", _time(period.start), "--until", _time(period.stop), "--backlog"]
    for name, factor in sorted(factors.items()):
        words += ["--consumers", f"{name}={factor:.1f}".removesuffix(".0") + "x"]
    words += ["--prefix", _PREFIX, "--to", TARGET_PLACEHOLDER]
    return ReplayCommand(command=standalone(words), reason=_reason(shortfalls, period))


def _shortfall(overload: Overload, slo_seconds: float) -> _CapacityShortfall | None:
    """Count from the start of the period until the subscription was furthest behind.

    That is at least for the length of the SLO, because a burst need not be handled any sooner.
    """
    buckets = overload.period.of(overload.timeline)
    if not any(bucket.handled for bucket in buckets):
        return None
    due = list(accumulate(bucket.arrived + bucket.retried for bucket in buckets))
    handled = list(accumulate(bucket.handled for bucket in buckets))
    furthest_behind = max(range(len(buckets)), key=lambda at: due[at] - handled[at])
    earliest_stop = buckets[0].start + slo_seconds
    last = next(
        (at for at in range(furthest_behind, len(buckets)) if handled[at] and buckets[at].stop >= earliest_stop),
        len(buckets) - 1,
    )
    present = _share_present(buckets[: last + 1], buckets)
    return _CapacityShortfall(overload, due=due[last], handled=handled[last], present=present)


def _share_present(growth: Sequence[Bucket], period: Sequence[Bucket]) -> float:
    """The consumers while the backlog grew, as a share of those that were usually at work in the period."""
    usual = median(bucket.sessions for bucket in period if bucket.handled)
    share = fmean(bucket.sessions for bucket in growth) / usual if usual else 1
    # SQS-style consumers have no sessions, and a session counts only from its first delivery.
    return share if 0 < share < _FEWER_SHARE else 1


def _period(overloads: Sequence[Overload]) -> Stretch:
    """The time to play, in whole seconds unless that would reach beyond what was analyzed."""
    start = math.floor(min(map(_backlog_start, overloads)))
    stop = math.floor(max(overload.period.stop for overload in overloads)) + 1
    first = min(overload.timeline[0].start for overload in overloads)
    # The last step of a timeline ends up to a millisecond after the span.
    last = max(overload.timeline[-1].stop for overload in overloads) - 0.001
    return Stretch(max(start, first), min(stop, last))


def _backlog_start(overload: Overload) -> float:
    """When the backlog began to build up, which is before the period's first late message."""
    start = overload.period.start
    for bucket in reversed(overload.timeline):
        if bucket.start > overload.period.start:
            continue
        if bucket.stop <= overload.period.start and not bucket.backlog_at_end:
            break
        start = bucket.start
    return start


def _as_argument(archive: str) -> str:
    """The archive as an argument, so that a relative path cannot pass for an option."""
    return f"{os.curdir}/{archive}" if archive.startswith("-") else archive


def _time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")


def _reason(shortfalls: Sequence[_CapacityShortfall], period: Stretch) -> str:
    worst = max(shortfalls, key=lambda shortfall: shortfall.ratio)
    where = ""
    if len(shortfalls) > 1:
        where = f" in {worst.name.removesuffix(SEPARATOR + DEFAULT_SUBSCRIPTION)}, the furthest behind"
    if worst.present < 1:
        where += f", by {worst.present:.0%} of the usual consumers"
    return (
        f"While the backlog grew, {worst.due:,} attempts became due and {worst.handled:,} were "
        f"handled{where}. With {worst.factor:g} times the usual slots, those would be busy for at most "
        f"{number_formats.percentage(_UTILIZATION)} of that time. The replay takes about "
        f"{number_formats.duration(period.seconds)}, and runs no real job. Put the URL of a test cluster in "
        f"place of {TARGET_PLACEHOLDER}."
    )
