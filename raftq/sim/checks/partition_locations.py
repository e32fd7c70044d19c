"""Follows partitions as they move between Raft groups, and checks that each is in service in at most one.

The simulator has one queue model for each group, and they share the partitions' models through this module.
A guest is the session that stands in for a client's session in the group that a partition has moved to.
"""

from raftq.broker.queue.commands.move_commands import Move
from raftq.broker.queue.moving.guests import guest_id
from raftq.sim.checks.limit_model import LimitModel
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.checks.status_checks import StatusCheck


class PartitionLocations:
    """What the queue models of a cluster's groups share."""

    def __init__(self) -> None:
        self.partitions: dict[PartitionKey, PartitionModel] = {}
        """All partitions that exist, in service or not."""
        self.limits: dict[PartitionKey, LimitModel] = {}
        self.statuses = StatusCheck()
        self.clients: dict[int, int] = {}
        """The session that each guest stands for."""
        self.executed: dict[tuple[int, int], bool] = {}
        """The (guest, number) of each executed command."""
        self._fenced: dict[PartitionKey, int] = {}
        """The move of each partition that is in service nowhere."""

    @property
    def has_fenced(self) -> bool:
        return bool(self._fenced)

    def partitions_of(self, queue: int) -> dict[int, PartitionModel]:
        """The partitions of one queue, by their numbers."""
        return {number: model for (owner, number), model in self.partitions.items() if owner == queue}

    def created(self, where: PartitionKey, partition: PartitionModel) -> None:
        if self.partitions.setdefault(where, partition) is not partition:
            raise ViolationError(f"{where} was created in a second group")
        self.limits[where] = LimitModel(where, partition)

    def guest(self, origin: int, session: int, where: PartitionKey) -> int:
        """The id of a session's guest."""
        guest = guest_id(origin, session, *where)
        self.clients[guest] = session
        return guest

    def has(self, where: PartitionKey, delivery: int, session: int, offset: int, count: int) -> bool:
        """Whether a log delivered this offset to the session or its guest, in this delivery and with this count."""
        state = self.partitions[where].deliveries.get(delivery)
        if state is None or self.clients.get(state.session, state.session) != session:
            return False
        return state.offsets.get(offset) == count

    def fenced(self, command: Move) -> None:
        self._fenced[command.queue, command.partition] = command.move

    def opened(self, command: Move) -> PartitionModel:
        """The model of a partition that a group has put into service."""
        where = (command.queue, command.partition)
        if self._fenced.pop(where, None) != command.move:
            raise ViolationError(f"move {command.move} has put {where} into service in two groups at once")
        return self.partitions[where]
