"""This node's copy of the metadata, indexed for fast look-ups on the data path.

The view reads the queues' rows in place, and indexes only the queues that are special in some way. It follows
each change of the metadata group, and is rebuilt only from a snapshot. It may lag behind other nodes, so
decisions that affect safety are checked again by the group concerned.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import DEFAULT_MESSAGE_BYTES
from raftq.base.reserved_names import MOVE_LABEL, RESTORE_LABEL
from raftq.base.text.commands import queue_command, raftq_command
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.broker.metadata.departures import moved_error
from raftq.broker.metadata.records import OUTSIDE, QueueDeparture
from raftq.broker.metadata.watched import ABSENT, PreviousRows
from raftq.errors import Busy, QueueNotFound, RaftqError, Reason

DELETED_NAMES_MAX: Final = 1_000
"""The number of deleted queues whose names are kept for error messages."""

_WATCHED: Final = ("queues", "departures", "standbys", "partition_moves")
_ARRIVING: Final = f"label:{MOVE_LABEL}"
_RESTORING: Final = f"label:{RESTORE_LABEL}"
_SIZED: Final = "partition_size"
_INDEXED_OPTIONS: Final = frozenset([_ARRIVING, _RESTORING, _SIZED, "expires_after_us"])
_NUMBERED: Final = re.compile(r"\bqueue (\d+)\b")
_OTHER: Final = re.compile(r"<queue (\d+)>")
"""A queue that the request did not name."""


def is_arriving(queue: Queue) -> bool:
    """Whether the queue is the target of a move between clusters, and not yet in service."""
    return _ARRIVING in queue.config


def _reworded(error: RaftqError, text: str, reason: Reason) -> RaftqError:
    return type(error)(text, outcome=error.outcome, retry_after=error.retry_after, failed=error.failed, reason=reason)


class MetadataView:
    """Look-up tables derived from the metadata state machine."""

    def __init__(self) -> None:
        self._machine: MetadataMachine | None = None
        self._successor: MetadataMachine | None = None
        self._version = -1
        self._restores = -1
        self._changes: dict[str, PreviousRows[Any, Any]] = {}
        self._queues: Mapping[QueueId, Queue] = {}
        self._deleted_names: dict[QueueId, str] = {}
        self.changed: dict[QueueId, Queue | None] | None = None
        """The queues that the last refresh found changed, with their former rows; None if any may be."""
        self._clear()

    def _clear(self) -> None:
        self._departed: dict[QueueId, QueueDeparture] = {}
        self._sized: dict[QueueId, Queue] = {}
        self.expiring: dict[QueueId, Queue] = {}
        """The queues with `expires_after` that are not being deleted."""
        self.closed: set[QueueId] = set()
        """Queues that refuse publishes: they left for another cluster, or arrive from one or from a backup."""
        self.restoring: dict[QueueId, str] = {}
        """The queues that are being restored, and the ids of their backups."""
        self.standbys: set[QueueId] = set()
        """The standbys, which are copies of another cluster's queues, that are not promoted."""
        self.placements: dict[QueueId, int] = {}
        """For each queue whose partitions have moved, how often one has changed groups (`Queue.placement`)."""
        self.homes: dict[QueueId, tuple[GroupId, ...]] = {}
        """For the same queues, the groups before any move. A transaction that began there still uses them there."""

    def attach(self, machine: MetadataMachine) -> None:
        """Follow a new replica's machine once it has caught up. Earlier, that would bring back deleted users."""
        self._successor = machine
        if self._machine is None:
            self.refresh()

    @property
    def machine(self) -> MetadataMachine | None:
        """The metadata state machine; None until the cluster has bootstrapped."""
        return self._machine

    @property
    def sized_queues(self) -> list[Queue]:
        """The queues that add partitions as they grow, because they have a `partition_size`, by id."""
        return [self._sized[queue] for queue in sorted(self._sized)]

    def refresh(self) -> bool:
        """Follow the changes of the metadata since the last call; returns whether there were any."""
        if self._successor is not None and self._successor.version >= self._version:
            self._machine, self._successor = self._successor, None
            self._restores = -1
        machine = self._machine
        if machine is None:
            return False
        if machine.restores != self._restores:
            self._rebuild(machine)
        elif machine.version != self._version:
            self._update(machine)
        else:
            return False
        self._version, self._restores = machine.version, machine.restores
        return True

    def _rebuild(self, machine: MetadataMachine) -> None:
        former, self._queues = self._queues, machine.queue_rows
        for queue in sorted(former.keys() - self._queues.keys())[-DELETED_NAMES_MAX:]:
            self._keep_name(former[queue])
        self.changed = None
        self._changes = {table: machine.watch(table) for table in _WATCHED}
        self._clear()
        for row in self._queues.values():
            if row.placement or not _INDEXED_OPTIONS.isdisjoint(row.config):
                self._index(machine, row.queue)
        for queue in (*machine.departures, *machine.standbys):
            self._index(machine, queue)
        self._index_restores(machine)

    def _update(self, machine: MetadataMachine) -> None:
        queues, departures, standbys, moves = self._changes.values()
        self.changed = {queue: None if row is ABSENT else row for queue, row in queues.items()}
        for queue, former in queues.items():
            if former is not ABSENT and queue not in self._queues:
                self._keep_name(former)
        for queue in (*queues, *departures, *standbys):
            self._index(machine, queue)
        if moves:
            self._index_restores(machine)
        for changes in self._changes.values():
            changes.clear()

    def _keep_name(self, deleted: Queue) -> None:
        self._deleted_names[deleted.queue] = deleted.name
        if len(self._deleted_names) > DELETED_NAMES_MAX:
            del self._deleted_names[next(iter(self._deleted_names))]

    def _index(self, machine: MetadataMachine, queue: QueueId) -> None:
        for index in (self._departed, self._sized, self.expiring, self.homes, self.placements):
            index.pop(queue, None)
        self.closed -= {queue}
        self.standbys -= {queue}
        if (departure := machine.departures.get(queue)) and departure.has_left:
            self._departed[queue] = departure
            self.closed |= {queue}
        if (standby := machine.standbys.get(queue)) and not standby.move:
            self.standbys |= {queue}
        if (row := self._queues.get(queue)) is None:
            return
        if is_arriving(row) or _RESTORING in row.config:
            self.closed |= {queue}
        if _SIZED in row.config:
            self._sized[queue] = row
        if row.expires_us:
            self.expiring[queue] = row
        if row.placement:
            self.placements[queue] = row.placement
            self.homes[queue] = row.homes

    def _index_restores(self, machine: MetadataMachine) -> None:
        self.restoring = {
            row.parts[0].queue: backup
            for row in machine.partition_moves()
            if row.phase == "copying" and row.parts[0].source == OUTSIDE
            if (backup := ops.restored_backup(row.note))
        }

    def name_of(self, queue: QueueId) -> str | None:
        row = self._queues.get(queue)
        return self._deleted_names.get(queue) if row is None else row.name

    def _config(self, queue: QueueId) -> dict[str, Any]:
        row = self._queues.get(queue)
        return {} if row is None else row.config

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

    def group_of(self, queue: QueueId, partition: PartitionNumber) -> GroupId | None:
        row = self._queues.get(queue)
        return row.groups[partition] if row and 0 <= partition < len(row.groups) else None

    def closed_error(self, queue: QueueId) -> QueueNotFound | Busy:
        if queue in self._departed:
            return QueueNotFound(f"queue {queue} has moved to another cluster", reason="moved")
        found = self._machine.queue_by_id(queue) if self._machine else None
        if found and (backup := self.restoring_from(found)):
            return Busy(ops.unfinished_restore(found.name, backup), retry_after=0.1)
        return Busy(f"queue {queue} is arriving from another cluster; retry", retry_after=0.02)

    def max_message_bytes(self, queue: QueueId) -> int:
        size: int = self._config(queue).get("max_message_bytes", DEFAULT_MESSAGE_BYTES)
        return size

    def acks(self, queue: QueueId) -> str:
        """The queue's default `acks`, for publishes that do not specify their own."""
        acks: str = self._config(queue).get("acks", "quorum")
        return acks

    def is_limited(self, queue: QueueId) -> bool:
        """Whether the queue has a limit on messages or bytes."""
        config = self._config(queue)
        return bool(config.get("max_messages") or config.get("max_bytes"))

    def is_elastic(self, queue: QueueId) -> bool:
        """Whether the queue spreads keyless messages over more partitions under load."""
        return bool(self._config(queue).get("min_partitions"))

    def nodes_of(self, group: GroupId) -> list[str]:
        """The nodes with a replica of the group."""
        found = self._machine.group(group) if self._machine is not None else None
        return list(found.nodes.values()) if found is not None else []

    def with_cause(self, error: WireError, sees: Callable[[str], bool]) -> WireError:
        """Return an error that says so if this one comes from a restore, or from a move to another cluster."""
        departures = self._machine.departures if self._machine else {}
        number = _NUMBERED.search(str(error)) if departures or self.restoring else None
        if number is None or not isinstance(error, RaftqError):
            return error
        queue = QueueId(int(number[1]))
        if error.reason == "moving" and queue in self.restoring and (name := self.name_of(queue)) and sees(name):
            return _reworded(error, ops.unfinished_restore(name, self.restoring[queue]), "moving")
        row = departures.get(queue)
        if row is None or not sees(row.name):
            return error
        if row.has_left and isinstance(error, QueueNotFound):
            return _reworded(error, str(moved_error(row)), "moved")
        if row.move and error.reason == "moving":
            text = (
                f"queue {row.name!r} is paused while it moves to {row.destination}; if that "
                f"lasts, repeat `{raftq_command('federation move', row.name)}` or run it with --cancel"
            )
            return _reworded(error, text, "moving")
        return error

    def name_queues(self, text: str, sees: Callable[[str], bool] = bool) -> str:
        """Replace queue ids in an error text with names; queue groups know only ids ("queue 7").

        An error may quote the request, so only queues that the user may see are named.
        """

        def named(found: re.Match[str]) -> str:
            name = self.name_of(QueueId(int(found[1])))
            return found[0] if name is None or not sees(name) else f"queue {name!r}"

        def other(found: re.Match[str]) -> str:
            name = self.name_of(QueueId(int(found[1])))
            return "another queue" if name is None or not sees(name) else repr(name)

        return _NUMBERED.sub(named, _OTHER.sub(other, text))

    def queue(self, name: str) -> Queue:
        """Return the queue of this name. Raises: QueueNotFound."""
        found = self._machine.queue_by_name(name) if self._machine is not None else None
        if found is None:
            for departure in self._departed.values():
                if departure.name == name and not departure.is_name_reused:
                    raise moved_error(departure)
            raise QueueNotFound(
                f"queue {name!r} does not exist; create it ({queue_command('create', name)}), or "
                "check the spelling (raftq queue list)",
                reason="missing",
            )
        return found
