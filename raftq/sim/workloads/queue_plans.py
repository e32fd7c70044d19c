"""Draws the queues of the simulator's main workload: their features, and their messages' delivery options.

One queue has no features, so that the plain path is always tested. The others combine several,
because bugs tend to arise where features interact.
"""

import random
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from raftq.base.queue_options import KEY_OPTIONS
from raftq.errors import QueueFull, RaftqError

LONGEST_RUN_SECONDS: Final = 7 * 86_400.0
"""In log time (the timestamps of Raft entries), which each lasting jump of all clocks advances by up to a day."""
AUDIT_SECONDS: Final = (0.0, 0.0, 2.0, 10.0, LONGEST_RUN_SECONDS)
TIMESTAMPS_PER_SECOND: Final = 1
PLAIN: Final[Mapping[str, Any]] = {"delivery_limit": None}
ELASTIC: Final[Mapping[str, Any]] = {**PLAIN, "min_partitions": 1}


class QueuePlan(NamedTuple):
    """A queue of the run."""

    name: str
    partitions: int
    visibility_seconds: float
    audit_seconds: float = LONGEST_RUN_SECONDS
    """How long settled messages are kept; with 0 they may be compacted at once."""
    options: Mapping[str, Any] = PLAIN
    """Further arguments of `create_queue`."""
    features: tuple[str, ...] = ()
    colocate_with: str | None = None
    """The queue that this one is colocated with, and from which `TransactionalMover` fills it."""

    @property
    def refusals(self) -> tuple[type[RaftqError], ...]:
        """The errors that a send may raise even without faults."""
        return (QueueFull,) if "limits" in self.features else ()

    @property
    def ids_expire(self) -> bool:
        """Whether the deduplication window may end within the run."""
        return bool(self.options.get("dedup_window", LONGEST_RUN_SECONDS) < LONGEST_RUN_SECONDS)

    @property
    def messages_expire(self) -> bool:
        """Whether stored messages may be compacted within the run."""
        return self.audit_seconds < LONGEST_RUN_SECONDS or bool(self.options.get("retain_seconds"))

    @property
    def limit_options(self) -> tuple[str, ...]:
        """The options of fairness and delivery limits that its other features permit."""
        is_fifo = SQS in self.features and "keys" in self.features
        has_own_order = is_fifo or "times" in self.features or "priorities" in self.features
        return tuple(name for name in _LIMITS if not (has_own_order and name in KEY_OPTIONS))

    def draw_limits(self, choose: random.Random, *, changes: int) -> dict[str, Any]:
        """Draw values for some of them, as arguments of `create_queue` or `update_queue`."""
        options: dict[str, Any] = {}
        for name in choose.choices(self.limit_options, k=changes):
            options[name] = choose.choice(_LIMITS[name])
            if "rate" in name:
                bursts = (None, self.partitions, 10) if options[name] else (None,)
                options[name.replace("rate", "burst")] = choose.choice(bursts)
        return options

    def delivery_options(self, choose: random.Random, wall_seconds: float) -> dict[str, Any]:
        """Draw the next message's delivery options, as arguments of `send`.

        Timestamps are rounded, as people choose them: many messages share one, and each distinct
        due time costs the group an entry.
        """
        options: dict[str, Any] = {}
        timestamp = int(wall_seconds * TIMESTAMPS_PER_SECOND) / TIMESTAMPS_PER_SECOND
        if "priorities" in self.features:
            options["priority"] = choose.randrange(self.options["priorities"] + 1)
        if "times" in self.features:
            options["timestamp"] = timestamp
        if "lifetimes" in self.features and not choose.randrange(12):
            options["ttl"] = choose.choice((0.5, 2.0))
        if "delays" in self.features and not choose.randrange(6):
            options["deliver_at"] = timestamp + choose.choice((0.5, 1.0, 3.0))
        return options

    def batch_delivery_options(self, choose: random.Random, wall_seconds: float, count: int) -> dict[str, Any]:
        """Draw the delivery options of `count` messages, as arguments of `send_many`."""
        each = [self.delivery_options(choose, wall_seconds) for _ in range(count)]
        names = dict.fromkeys(name for options in each for name in options)
        return {name: [options.get(name) for options in each] for name in names}


