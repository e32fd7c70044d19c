"""Defines a queue's metadata as the client's `Router` caches it: id, options, and each partition's Raft group."""

from collections.abc import Container
from typing import NamedTuple

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import DEFAULT_MESSAGE_BYTES
from raftq.base.queue_options import DEFAULTS, LABEL_PREFIX
from raftq.base.reserved_names import SQS_CREATED_LABEL
from raftq.base.wire import operations as ops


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
