"""The interface through which a replica's components (repair, snapshots, leadership) read its state.

`Group` satisfies `ReplicaView`. A component that changes the replica receives a callable for that change.
"""

from collections.abc import Mapping
from typing import Protocol

from raftq.base.ids import GroupId, Index, ReplicaId
from raftq.log.host.background import BackgroundAllowance
from raftq.log.host.delays import DelayMonitor
from raftq.log.machine import Machine
from raftq.log.raft import Raft
from raftq.log.storage.group_log import GroupLog


class ReplicaView(Protocol):
    """Read-only view of one replica."""

    @property
    def group(self) -> GroupId: ...

    @property
    def replica(self) -> ReplicaId: ...

    @property
    def nodes(self) -> Mapping[ReplicaId, str]:
        """The node of each replica of the group."""
        ...

    @property
    def log(self) -> GroupLog: ...

    @property
    def delays(self) -> DelayMonitor:
        """The node's measurements, which stretch timeouts."""
        ...

    @property
    def background(self) -> BackgroundAllowance: ...

    @property
    def machine(self) -> Machine[object]: ...

    @property
    def raft(self) -> Raft:
        """The current Raft core. Do not cache it: a repair can replace it."""
        ...

    @property
    def applied_index(self) -> Index: ...

    @property
    def leading(self) -> bool:
        """Whether this replica is the leader and accepts proposals."""
        ...

    @property
    def stopped(self) -> bool: ...

    @property
    def quarantined(self) -> str | None:
        """Why the replica was taken out of service as inconsistent, or None."""
        ...

    def wake_for_maintenance(self) -> None:
        """Schedule a Ready loop iteration that includes maintenance."""
        ...