_FEATURES: Final[dict[str, Callable[[random.Random], dict[str, Any]]]] = {
    "keys": lambda _: {"ordering": "key"},
    "times": lambda choose: {"ordering": "timestamp", "reorder_window": choose.choice((1.0, 2.0))},
    "priorities": lambda choose: {"priorities": choose.choice((2, 5))},
    "delays": lambda choose: {"delay": choose.choice((0.0, 0.0, 0.0, 0.0, 0.0, 0.2))},
    "lifetimes": lambda choose: {
        "message_ttl": choose.choice((None, None, 8.0)),
        "on_expiry": choose.choice(("dead_letter", "discard")),
    },
    "ids": lambda choose: {"dedup_window": choose.choice((2.0, LONGEST_RUN_SECONDS))},
    "limits": lambda choose: {
        "max_messages": choose.choice((40, 150)),
        "overflow": choose.choice(("reject", "drop_oldest", "dead_letter")),
    },
    "failures": lambda choose: {"delivery_limit": choose.choice((2, 5)), "backoff": choose.choice((0.0, 0.1))},
    "log": lambda choose: {"retain": "log", "retain_seconds": choose.choice((None, None, 10.0))},
}

FEATURES: Final = tuple(_FEATURES)

_INCOMPATIBLE: Final = {"times": ("keys", "priorities", "delays")}
FEATURES_MIN, FEATURES_MAX = 2, 4
SQS: Final = "sqs"
"""A further feature: `LeaseConsumer` gives the queue SQS semantics while it is in use."""
SQS_ONE_IN: Final = 4
READY_CANCELS: Final = "ready_cancels"
"""A further feature: `ReadyCanceller` cancels messages that are ready, and asks for their status."""
THROTTLES: Final = "throttles"
"""A further feature: fairness, delivery limits and pauses, which `LimitChanger` changes."""
_LIMITS: Final[dict[str, tuple[object, ...]]] = {
    "fair": (True, True, True, False),
    "max_in_flight": (None, None, 3, 10, 40),
    "max_in_flight_per_key": (None, None, 1, 2, 8),
    "delivery_rate": (None, None, 5, "700/m", 50, 300),
    "delivery_rate_per_key": (None, None, "50/m", 4, 20),
}
GENEROUS: Final[Mapping[str, int]] = {
    "max_in_flight": 300,
    "max_in_flight_per_key": 100,
    "delivery_rate": 1_000,
    "delivery_rate_per_key": 300,
}


def draw_queues(choose: random.Random, features: tuple[str, ...] | None = None) -> tuple[QueuePlan, ...]:
    """Draw a plain queue whose partitions scale, and two colocated queues with `features` (random if None)."""
    plans = (
        QueuePlan("orders", choose.randint(2, 4), choose.choice((1.0, 3.0)), choose.choice(AUDIT_SECONDS), ELASTIC),
        _draw_queue(choose, "jobs", features),
        _draw_queue(choose, "done", features)._replace(colocate_with="jobs"),
    )
    if features is not None or choose.randrange(SQS_ONE_IN):
        return plans
    return plans[0], *map(_with_sqs, plans[1:])


def with_limits(plans: tuple[QueuePlan, ...], choose: random.Random) -> tuple[QueuePlan, ...]:
    """Add a queue that may have several partitions, and give all but the plain one delivery limits."""
    features = choose.choice(((), (), ("keys",), ("failures",), ("keys", "failures"), (SQS,)))
    shared = _draw_queue(choose, "shared", features)._replace(partitions=choose.randint(1, 3))
    limited = [
        plan._replace(
            features=(*plan.features, THROTTLES),
            options={**plan.options, **plan.draw_limits(choose, changes=choose.randrange(6))},
        )
        for plan in (*plans[1:], shared)
    ]
    return plans[0], *limited


def with_ready_cancels(plans: tuple[QueuePlan, ...]) -> tuple[QueuePlan, ...]:
    """Give every queue `READY_CANCELS`, even the plain one, as a call can span its partitions and their groups."""
    return tuple(plan._replace(features=(*plan.features, READY_CANCELS)) for plan in plans)


def _with_sqs(plan: QueuePlan) -> QueuePlan:
    is_refused = "times" in plan.features or "priorities" in plan.features
    return plan if is_refused else plan._replace(features=(*plan.features, SQS))


def _draw_queue(choose: random.Random, name: str, features: tuple[str, ...] | None) -> QueuePlan:
    chosen = features
    if chosen is None:
        chosen = tuple(choose.sample(FEATURES, choose.randint(FEATURES_MIN, FEATURES_MAX)))
    for feature in [feature for feature in chosen if feature in _INCOMPATIBLE]:
        chosen = tuple(other for other in chosen if other not in _INCOMPATIBLE[feature])
    options = dict(PLAIN)
    for feature in chosen:
        options |= {} if feature in {SQS, READY_CANCELS} else _FEATURES[feature](choose)
    audit = choose.choice(AUDIT_SECONDS)
    return QueuePlan(name, 1, choose.choice((1.0, 3.0)), audit, options, chosen)
