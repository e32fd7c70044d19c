"""Describes a load, with the keys and bodies of its messages, and refuses one that no cluster could carry.

A body begins with a stamp, which identifies the message and holds the time for which it was scheduled.
"""

import math
import os
import random
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import cycle, repeat
from operator import add
from typing import Any, Final

from raftq.base.limits import (
    MAX_BATCH_MESSAGES,
    MAX_CURSORS,
    MAX_INDEXED_KEYS,
    MAX_MESSAGE_BYTES,
    MAX_PARTITIONS,
    MAX_RECEIVE_MESSAGES,
    MAX_SESSIONS,
    MIB,
)
from raftq.client.options import read_queue_options
from raftq.errors import InvalidArgument

KEY_CHOICES: Final = ("round-robin", "random", "zipf")

_EXACT_TERMS: Final = 1_000
"""Of a harmonic number. An integral gives the others."""

_STAMP: Final = struct.Struct("<Qd")
_SEQUENCE_BITS: Final = 44
_SEQUENCE_MASK: Final = (1 << _SEQUENCE_BITS) - 1
_POOL_BYTES: Final = 4 * MIB
"""More than a batch holds, so that compression finds no repeated body."""
_POOL_BODIES_MAX: Final = 65_536

STAMP_BYTES: Final = _STAMP.size
UNSCHEDULED: Final = float("-inf")
"""The scheduled time of a backlog's messages, which have no latency."""

UNLIMITED_RATE: Final = 10_000_000
"""The rate with which the OpenMessaging Benchmark's workloads ask for as many messages as possible."""

_SECONDS_MAX: Final = 86_400
RANGES: Final = {
    "message_size": (STAMP_BYTES, MAX_MESSAGE_BYTES),
    "rate": (0.001, 1_000_000_000),
    "producers": (0, MAX_SESSIONS),
    "consumers": (0, MAX_SESSIONS),
    "queues": (1, MAX_SESSIONS),
    "partitions": (1, MAX_PARTITIONS),
    "subscriptions": (1, MAX_CURSORS),
    "keys": (0, MAX_INDEXED_KEYS),
    "backlog": (0, 10_000_000_000),
    "in_flight": (1, 1_000_000),
    "batch": (1, MAX_BATCH_MESSAGES),
    "prefetch": (0, MAX_RECEIVE_MESSAGES),
    "handling_time": (0, 3_600),
    "random_share": (0, 1),
    "body_pool": (1, 1_000_000),
    "warm_up": (0, _SECONDS_MAX),
    "seconds": (0.2, _SECONDS_MAX),
}
_ALL_PARTITIONS_MAX: Final = 100_000
_BATCH_BYTES_MAX: Final = 64 * MIB
_ENCRYPTION_BYTES: Final = 64
"""More than encryption adds to a body."""
_DISCARDING_OPTIONS: Final = ("message_ttl", "retain_seconds", "retain_bytes", "keep_last")
_REFUSED_OPTIONS: Final = {
    "partitions": "use --partitions",
    "dead_letter_queue": "the load touches no queue but its own",
    "colocate_with": "the load touches no queue but its own",
    "protected": "the load must delete its queues",
}


def choose_key(choice: str, keys: int, turn: int) -> int:
    """Return a number below `keys`. `turn` rises by one with each message of a producer."""
    if choice == "random":
        return random.randrange(keys)
    if choice == "zipf":
        return _zipf_rank(keys) - 1
    return turn % keys


def hottest_share(choice: str, keys: int) -> float:
    """Return the part of the messages that have the most frequent key."""
    if choice != "zipf":
        return 1 / keys
    exact = min(keys, _EXACT_TERMS)
    head = sum(1 / rank for rank in range(1, exact + 1))
    tail = math.log((keys + 0.5) / (exact + 0.5))
    return 1 / (head + tail)


def _zipf_rank(keys: int) -> int:
    """Draw a rank from 1 to `keys`, with a weight of 1 / rank. Rejection sampling needs no table of the keys."""
    while True:
        rank = int(math.pow(keys + 1, random.random()))  # It has a weight of log(1 + 1 / rank).
        acceptance = math.log(2) / (rank * math.log1p(1 / rank))
        if rank <= keys and random.random() < acceptance:
            return rank


