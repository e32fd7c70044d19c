"""The interface for small proposals that are admitted, appended and completed as one set.

Each ordinary proposal costs the leader an object, callbacks and a pass through every layer. Small
ones that arrive close together share that cost. The set grows until the next entry is built. The
server implements the interface for publishes, and `pending.py` calls it.
"""

from collections.abc import Sequence
from typing import Protocol

from raftq.base.ids import Index, Micros
from raftq.errors import Timeout
from raftq.log.host.proposals.acks import LogPosition, PreparedResponse
from raftq.log.machine import Admission
from raftq.log.raft import Command


class CoalescedProposals(Protocol):
    """A set of small proposals. Each member is validated separately, and has its own command and reply."""

    since: Micros
    """When the first member arrived, on the monotonic clock."""
    wake_at_count: int
    """Set by the group: wake it when the set reaches this many members."""
    has_trailer: bool
    """Set by the group: the entry ends with a piggybacked delivery, whose responses should go first."""

    def __len__(self) -> int: ...

    def enter(self, admission: Admission, index: Index) -> list[Command]:
        """Close the set, and return the commands that can be appended at `index` as they are.

        The other members are removed from the set, and proposed singly before this returns.
        """
        ...

    def refuse_late(self, now: Micros) -> None:
        """Remove the members that have timed out, and fail them with `too_late`. It runs before `enter`."""
        ...

    def prepare(self, replies: Sequence[object], position: LogPosition) -> Sequence[PreparedResponse]:
        """Encode the responses, given each member's predicted reply. `complete` still follows."""
        ...

    def complete(self, result: object, position: LogPosition | None) -> None:
        """Respond to all members. `result` lists their replies in order, or is one RaftqError for all."""
        ...


def too_late() -> Timeout:
    """The error for a proposal that timed out before it was appended."""
    return Timeout(
        "request timed out before it was appended (slow disk or replication); it is safe to retry",
        outcome="not_applied",
    )
