"""Checks early responses in the simulator.

A leader may respond as soon as an entry commits, with a prediction of the state machine's reply. That must
equal the real reply, and applying the entry must be the next thing that happens.
"""

from collections.abc import Sequence

from raftq.base.ids import GroupId, Index
from raftq.sim.checks.replication import ViolationError


class EarlyResponses:
    """One checker for all nodes, which share a thread: no other event may come between `sent` and `applied`."""

    def __init__(self) -> None:
        self.checked = 0
        self._owed: tuple[tuple[str, GroupId, Index], Sequence[object]] | None = None

    def sent(self, node: str, group: GroupId, index: Index, predicted: Sequence[object]) -> None:
        self.nothing_is_owed()
        self._owed = ((node, group, index), predicted)

    def applied(self, node: str, group: GroupId, index: Index, replies: Sequence[object]) -> None:
        if self._owed is None or self._owed[0] != (node, group, index):
            self.nothing_is_owed()
            return
        (_, predicted), self._owed = self._owed, None
        self.checked += 1
        for sent, reply in zip(predicted, replies, strict=True):
            if sent is not None and (sent != reply or type(sent) is not type(reply)):
                raise ViolationError(
                    f"{node} responded early to entry {index} of group {group} with {sent}, "
                    f"but applying it gave {reply}"
                )

    def nothing_is_owed(self) -> None:
        if self._owed is not None:
            ((node, group, index), _), self._owed = self._owed, None
            raise ViolationError(f"{node} responded early to entry {index} of group {group}, and did not apply it next")
