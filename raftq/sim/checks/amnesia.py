"""Checks that a replica is `amnesiac` (it has lost durable state) when a fault has made it so, and only then."""

from typing import Final

from raftq.log.host import Group
from raftq.log.raft import Ready, Role
from raftq.log.raft.messages import VoteReply, VoteRequest
from raftq.log.storage.group_log import Condition
from raftq.sim.checks.redundancy import Redundancy
from raftq.sim.checks.replication import ViolationError

ENDS_LOST: Final = "log ends lost"


class AmnesiaRules:
    """Knows from the fault, not from the replica, whose log has lost its end."""

    def __init__(self, redundancy: Redundancy) -> None:
        self.knows_all_damage = False
        """Whether `Redundancy` sees every way in which the run changes a node's files."""
        self._was_damaged = redundancy.was_damaged
        self._lost = redundancy.lost_ends

    def counters(self) -> dict[str, int]:
        return {ENDS_LOST: len(self._lost)} if self._lost else {}

    def restored(self, name: str, group: Group) -> None:
        """The cluster replaces an amnesiac replica by itself, so no other check would notice a false alarm."""
        if group.log.condition is not Condition.AMNESIAC:
            if (group.group, group.replica) in self._lost:
                raise ViolationError(f"group {group.group}: {name} has lost the end of its log, and starts as if whole")
        elif self.knows_all_damage and not self._was_damaged(group.nodes[group.replica], group.group):
            raise ViolationError(f"group {group.group}: {name} is amnesiac on a sound disk: {group.log.damage[0]}")

    def ready(self, name: str, group: Group, ready: Ready) -> None:
        if (group.group, group.replica) not in self._lost:
            return
        votes = any(
            isinstance(message, VoteRequest) or (isinstance(message, VoteReply) and message.granted)
            for message in (*ready.send_now, *ready.send_after)
        )
        if votes or group.raft.role is Role.LEADER:
            raise ViolationError(f"group {group.group}: {name} has lost the end of its log, and votes or leads")
