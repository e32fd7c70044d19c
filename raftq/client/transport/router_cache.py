"""Defines what the client's `Router` caches.

- `QueueInfo` is a queue's metadata: its id, its options, and each partition's Raft group.
- `LeaderCache` has the node that leads each group, so that requests go straight to it.
- `KeptLeases` has the responses to some `lease` requests, so that a retry with the same request id gets the same
  messages.

`CacheSweeper` evicts what is cached of deleted queues, although nobody reports deletions to a client.
"""

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Container, Coroutine
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftq.base.env import Clock
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, MIB, SECOND
from raftq.base.queue_options import DEFAULTS, LABEL_PREFIX, wants_marked_bodies
from raftq.base.reserved_names import SQS_CREATED_LABEL
from raftq.base.task_groups import at_most
from raftq.base.wire import operations as ops
from raftq.errors import RaftqError

Key = TypeVar("Key")

KEYS_MIN: Final = 32
_CONCURRENCY_MIN: Final = 8
_CONCURRENCY_MAX: Final = 64

_RETRY_US: Final = 300 * SECOND
_BYTES_MAX: Final = 16 * MIB
_REQUESTS_MAX: Final = 1_000


class SubscriptionList(NamedTuple):
    """A queue's subscriptions as they were last listed, and until when that list may be used."""

    names: frozenset[str] = frozenset()
    until: int = 0
    has_failed: bool = False


class QueueInfo(NamedTuple):
    """A queue's id, configuration and placement: `groups[p]` hosts partition p."""

    name: str
    id: QueueId
    groups: tuple[GroupId, ...]
    config: ops.StoredConfig
    open_partitions: int
    """Messages without a key go to this many partitions. In an autoscaling queue it follows the load."""
    placement: int = 0
    """Rises whenever a partition moves to another group."""
    created_us: int = 0
    """The log time of its creation, which tells it from a queue that has its name and id after a restore, or 0."""

    def continues(self, earlier: "QueueInfo") -> bool:
        """Whether this can be the same queue as `earlier`, then or at a later time."""
        if self.id != earlier.id:
            return False
        if self.created_us != earlier.created_us and self.created_us and earlier.created_us:
            return False
        if self.placement == earlier.placement:
            return self.groups[: len(earlier.groups)] == earlier.groups
        return self.placement > earlier.placement and len(self.groups) >= len(earlier.groups)

    @property
    def max_message_bytes(self) -> int:
        return int(self.config.get("max_message_bytes") or DEFAULT_MESSAGE_BYTES)

    @property
    def compression(self) -> str:
        return str(self.config.get("compression") or "none")

    @property
    def is_encrypted(self) -> bool:
        return bool(self.config.get("encrypted"))

    @property
    def is_log(self) -> bool:
        return self.config.get("retain") == "log"

    @property
    def indexes_keys(self) -> bool:
        return bool(self.config.get("index_keys"))

    @property
    def may_hold_marked(self) -> bool:
        """Whether an SQS gateway created the queue, and so may encrypt single messages in it."""
        return LABEL_PREFIX + SQS_CREATED_LABEL in self.config

    @property
    def wants_marked(self) -> bool:
        """Whether its SQS attributes ask senders to encrypt, although it lacks the option `encrypted`."""
        return wants_marked_bodies(self.config)

    @property
    def is_by_key(self) -> bool:
        return self.config.get("ordering") == "key"

    @property
    def visibility_us(self) -> int:
        return int(self.config.get("visibility_timeout_us") or DEFAULTS["visibility_timeout_us"])

    @property
    def max_handling_us(self) -> int:
        return int(self.config.get("max_handling_time_us") or 0)

    def keyless_partitions(self, dead: Container[GroupId], known: int) -> list[PartitionNumber]:
        """Return where messages without a key go, among the first `known` partitions.

        Partitions in `dead` groups are skipped, unless there are no others.
        """
        partitions = [PartitionNumber(number) for number in range(known)]
        available = [each for each in partitions if self.groups[each] not in dead]
        return (available or partitions)[: self.open_partitions]

    def by_group(self) -> dict[GroupId, tuple[PartitionNumber, ...]]:
        """Return the partitions that each group hosts, with the groups in the order of their first partition."""
        found: dict[GroupId, tuple[PartitionNumber, ...]] = {}
        for partition, group in enumerate(self.groups):
            found[group] = (*found.get(group, ()), PartitionNumber(partition))
        return found


def queue_info(queue: ops.QueueDefinition) -> QueueInfo:
    """Parse a queue from a metadata response. Raises: KeyError, TypeError."""
    groups = {each["partition"]: each["group"] for each in queue["partitions"]}
    ordered = tuple(groups[PartitionNumber(number)] for number in range(len(groups)))
    open_partitions = queue.get("open_partitions", len(ordered))
    return QueueInfo(
        name=queue["name"],
        id=queue["id"],
        groups=ordered,
        config=queue["config"],
        open_partitions=open_partitions,
        placement=queue.get("placement", 0),
        created_us=queue.get("created_us", 0),
    )


