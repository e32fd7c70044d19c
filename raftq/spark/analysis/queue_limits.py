"""Records the options of a queue that can delay or end its deliveries, so that an analysis can blame a limit.

`event_tables` writes them as JSON into an event whenever they change.
"""

import json
from typing import NamedTuple

from raftq.base.limits import SECOND
from raftq.base.queue_options import DEFAULTS
from raftq.base.text.rates import parse_rate
from raftq.broker.queue.config import BY_KEY, QueueConfig


class QueueLimits(NamedTuple):
    """A queue's limits at one time.

    The fields have the names of the options. Times are seconds, rates are per second, and 0 is no limit.
    """

    visibility_timeout: float = DEFAULTS["visibility_timeout_us"] / SECOND
    delivery_rate: float = 0.0
    delivery_rate_per_key: float = 0.0
    max_in_flight: int = 0
    max_in_flight_per_key: int = 0
    max_messages: int = 0
    is_ordered_by_key: bool = False

    @classmethod
    def of(cls, config: QueueConfig) -> "QueueLimits":
        return cls(
            visibility_timeout=config.visibility_timeout_us / SECOND,
            delivery_rate=float(parse_rate(config.delivery_rate, "delivery_rate")),
            delivery_rate_per_key=float(parse_rate(config.delivery_rate_per_key, "delivery_rate_per_key")),
            max_in_flight=config.max_in_flight,
            max_in_flight_per_key=config.max_in_flight_per_key,
            max_messages=config.max_messages,
            is_ordered_by_key=config.ordering == BY_KEY,
        )

    @classmethod
    def from_json(cls, text: str) -> "QueueLimits":
        return cls(**json.loads(text))

    def to_json(self) -> str:
        """An object with the fields that differ from their defaults."""
        fields = self._asdict().items()
        defaults = self._field_defaults
        return json.dumps({name: value for name, value in fields if value != defaults[name]})


class LimitsChange(NamedTuple):
    """The limits that a queue has had since a time, in seconds since 1970."""

    since: float
    limits: QueueLimits
