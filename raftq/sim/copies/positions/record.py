"""The programs' record of their queues. They make one call at a time, so it is exact between two calls."""

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.producing.receipts import Receipt

SUBSCRIPTIONS: Final = (DEFAULT_SUBSCRIPTION, "billing")


class SentMessage(NamedTuple):
    """A confirmed message, as a program stores it in its own database, which never goes back."""

    queue: str
    body: bytes
    key: bytes | None
    is_delayed: bool
    receipt: Receipt

    @property
    def pair(self) -> tuple[int, int]:
        return self.receipt.partition, self.receipt.offset


@dataclass(frozen=True, slots=True)
class RecordedPartition:
    """One partition between two calls."""

    group: int
    eras: tuple[int, ...]
    """One number for its creation, and one for each time that it has gone back. None is used again."""
    messages: tuple[SentMessage, ...] = ()
    cancelled: frozenset[bytes] = frozenset()
    acked: frozenset[tuple[str, bytes]] = frozenset()
    """Pairs of subscription and body."""
    cursor: int = 0
    """How many messages are before the cursor."""

    def state(self, message: SentMessage, subscription: str) -> str:
        """The state that `message_status` names, unless the message is finished and forgotten."""
        if message.body in self.cancelled:
            return "discarded"
        if (subscription, message.body) in self.acked:
            return "acked"
        return "delayed" if message.is_delayed else "ready"


class PartitionedQueue(NamedTuple):
    """One queue between two calls."""

    serial: int
    """Identifies the queue. Unlike its name and its id, it is never used again."""
    partitions: tuple[RecordedPartition, ...]


Moment = Mapping[str, PartitionedQueue]


class PositionRecord:
    """Has the present moment, and every message that was confirmed."""

    def __init__(self) -> None:
        self.present: Moment = {}
        self.sent: list[SentMessage] = []
        self._numbers = itertools.count(1)

    def groups(self) -> list[int]:
        return [each.group for queue in self.present.values() for each in queue.partitions]

    def partition_of(self, message: SentMessage) -> RecordedPartition:
        return self.present[message.queue].partitions[message.receipt.partition]

    def messages(self, name: str) -> Iterator[SentMessage]:
        for partition in self.present[name].partitions:
            yield from partition.messages

    def has(self, message: SentMessage) -> bool:
        """Whether the message is in the surviving history."""
        return message.queue in self.present and message in self.partition_of(message).messages

    def create(self, name: str, groups: list[int]) -> None:
        partitions = tuple(self._new_partition(group) for group in groups)
        self.present = {**self.present, name: PartitionedQueue(next(self._numbers), partitions)}

    def _new_partition(self, group: int) -> RecordedPartition:
        return RecordedPartition(group, eras=(next(self._numbers),))

    def update(self, name: str, number: int, partition: RecordedPartition) -> None:
        queue = self.present[name]
        partitions = (*queue.partitions[:number], partition, *queue.partitions[number + 1 :])
        self.present = {**self.present, name: queue._replace(partitions=partitions)}

    def add(self, message: SentMessage) -> None:
        partition = self.partition_of(message)
        longer = replace(partition, messages=(*partition.messages, message))
        self.update(message.queue, message.receipt.partition, longer)
        self.sent.append(message)

    def go_back(self, moment: Moment) -> None:
        self.present = moment
        for group in set(self.groups()):
            self.go_back_in_group(moment, group)

    def go_back_in_group(self, moment: Moment, group: int) -> None:
        """Take back the partitions of one group. The metadata stays, so those that are newer become empty."""
        for name, queue in self.present.items():
            for number, partition in enumerate(queue.partitions):
                if partition.group != group:
                    continue
                earlier = moment[name].partitions[number] if name in moment else self._new_partition(group)
                self.update(name, number, replace(earlier, eras=(*earlier.eras, next(self._numbers))))