def named_id(name: str, queue: QueueId) -> QueueInfo:
    """Stand for a queue of which only the name and the id are known. Any queue with that id continues it."""
    return QueueInfo(name, queue, (), {}, 0)


class LeaderCache:
    """The leader of each group, as far as the client knows; "" means unknown.

    Reports from an earlier term are ignored. A node without a replica of the group reports a guess,
    with term 0, which never replaces a known leader. `on_replaced` gets a group's former leader.
    """

    def __init__(self, on_replaced: Callable[[str], None] = lambda _: None) -> None:
        self._on_replaced = on_replaced
        self._last: dict[GroupId, str] = {}
        self._nodes: dict[GroupId, str] = {}
        self._terms: dict[GroupId, int] = {}

    def __contains__(self, group: GroupId) -> bool:
        return group in self._nodes

    def of(self, group: GroupId) -> str:
        return self._nodes.get(group, "")

    def reported(self, group: GroupId, leader: str | None, term: int) -> None:
        """Apply a leader reported in a node's metadata."""
        if not term:
            if leader is not None:
                self._nodes.setdefault(group, leader)
        elif term >= self._terms.get(group, 0):
            self._terms[group] = term
            if leader is None:
                self.forget(group)
            else:
                self.redirected(group, leader)

    def redirected(self, group: GroupId, leader: str) -> None:
        """Apply the leader named in a redirect."""
        if (last := self._last.get(group, leader)) != leader:
            self._on_replaced(last)
        self._nodes[group] = self._last[group] = leader

    def forget(self, group: GroupId) -> str:
        """Drop the group's leader, which stepped down or is unreachable, and return its name."""
        return self._nodes.pop(group, "")

    def lost(self, node: str) -> None:
        """Drop all leaderships of a node whose connection broke."""
        for group in [group for group, leader in self._nodes.items() if leader == node]:
            del self._nodes[group]
            self._terms.pop(group, None)


class CacheSweeper(Generic[Key]):
    """Tracks a cache's keys, and calls `drop` on all of them whenever their number has doubled.

    `drop` is a method that removes a key from the cache if it is obsolete, and returns whether it did. It is
    referenced weakly, so that an unclosed client can be garbage collected.

    Whenever the cache has doubled, all its keys are checked in the background. That costs at most two
    checks for each new key, and nothing while no key is added.
    """

    def __init__(
        self, drop: Callable[[Key], Awaitable[bool]], spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    ) -> None:
        self._drop = weakref.WeakMethod(drop)
        self._spawn = spawn
        self._keys: dict[Key, None] = {}
        self._kept = 0
        self._task: asyncio.Task[None] | None = None

    def add(self, key: Key) -> None:
        self._keys[key] = None
        if self._is_due() and (self._task is None or self._task.done()):
            self._task = self._spawn(self._sweep())

    def _is_due(self) -> bool:
        return len(self._keys) >= max(2 * self._kept, KEYS_MIN)

    async def _sweep(self) -> None:
        while self._is_due():
            keys, self._kept = list(self._keys), len(self._keys)
            # A sweep that has fallen behind catches up.
            concurrency = min(_CONCURRENCY_MIN + len(keys) // 32, _CONCURRENCY_MAX)
            await at_most(concurrency, map(self._check, keys))

    async def _check(self, key: Key) -> None:
        try:
            if (drop := self._drop()) and await drop(key):
                del self._keys[key]
                self._kept -= 1
        except RaftqError as error:
            if error.retriable:
                raise  # The cluster is unavailable, so the sweep ends.


class LeaseRequest(NamedTuple):
    """Identifies a lease request and its retries."""

    group: GroupId
    queue: QueueId
    subscription: str
    request_id: str


class _CachedResponse(NamedTuple):
    reply: ops.Leased
    until: int


class KeptLeases:
    """One client's cache of lease responses, bounded in count, bytes and age.

    A lease is an SQS-style delivery. Normally the Raft group remembers the request, but it may forget it once the
    last of its leases has ended. The client itself ends the leases of foreign messages: dead letters that were
    returned to another subscription (`raftq.base.batch.returned`). A retry could then miss the request's other
    messages, which would stay hidden until their timeout. So the client keeps each response that included a foreign
    message.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._kept: dict[LeaseRequest, _CachedResponse] = {}
        """Oldest first."""
        self._bytes = 0

    def keep(self, request: LeaseRequest, reply: ops.Leased) -> None:
        self.forget(request)
        self._kept[request] = _CachedResponse(reply, self._clock.monotonic() + _RETRY_US)
        self._bytes += len(reply["delivered"])
        while self._bytes > _BYTES_MAX or len(self._kept) > _REQUESTS_MAX:
            self.forget(next(iter(self._kept)))

    def find(self, request: LeaseRequest) -> ops.Leased | None:
        while self._kept and next(iter(self._kept.values())).until <= self._clock.monotonic():
            self.forget(next(iter(self._kept)))
        kept = self._kept.get(request)
        return None if kept is None else kept.reply

    def forget(self, request: LeaseRequest) -> None:
        if kept := self._kept.pop(request, None):
            self._bytes -= len(kept.reply["delivered"])
