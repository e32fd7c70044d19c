"""Logs the near misses of subscription filters on their leader, and remembers them for `raftq queue why`.

A near miss is a message that a filter rejects only because a header has the wanted value in another type,
such as "7" for 7. That is usually a bug in the sender, and would otherwise go unnoticed.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from raftq.base.filters.near_misses import Headers, NearMiss, explain_miss
from raftq.base.ids import QueueId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription

_log = logger("raftq.server")

_LOG_EVERY_US: Final = 60 * SECOND
_KEPT_US: Final = 900 * SECOND
"""As long as the alert RaftqMessagesUnmatched lasts."""


class _FilterKey(NamedTuple):
    """A subscription with its filter, so that a corrected filter starts afresh."""

    queue: QueueId
    subscription: str
    filter: str


class _LoggedMiss(NamedTuple):
    """A near miss, and when it was logged."""

    miss: NearMiss
    at: int


class RecentNearMisses:
    """The last near miss of each subscription."""

    def __init__(self, now: Callable[[], int], name_of: Callable[[QueueId], str | None]) -> None:
        self._now = now
        self._name_of = name_of
        self._seen: dict[_FilterKey, _LoggedMiss] = {}

    def forget_old(self) -> None:
        oldest = self._now() - _KEPT_US
        self._seen = {key: seen for key, seen in self._seen.items() if seen.at > oldest}

    def examine_group(self, machine: QueueMachine, *, is_leading: bool) -> None:
        """Collect from the queues that have changed since the last call.

        A follower drops its near misses. Otherwise it would report them as new when it is elected.
        """
        changed = machine.take_changed("near misses")
        for queue in machine.queues() if changed is None else changed:
            partitions = machine.partitions_of(queue)
            if is_leading:
                self.collect(partitions)
            else:
                _drop_near_misses(partitions)

    def collect(self, partitions: Iterable[Partition]) -> None:
        """Examine the headers that these partitions have set aside."""
        for partition in partitions:
            matcher = partition.filters.matcher
            if matcher is None or not (examples := matcher.take_near_misses()):
                continue
            for subscription in partition.subscriptions.values():
                if subscription.filter in examples:
                    self._note(partition.queue, subscription, examples[subscription.filter])

    def latest(self, queue: QueueId, subscription: str, filter_text: str) -> NearMiss | None:
        seen = self._seen.get(_FilterKey(queue, subscription, filter_text))
        return None if seen is None else seen.miss

    def _note(self, queue: QueueId, subscription: Subscription, headers: Headers) -> None:
        key = _FilterKey(queue, subscription.name, subscription.filter)
        now = self._now()
        if key in self._seen and now - self._seen[key].at < _LOG_EVERY_US:
            return
        miss = explain_miss(subscription.filter, headers)
        self._seen[key] = _LoggedMiss(miss, now)
        _log.warning(
            "a filter rejects messages only for the type of a header",
            queue=self._name_of(queue),
            subscription=subscription.name,
            reason=str(miss),
        )


def _drop_near_misses(partitions: Iterable[Partition]) -> None:
    for partition in partitions:
        if partition.filters.matcher is not None:
            partition.filters.matcher.take_near_misses()