class Bodies:
    """Makes bodies of `size` bytes."""

    def __init__(self, size: int, *, payload: bytes | None, random_share: float, body_pool: int | None = None) -> None:
        length = size - STAMP_BYTES
        if payload is None:
            count = min(max(_POOL_BYTES // size, 1), body_pool or _POOL_BODIES_MAX)
            random_bytes = round(length * random_share)
            pool = [os.urandom(random_bytes).ljust(length, b"\0") for _ in range(count)]
        else:
            pool = [(payload * (length // len(payload) + 1))[:length]]
        self._contents = cycle(pool)

    def make(self, producer: int, sequence: int, scheduled: float) -> bytes:
        return _STAMP.pack(producer << _SEQUENCE_BITS | sequence, scheduled) + next(self._contents)

    def make_many(self, producer: int, sequences: range, scheduled: float) -> list[bytes]:
        first = producer << _SEQUENCE_BITS | sequences.start
        stamps = map(_STAMP.pack, range(first, first + len(sequences)), repeat(scheduled))
        return list(map(add, stamps, self._contents))


def read_stamp(body: bytes) -> tuple[int, int, float]:
    """Return the arguments from which `Bodies.make` made this body."""
    identity, scheduled = _STAMP.unpack_from(body)
    return identity >> _SEQUENCE_BITS, identity & _SEQUENCE_MASK, scheduled


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A load. Raises: InvalidArgument, which names the options of `raftq bench load`."""

    message_size: int = 1024
    rate: float | None = None
    """Messages per second of all producers together. None sends as fast as `in_flight` allows."""
    producers: int = 1
    """For each queue."""
    consumers: int = 1
    """For each subscription."""
    queues: int = 1
    partitions: int = 1
    subscriptions: int = 1
    """For each queue. Each gets every message."""
    keys: int = 0
    key_choice: str = "round-robin"
    backlog: int = 0
    """Messages that are stored in all queues together after the warm-up, while the consumers pause."""
    is_catch_up: bool = False
    """Whether the producers build the backlog at their rate, and `seconds` begin after its drain.

    Otherwise it is stored at full speed, and `seconds` begin with the drain.
    """
    in_flight: int = 1000
    """The most unacknowledged messages of a producer."""
    batch: int = 1
    """Messages in each call of a producer."""
    prefetch: int | None = None
    handling_time: float = 0.0
    """Seconds that a consumer spends on each message, one after another."""
    payload: bytes | None = field(default=None, repr=False)
    """Repeated or cut to fill each body, in place of random bytes."""
    random_share: float = 1.0
    """The part of each body that is random. The rest is zeros."""
    body_pool: int | None = None
    """The most different contents of random bodies."""
    queue_options: Mapping[str, Any] = field(default_factory=dict)
    """Arguments of `create_queue`."""
    warm_up: float = 0.0
    """Seconds of load before the measured ones."""
    seconds: float = 10.0

    def __post_init__(self) -> None:
        _check_ranges(self)
        _check_clients(self)
        _check_queue_options(self)
        _check_handling(self)
        _check_room(self)

    @property
    def all_producers(self) -> int:
        return self.queues * self.producers

    @property
    def all_consumers(self) -> int:
        return self.queues * self.subscriptions * self.consumers

    @property
    def stored_messages(self) -> int:
        """The messages that the queues will certainly hold at one time."""
        seconds = self.warm_up + self.seconds
        if self.consumers:
            seconds = min(seconds, self.hold_seconds)
        return self.backlog + int((self.rate or 0) * seconds)

    @property
    def messages_on_disk(self) -> int:
        """The messages that the nodes will certainly keep at one time. A log keeps them all."""
        if self.create_options().get("retain") != "log":
            return self.stored_messages
        return self.backlog + int((self.rate or 0) * (self.warm_up + self.seconds))

    @property
    def stored_size(self) -> int:
        """The most bytes that a node sees of a body."""
        is_encrypted = self.queue_options.get("encrypted")
        return self.message_size + (_ENCRYPTION_BYTES if is_encrypted else 0)

    @property
    def discarding_options(self) -> list[str]:
        """The queue options that can remove an acknowledged message before it is received."""
        options = self.create_options()
        names = [name for name in _DISCARDING_OPTIONS if options.get(name)]
        if options.get("overflow", "reject") != "reject":
            names.append("overflow")
        if options.get("ordering") == "timestamp":  # A late message is dead-lettered.
            names.append("ordering")
        return names

    @property
    def hold_seconds(self) -> float:
        """How long the queues' options keep each message from consumers."""
        options = self.create_options()
        sorting = options.get("reorder_window", 1) if options.get("ordering") == "timestamp" else 0
        return float((options.get("delay") or 0) + sorting)

    @property
    def transit_seconds(self) -> float:
        """The least time from a message's acknowledgement until it counts as received."""
        return self.hold_seconds + self.handling_time

    @property
    def consumers_rate_max(self) -> float | None:
        """The most messages per second that the consumers have time for, or None without a handling time."""
        if not self.handling_time:
            return None
        return self.queues * self.consumers / self.handling_time

    @property
    def hottest_key_rate_max(self) -> float | None:
        """The rate at which the most frequent key takes all of a consumer's time, if consumers cannot share it."""
        options = self.create_options()
        is_serial = options.get("ordering") == "key" or options.get("max_in_flight_per_key") == 1
        if not (self.handling_time and self.keys and is_serial):
            return None
        return self.queues / (hottest_share(self.key_choice, self.keys) * self.handling_time)

    def create_options(self) -> dict[str, Any]:
        """Return the arguments of `create_queue`. The limit on a message's size is raised if necessary."""
        options: dict[str, Any] = read_queue_options(self.queue_options)
        options["partitions"] = self.partitions
        if self.stored_size > MIB:
            options.setdefault("max_message_bytes", min(self.stored_size, MAX_MESSAGE_BYTES))
        return options


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def _check_ranges(workload: Workload) -> None:
    for name, (low, high) in RANGES.items():
        value = getattr(workload, name)
        if value is not None and not low <= value <= high:
            raise InvalidArgument(f"{_flag(name)} must be {low:,} to {high:,}, not {value!r:.40}")
    if workload.key_choice not in KEY_CHOICES:
        raise InvalidArgument(f"--key-choice must be one of {', '.join(KEY_CHOICES)}")
    if workload.key_choice == "zipf" and not workload.keys:
        raise InvalidArgument("--key-choice zipf needs --keys, like --keys 1000")
    if workload.payload == b"":
        raise InvalidArgument("the payload is empty")


def _check_clients(workload: Workload) -> None:
    if not workload.producers and not (workload.backlog and workload.consumers):
        raise InvalidArgument("--producers 0 needs a --backlog and --consumers that drain it")
    if not workload.producers and (workload.rate is not None or workload.warm_up):
        raise InvalidArgument("--rate and --warm-up need at least one of --producers")
    if workload.is_catch_up and not (workload.producers and workload.backlog):
        raise InvalidArgument("a catch-up needs a --backlog and --producers that build it")
    clients = workload.all_producers + workload.all_consumers
    if clients > MAX_SESSIONS:
        raise InvalidArgument(
            f"the load has {clients:,} producers and consumers, and at most {MAX_SESSIONS:,} are "
            "possible; --producers counts for each queue, and --consumers for each subscription"
        )
    if workload.queues * workload.partitions > _ALL_PARTITIONS_MAX:
        raise InvalidArgument(f"--queues times --partitions must be at most {_ALL_PARTITIONS_MAX:,}")
    if workload.batch > workload.in_flight:
        raise InvalidArgument(f"--batch {workload.batch} exceeds --in-flight {workload.in_flight}; raise --in-flight")
    if workload.batch * workload.message_size > _BATCH_BYTES_MAX:
        raise InvalidArgument(f"a batch exceeds {_BATCH_BYTES_MAX // MIB} MiB; lower --batch")


def _check_queue_options(workload: Workload) -> None:
    for name, reason in _REFUSED_OPTIONS.items():
        if workload.queue_options.get(name):
            raise InvalidArgument(f"the queue option {name} cannot be used: {reason}")
    options = workload.create_options()
    if options.get("paused") and workload.consumers:
        raise InvalidArgument("a paused queue delivers nothing; add --consumers 0")
    largest = options.get("max_message_bytes")
    if isinstance(largest, int) and workload.stored_size > largest:
        encrypted = " with its encryption" if options.get("encrypted") else ""
        raise InvalidArgument(
            f"--message-size {workload.message_size}{encrypted} exceeds the queue's max_message_bytes, {largest}"
        )


def _check_handling(workload: Workload) -> None:
    if not workload.handling_time:
        return
    if not workload.consumers:
        raise InvalidArgument("--handling-time needs at least one of --consumers")
    longest = workload.create_options().get("max_handling_time")
    if longest and workload.handling_time >= longest:
        raise InvalidArgument(
            f"with a --handling-time of {workload.handling_time:g} s, every message would fail; "
            f"raise the queue's max_handling_time, which is {longest:g} s"
        )


def _check_room(workload: Workload) -> None:
    """Refuse a load whose producers would wait for room that no consumer makes."""
    options = workload.create_options()
    if options.get("overflow", "reject") != "reject":
        return
    messages = workload.stored_messages // workload.queues
    for name, needed in ("max_messages", messages), ("max_bytes", messages * workload.message_size):
        limit = options.get(name)
        if isinstance(limit, int) and 0 < limit < needed:
            raise InvalidArgument(
                f"a queue must hold {messages:,} messages before any is consumed, but its {name} "
                f"is {limit:,}; raise that, or lower --backlog or --rate"
            )
