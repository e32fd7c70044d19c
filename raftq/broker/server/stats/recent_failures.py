"""Counts a subscription's messages that are being retried or were just dead-lettered, and says if that is many.

The queue metrics, `queue_stats` and `why` report these figures. They come from the replicated state and not
from rates. So they last through a long backoff and a change of leader, and end with the last retry. Only a
bounded sample is read of the spans, which are runs of consecutive messages with the same delivery history.

The exception is dead letters that were forwarded to another queue: they have left the state, and only the
leader remembers them.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice, pairwise
from typing import Final, NamedTuple

from raftq.base.endings import FAILURES
from raftq.base.failure_texts import without_ciphertext
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import SECOND
from raftq.base.reserved_names import NO_HANDLER_ERROR_PREFIX, is_long_running
from raftq.base.text.display import start_of
from raftq.broker.queue.consuming.requeueing import NACKED
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import MessageSpan, last_error
from raftq.broker.server.stats.message_rates import WINDOW_SECONDS

# The alert RaftqQueueFailing in deploy/prometheus/alerts.yml has the same thresholds.
RETRYING_MIN: Final = 10
RETRYING_SHARE_MIN: Final = 0.05
"""As a share of the messages that were settled within the window of the rates."""
REPEATED_FAILURES: Final = 3
REPEATING_MIN: Final = 3
DIED_MIN: Final = 10
DIED_WITHIN_MINUTES: Final = 5

_ERROR_LENGTH_MAX: Final = 200
_SPANS_PER_GROUP: Final = 256
_SPANS_PER_PARTITION_MIN: Final = 8
_STRATA: Final = 4


class DeadLetterEvent(NamedTuple):
    """When and why a message became a dead letter."""

    died_at: int
    reason: str
    error: str


_SubscriptionInGroup = tuple[GroupId, QueueId, str]


class ForwardedDeadLetters:
    """The last `DIED_MIN` dead letters that this node has forwarded from each subscription after a failure.

    Each `now` is a log time: that of the group's replicated clock.
    """

    def __init__(self) -> None:
        self._deaths: OrderedDict[_SubscriptionInGroup, list[DeadLetterEvent]] = OrderedDict()
        """The subscription that has forwarded last is at the end."""

    def add(self, source: _SubscriptionInGroup, deaths: Iterable[DeadLetterEvent], now: int) -> None:
        """Record forwarded dead letters, and forget the subscriptions that have no recent ones."""
        # `FAILURES` are the reasons for which a consumer is to blame.
        failed = [death for death in deaths if death.reason in FAILURES]
        if not failed:
            return
        known = self._deaths.pop(source, [])
        self._deaths[source] = sorted(known + failed)[-DIED_MIN:]
        while self._deaths and not self.recent(next(iter(self._deaths)), now):
            self._deaths.popitem(last=False)

    def recent(self, source: _SubscriptionInGroup, now: int) -> list[DeadLetterEvent]:
        return [each for each in self._deaths.get(source, ()) if each.died_at >= _recent_since(now)]


def _recent_since(now: int) -> int:
    return now - DIED_WITHIN_MINUTES * 60 * SECOND


@dataclass
class RecentFailures:
    """Messages that have failed, and are not settled."""

    retrying: int = 0
    repeating: int = 0
    """Those among them with at least `REPEATED_FAILURES` failures."""
    died: int = 0
    """Recent dead letters. Counting stops once there are `DIED_MIN`."""
    errors: Counter[str] = field(default_factory=Counter)
    """The retries and recent dead letters that have an error, by the last one."""
    postponed: int = 0
    """Other messages, which a consumer has put off without a failure."""

    def add(self, spans: Iterable[MessageSpan], scale: float = 1) -> None:
        """Count the retries among the spans, each message `scale` times."""
        retries = [span for span in spans if _is_retry(span)]
        repeating = [span for span in retries if span.failures >= REPEATED_FAILURES]
        self.retrying += round(scale * _messages(retries))
        self.repeating += round(scale * _messages(repeating))
        for span in retries:
            if error := last_error(span.history):
                self.errors[error_summary(error)] += round(scale * _messages([span]))

    def add_deaths(self, dead: DeadLetters, since: int) -> None:
        """Count the last dead letters, as long as consumers have failed them from the time `since` on."""
        for span in reversed(dead):
            is_failure = span.reason in FAILURES
            if self.died >= DIED_MIN or span.died_at < since or not is_failure:
                return
            self.died += span.stop - span.start
            if span.error:
                self.errors[error_summary(span.error)] += span.stop - span.start


def error_summary(error: str) -> str:
    """Return an error as a diagnosis quotes it. Ciphertexts all differ, so encrypted errors count by their class."""
    return start_of(without_ciphertext(error), _ERROR_LENGTH_MAX)


def is_failing(*, retrying: int, repeating: int, settle_rate: float, died: int = 0) -> bool:
    """Whether many messages are failing or being dead-lettered, or several fail again and again.

    The share keeps a busy queue's transient errors from counting as many. A kind of message that always fails
    in such a queue is caught by its repeated failures, or else by its dead letters.
    """
    many = max(RETRYING_MIN, RETRYING_SHARE_MIN * settle_rate * WINDOW_SECONDS)
    return retrying >= many or repeating >= REPEATING_MIN or died >= DIED_MIN


def failures_of(
    partitions: Sequence[Partition], name: str, now: int, forwarded: Sequence[DeadLetterEvent], *, queue_name: str
) -> RecentFailures:
    """The failures of the subscription `name` in these partitions of one group, at the log time `now`.

    A long-running message is not being retried just because it has outlived some consumers.
    It would count as such for weeks.
    """
    failures = RecentFailures(died=len(forwarded))
    failures.errors.update(error_summary(death.error) for death in forwarded if death.error)
    for partition in partitions:
        subscription = partition.subscriptions.get(name)
        if subscription is None:
            continue
        if subscription.dead.messages:
            failures.add_deaths(subscription.dead, _recent_since(now))
        if subscription.unfinished:
            most = max(_SPANS_PER_GROUP // len(partitions), _SPANS_PER_PARTITION_MIN)
            retrying_elsewhere = failures.retrying
            _add_delayed(failures, subscription, partition.next_offset, most)
            delayed_retries = failures.retrying - retrying_elsewhere
            failures.postponed += subscription.delayed.messages - delayed_retries
            if not is_long_running(queue_name):
                failures.add(_due_spans(partition, subscription, most // 2))
    return failures


def _add_delayed(failures: RecentFailures, subscription: Subscription, end: int, most: int) -> None:
    """Count the retries among the delayed messages: exactly up to `most` spans, and beyond that by sampling."""
    delayed = subscription.delayed
    if len(delayed) <= most:
        failures.add(span for _, span in delayed)
        return
    first, _ = next(delayed.ranges(0, end))
    edges = [first + (end - first) * number // _STRATA for number in range(_STRATA + 1)]
    complete: list[MessageSpan] = []
    sampled: list[MessageSpan] = []
    for start, stop in pairwise(edges):
        inside = (span for _, span in delayed.overlapping(start, stop) if span.start >= start)
        spans = list(islice(inside, most // _STRATA))
        # A range that was read whole stands only for itself. Otherwise a few errors after a million
        # postponed messages would be scaled up to thousands.
        is_complete = next(inside, None) is None
        (complete if is_complete else sampled).extend(spans)
    failures.add(complete)
    failures.add(sampled, (delayed.messages - _messages(complete)) / _messages(sampled))


def _due_spans(partition: Partition, subscription: Subscription, most: int) -> Iterator[MessageSpan]:
    """The oldest spans that are in flight or ready again after a failure."""
    in_flight = islice(subscription.in_flight.spans(), most)
    ready: Iterable[MessageSpan] = ()
    if (start := subscription.ready_queue.oldest()) is not None:
        # An end that limits the search to about `most` spans.
        stop = subscription.reach(start, partition.next_offset, partition.timers.scheduled.waiting, most)
        ready = islice(subscription.ready_queue.tried(start, stop), most)
    for span in chain(in_flight, ready):
        # One crash or timeout fails all of a consumer's unacknowledged messages, and says nothing about them.
        if span.failures > 1 or _nacks(span):
            yield span


def _is_retry(span: MessageSpan) -> bool:
    """Whether it has failed, and was not postponed since. A postponement is a nack that did not count."""
    if not span.history:
        return False
    last = span.history[-1]
    if not span.failures:
        # Unlike other postponed messages, one without a handler is dead-lettered unless somebody acts.
        return last.outcome == NACKED and last.error.startswith(NO_HANDLER_ERROR_PREFIX)
    is_postponed = last.outcome == NACKED and not last.error and _nacks(span) > span.failures
    return not is_postponed


def _nacks(span: MessageSpan) -> int:
    return sum(attempt.outcome == NACKED for attempt in span.history)


def _messages(spans: Iterable[MessageSpan]) -> int:
    return sum(span.stop - span.start for span in spans)
