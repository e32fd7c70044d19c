"""This node's copy of the metadata, arranged for the data path: two dictionary look-ups a batch.

The truth is the applied state of group 0; this view is rebuilt when its version moves, which is
rare. It may lag behind other nodes: whoever acts on it is checked again where it matters.
"""

import re
from collections.abc import Callable
from typing import Final

from raftq.errors import QueueNotFound
from raftq.ids import GroupId, Partition, QueueId
from raftq.limits import DEFAULT_MESSAGE_BYTES
from raftq.metadata import MetadataMachine, Queue

DELETED_NAMED_MAX: Final = 1_000
"""Queues that are gone and may still be spoken of."""

_NUMBERED: Final = re.compile(r"\bqueue (\d+)\b")
_OTHER: Final = re.compile(r"<queue (\d+)>")
"""A queue that the request did not name."""


class MetadataView:
    """Caches over the metadata machine."""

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

    def attach(self, machine: MetadataMachine) -> None:
        self._machine = machine
        self._version = -1
        self.refresh()

    @property
    def machine(self) -> MetadataMachine | None:
        """The applied machine; None before the cluster has begun."""
        return self._machine

    def refresh(self) -> bool:
        """Whether the metadata changed since the last call."""
        machine = self._machine
        if machine is None or machine.version == self._version:
            return False
        self._version = machine.version
        names = {queue.queue: queue.name for queue in machine.queues()}
        gone = [queue for queue in self._names if queue not in names][-DELETED_NAMED_MAX:]
        self._names = {queue: self._names[queue] for queue in gone} | names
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
        """What a send to the queue waits for that does not say it: a quorum, unless it was told else."""
        return self._acks.get(queue, "quorum")

    def is_limited(self, queue: QueueId) -> bool:
        """Whether it can be full."""
        return queue in self._limited

    def is_elastic(self, queue: QueueId) -> bool:
        """Whether its messages without a key go to more partitions while it is busy."""
        return queue in self._elastic

    def nodes_of(self, group: GroupId) -> list[str]:
        """The nodes with a replica of the group."""
        found = self._machine.group(group) if self._machine is not None else None
        return list(found.nodes.values()) if found is not None else []

    def in_names(self, text: str, sees: Callable[[str], bool] = bool) -> str:
        """A text in which queues have their names. Groups, and all that speaks for them, know a queue by
        number, and call it "queue 7"; nobody else knows it by that.

        Only queues that the reader `sees` are named, because an error may quote the request.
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
