"""This node's copy of the metadata, indexed for fast look-ups on the data path.

The view is rebuilt whenever the applied state of group 0 changes, which is rare. It may lag behind
other nodes, so decisions that affect safety are checked again by the group concerned.
"""

import re
from collections.abc import Callable
from typing import Final

from raftq.errors import Busy, QueueNotFound
from raftq.ids import GroupId, Partition, QueueId
from raftq.limits import DEFAULT_MESSAGE_BYTES
from raftq.metadata import MetadataMachine, Queue
from raftq.metadata.departures import moved_error
from raftq.metadata.records import OUTSIDE, QueueDeparture
from raftq.placement.federation import MOVE_LABEL
from raftq.wire import operations as ops

DELETED_NAMES_MAX: Final = 1_000
"""The number of deleted queues whose names are kept for error messages."""

_ARRIVING: Final = f"label:{MOVE_LABEL}"
_RESTORING: Final = f"label:{ops.RESTORE_LABEL}"
_NUMBERED: Final = re.compile(r"\bqueue (\d+)\b")
_OTHER: Final = re.compile(r"<queue (\d+)>")
"""A queue that the request did not name."""


def is_arriving(queue: Queue) -> bool:
    """Whether it is the target of a move between clusters, and not yet in service."""
    return _ARRIVING in queue.config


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
        self._departed: dict[QueueId, QueueDeparture] = {}
        self.closed: frozenset[QueueId] = frozenset()
        """Queues that have left for another cluster, or are arriving from one or from a backup. They refuse publishes."""
        self.restoring: dict[QueueId, str] = {}
        """The queues that are being restored, and the ids of their backups."""
        self.standbys: frozenset[QueueId] = frozenset()
        """The standby queues that are not promoted."""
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
        self._departed = {queue: row for queue, row in machine.departures.items() if row.has_left}
        arriving = (each.queue for each in machine.queues() if is_arriving(each))
        labelled = (each.queue for each in machine.queues() if _RESTORING in each.config)
        self.closed = frozenset([*self._departed, *arriving, *labelled])
        self.standbys = frozenset(row.queue for row in machine.standbys.values() if not row.move)
        self.restoring = {
            row.parts[0].queue: backup
            for row in machine.partition_moves()
            if row.phase == "copying" and row.parts[0].source == OUTSIDE
            if (backup := ops.restored_backup(row.note))
        }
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

    def restoring_from(self, queue: Queue) -> str | None:
        """The id of the backup that it is being restored from, also before the import has begun."""
        note = queue.config.get(_RESTORING)
        return self.restoring.get(queue.queue) or (ops.restored_backup(note) if note else None)

    def state_of(self, queue: Queue) -> str:
        """The state that clients are shown."""
        is_restoring = queue.state in {"active", "updating"} and self.restoring_from(queue)
        if queue.queue in self.standbys and queue.state != "deleting":
            return "standby"
        return "restoring" if is_restoring else queue.state

    def standby_fields(self, queue: Queue, now: int) -> ops.StandbyLag:
        """What clients are shown of a standby; nothing for another queue."""
        row = self._machine.standbys.get(queue.queue) if self._machine else None
        if row is None or row.move:
            return {}
        return {"standby_lag_us": max(now - row.cut_at, 0) if row.generation else None}

    def group_of(self, queue: QueueId, partition: Partition) -> GroupId | None:
        return self._groups.get((queue, partition))

    def closed_error(self, queue: QueueId) -> QueueNotFound | Busy:
        if queue in self._departed:
            return QueueNotFound(f"queue {queue} has moved to another cluster")
        found = self._machine.queue_by_id(queue) if self._machine else None
        if found and (backup := self.restoring_from(found)):
            return Busy(ops.unfinished_restore(found.name, backup), retry_after=0.1)
        return Busy(f"queue {queue} is arriving from another cluster; retry", retry_after=0.02)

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

    def name_queues(
        self, text: str, sees: Callable[[str], bool] = bool, error: object = None
    ) -> str:
        """Replace queue ids in an error text with names; queue groups know only ids ("queue 7").

        An error may quote the request, so only queues that the user may see are named. If the
        `error` comes from a queue's move to another cluster or from a restore, the text says so.
        """
        departures = self._machine.departures if self._machine else {}
        number = _NUMBERED.search(text) if departures or self.restoring else None
        if number and isinstance(error, Busy) and " is moving" in text:
            queue = QueueId(int(number[1]))
            if queue in self.restoring and (name := self._names.get(queue)) and sees(name):
                return ops.unfinished_restore(name, self.restoring[queue])
        row = departures.get(QueueId(int(number[1]))) if number else None
        if row is not None and sees(row.name):
            if row.has_left and isinstance(error, QueueNotFound):
                return str(moved_error(row))
            if row.move and isinstance(error, Busy) and " is moving" in text:
                return (
                    f"queue {row.name!r} is paused while it moves to {row.destination}; if that "
                    f"lasts, repeat `raftq federation move {row.name}` or run it with --cancel"
                )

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
            for departure in self._departed.values():
                if departure.name == name and not departure.is_name_reused:
                    raise moved_error(departure)
            raise QueueNotFound(
                f"queue {name!r} does not exist; create it (raftq queue create {name}), or "
                "check the spelling (raftq queue list)"
            )
        return found
