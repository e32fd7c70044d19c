"""Draws message headers and subscription filters for the simulator's workloads, and replaces a subscription's filter.

Headers and filters are made of so few words that matches and near misses are both frequent.
"""

import json
import random
from collections.abc import Iterable
from typing import Any, Final

from raftq.base.filters import encode_filter
from raftq.client.client import AsyncClient
from raftq.client.message import BaseMessage
from raftq.errors import UnsupportedVersion
from raftq.past.accounting.queue_rules import wants
from raftq.sim.checks.partition_locations import PartitionLocations
from raftq.sim.checks.partition_model import WANTED_BY_ALL
from raftq.sim.checks.replicated_log import ViolationError

_WORDS: Final = ("order", "order", "paid", "paid", "")
_PATTERN_WORDS: Final = (*_WORDS, "*", "*", "#", "#")
_REGIONS: Final = ("eu", b"eu", "1", 1, True)
"""Some differ only in their type."""
_WANTED_BY_ALL_ONE_IN: Final = 6
_MISSING_ONE_IN: Final = 8

_FILTERS_MAX: Final = 5
"""From then on, every change returns to an earlier filter."""


def draw_headers(choose: random.Random) -> dict[str, Any]:
    if not choose.randrange(_WANTED_BY_ALL_ONE_IN):
        return dict(WANTED_BY_ALL)
    subject = ".".join(choose.choices(_WORDS, k=choose.randint(1, 3)))
    headers = {"type": subject, "region": choose.choice(_REGIONS)}
    return {name: value for name, value in headers.items() if choose.randrange(_MISSING_ONE_IN)}


def draw_filter(choose: random.Random) -> dict[str, list[Any]]:
    patterns = [".".join(choose.choices(_PATTERN_WORDS, k=choose.randint(1, 3))) for _ in range(2)]
    values: dict[str, list[Any]] = {"type": patterns, "region": choose.sample(_REGIONS, 3)}
    names = choose.choice((["type"], ["type"], ["region"], ["type", "region"]))
    return {name: [*values[name], WANTED_BY_ALL[name]] for name in names}


class GivenFilters:
    """The filters that a client has given to one subscription.

    Rules

    1. The subscription delivers only what one of its filters so far matches. The queue model checks which one.
    2. Once a change is confirmed, every partition has the new filter.
    3. Subscribing with the first filter succeeds, and undoes nothing.
    """

    def __init__(self, queue: str, subscription: str, choose: random.Random, locations: PartitionLocations) -> None:
        self._queue = queue
        self._subscription = subscription
        self._choose = choose
        self._locations = locations
        self.first = draw_filter(choose)
        self._given = [self.first]

    def check_wanted(self, messages: Iterable[BaseMessage]) -> None:
        for message in messages:
            if not any(wants(each, message.headers) for each in self._given):
                raise ViolationError(f"the filter {self._given} has let {message.headers} through")

    async def change(self, client: AsyncClient) -> bool:
        """Replace the filter, and return whether it has changed. Raises: RaftqError, ViolationError."""
        if len(self._given) < _FILTERS_MAX:
            wanted = draw_filter(self._choose)
            self._given.append(wanted)
        else:
            wanted = self._choose.choice(self._given)
        queue = await client.get_queue(self._queue)
        try:
            update = await client.update_subscription(self._queue, self._subscription, filter=wanted)
        except UnsupportedVersion:
            return False
        if not update.changed:
            return False  # An earlier change with an unknown outcome may still take effect.
        self._check_stored(queue.id, encode_filter(wanted))
        await client.subscribe(self._queue, self._subscription, filter=self.first)
        self._check_stored(queue.id, encode_filter(wanted))
        return True

    def _check_stored(self, queue_id: int, text: str) -> None:
        for number, model in self._locations.partitions_of(queue_id).items():
            stored = model.subscriptions[self._subscription].filter
            if stored != json.loads(text):
                raise ViolationError(
                    f"a confirmed change is missing: {self._subscription} has the filter {stored} "
                    f"in partition {number} of {self._queue!r}, not {text}"
                )
