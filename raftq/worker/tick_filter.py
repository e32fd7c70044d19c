"""Warns if the header filter of a worker's subscription would drop the messages of the worker's own schedules.

Such a message is called a tick. `recurring.py` runs the check before each send.
"""

from collections.abc import Mapping, Sequence

from raftq.base.filters import FilterValue, Matcher, describe_filter
from raftq.worker.logs import log
from raftq.worker.schedule import Schedule


class TickFilterWarning:
    """Checks each schedule against the subscription's filter, and warns once for each filter.

    `wanted` is the text of the worker's own `filter`, with which it creates a missing subscription.
    """

    def __init__(self, queues: Sequence[str], subscription: str, wanted: str) -> None:
        self._queues = queues
        self._subscription = subscription
        self._wanted = wanted
        self._checked: dict[tuple[str, str], str] = {}
        """By queue and schedule, the last filter that was checked, so that each warning comes once."""

    def check(self, schedule: Schedule, headers: Mapping[str, FilterValue], filters: Mapping[str, str]) -> None:
        """Compare a tick's headers with the filter. `filters` are those of its queue, by subscription."""
        text = filters.get(self._subscription, self._wanted)
        identity = schedule.queue, schedule.name
        if schedule.queue not in self._queues or self._checked.get(identity) == text:
            return
        self._checked[identity] = text
        if not Matcher([text]).match(headers):
            log.warning(
                "this worker sends the ticks of schedule %r, but will not get them: the subscription "
                "%r has the filter %s. Give the raftq.Schedule headers that match, or another queue",
                schedule.name,
                self._subscription,
                describe_filter(text),
            )
