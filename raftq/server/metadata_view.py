"""This node's copy of the metadata, indexed for fast look-ups on the data path.

The view is rebuilt whenever the applied state of group 0 changes, which is rare. It may lag behind
other nodes, so decisions that affect safety are checked again by the group concerned.
"""

import re
from collections.abc import Callable
from typing import Final

from raftq.errors import QueueNotFound
from raftq.ids import GroupId, Partition, QueueId
from raftq.limits import DEFAULT_MESSAGE_BYTES
from raftq.metadata import MetadataMachine, Queue

DELETED_NAMES_MAX: Final = 1_000
"""The number of deleted queues whose names are kept for error messages."""

_NUMBERED: Final = re.compile(r"\bqueue (\d+)\b")
_OTHER: Final = re.compile(r"<queue (\d+)>")
"""A queue that the request did not name."""


class MetadataView:
    """Look-up tables derived from the metadata state machine."""

    def __init__(self) -> None:
        self._machine: MetadataMachine | None = None
        self._version = -1
        self._names: dict[QueueId, str] = {}
        self._groups: dict[tuple[QueueId, Partition], GroupId] = {}
        self._message_bytes: dict[QueueId, int] = {}
        self._acks: dict[QueueId, str] = {}
        self._elastic: frozenset[QueueId] = frozenset()
        self._limited: frozenset[QueueId] = frozenset()
        self.sized_queues: list[Queue] = []
        """Elastic queues with a `partition_size`."""
        self.homes: dict[QueueId, tuple[GroupId, ...]] = {}
        """`Queue.homes` of the queues whose partitions have moved."""
        self.placements: dict[QueueId, int] = {}
        """Their `Queue.placement`."""

    def attach(self, machine: MetadataMachine) -> None:
        self._machine = machine
        self._version = -1
        self.refresh()

    @property
    def machine(self) -> MetadataMachine | None:
        """The metadata state machine; None until the cluster has bootstrapped."""
        return self._machine

    def refresh(self) -> bool:
        """Rebuild the tables if the metadata changed since the last call; returns whether it did."""
        machine = self._machine
        if machine is None or machine.version == self._version:
            return False
        self._version = machine.version
        names = {queue.queue: queue.name for queue in machine.queues()}
        deleted = [queue for queue in self._names if queue not in names][-DELETED_NAMES_MAX:]
        self._names = {queue: self._names[queue] for queue in deleted} | names
        self._groups = {
            (queue.queue, Partition(number)): group
            for queue in machine.queues()
            for number, group in enumerate(queue.groups)
        }
        self._message_bytes = {
            queue.queue: queue.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES)
            for queue in machine.queues()
        }
        self._acks = {
            queue.queue: queue.config["acks"]
            for queue in machine.queues()
            if "acks" in queue.config
        }
        self._elastic = frozenset(
            queue.queue for queue in machine.queues() if queue.config.get("min_partitions")
        )
        self.sized_queues = [each for each in machine.queues() if "partition_size" in each.config]
        moved = [each for each in machine.queues() if each.placement]
        self.homes = {each.queue: each.homes for each in moved}
        self.placements = {each.queue: each.placement for each in moved}
        self._limited = frozenset(
            queue.queue
            for queue in machine.queues()
            if queue.config.get("max_messages") or queue.config.get("max_bytes")
        )
        return True

    def group_of(self, queue: QueueId, partition: Partition) -> GroupId | None:
        return self._groups.get((queue, partition))

    def max_message_bytes(self, queue: QueueId) -> int:
        return self._message_bytes.get(queue, DEFAULT_MESSAGE_BYTES)

    def acks(self, queue: QueueId) -> str:
        """The queue's default `acks`, for publishes that do not specify their own."""
        return self._acks.get(queue, "quorum")

    def is_limited(self, queue: QueueId) -> bool:
        """Whether the queue has a limit on messages or bytes."""
        return queue in self._limited

    def is_elastic(self, queue: QueueId) -> bool:
        """Whether the queue spreads keyless messages over more partitions under load."""
        return queue in self._elastic

    def nodes_of(self, group: GroupId) -> list[str]:
        """The nodes with a replica of the group."""
        found = self._machine.group(group) if self._machine is not None else None
        return list(found.nodes.values()) if found is not None else []

    def name_queues(self, text: str, sees: Callable[[str], bool] = bool) -> str:
        """Replace queue ids in an error text with names; queue groups know only ids ("queue 7").

        An error may quote the request, so only queues that the user may see are named.
        """

        def named(found: re.Match[str]) -> str:
            name = self._names.get(QueueId(int(found[1])))
            return found[0] if name is None or not sees(name) else f"queue {name!r}"

        def other(found: re.Match[str]) -> str:
            name = self._names.get(QueueId(int(found[1])))
            return "another queue" if name is None or not sees(name) else repr(name)

        return _NUMBERED.sub(named, _OTHER.sub(other, text))

    def queue(self, name: str) -> Queue:
        """Raises: QueueNotFound."""
        found = self._machine.queue_by_name(name) if self._machine is not None else None
        if found is None:
            raise QueueNotFound(
                f"queue {name!r} does not exist; create it (raftq queue create {name}), or "
                "check the spelling (raftq queue list)"
            )
        return found
