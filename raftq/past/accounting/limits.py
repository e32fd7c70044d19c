"""Works out what a queue's limits allow in one partition.

It follows the options' documentation, so that it does not repeat the state machine's mistakes.
"""

from typing import Final, NamedTuple

from raftq.base.limits import BACKOFF_US_MAX
from raftq.broker.queue.config import QueueConfig
from raftq.past.accounting.times import NEVER

NO_KEY: Final = 0
"""The key hash of the messages without a key. They are one key that is spread over all partitions."""
_DOUBLINGS_MAX: Final = 64


class InFlightLimits(NamedTuple):
    """The most messages in flight of a subscription, of each key, and of those without a key."""

    whole: int
    key: int
    keyless: int

    @classmethod
    def of(cls, config: QueueConfig, partition: int) -> "InFlightLimits":
        return cls(
            whole=share(config.max_in_flight, config.partitions, partition),
            key=share(config.max_in_flight_per_key, 1, partition),
            keyless=share(config.max_in_flight_per_key, config.partitions, partition),
        )

    def of_key(self, key: int) -> int:
        return self.keyless if key == NO_KEY else self.key


def share(limit: int, parts: int, partition: int) -> int:
    """One partition's part of a limit that is dealt out to `parts` in turn. It is NEVER if there is no limit."""
    return max(len(range(partition % parts, limit, parts)), 1) if limit else NEVER


def is_exhausted(failures: int, delivery_limit: int) -> bool:
    """Whether a message has failed so often that it becomes a dead letter."""
    return 0 < delivery_limit <= failures


def backoff_bounds(config: QueueConfig, failures: int) -> tuple[int, int]:
    """The shortest and the longest wait after a failure. It doubles each time, less up to half as jitter."""
    cap = max(config.max_backoff_us, config.backoff_us) if config.max_backoff_us else BACKOFF_US_MAX
    longest = min(config.backoff_us << min(failures - 1, _DOUBLINGS_MAX), cap)
    return longest - longest // 2, longest
