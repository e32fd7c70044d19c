"""Serves the standby mirrors of releases 0.4.0 and 0.5.0, and standby clusters below feature level 5.

From that level on a partition folds its state: it drops the records of single finished messages, and keeps
only their counts. An older standby cannot load folded state, so `backup/cuts.py` has to know each standby's
level, and put off folding for an old one.
"""

from collections.abc import Iterable
from typing import Final

from raftq.base import levels
from raftq.base.ids import GroupId
from raftq.base.limits import MAX_CURSORS, SECOND
from raftq.base.reserved_names import UNFOLDED_UNTIL_CURSOR
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.offsets import encode_set_cursor
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.routing.server_call import ServerCall

_RENEWAL_MICROS: Final = 24 * 3_600 * SECOND
_UNFOLDED_MICROS: Final = 7 * _RENEWAL_MICROS


class StandbyLevels:
    """The levels that mirrors have named to each group's leader when they polled for changes.

    A mirror of 0.5.0 names its standby's level only there. Without this, its captures would be unfolded, and
    each of them would have a value for every message behind a dead letter.
    """

    def __init__(self) -> None:
        self._lowest: dict[GroupId, int] = {}

    def note(self, group: GroupId, level: int) -> None:
        self._lowest[group] = min(level, self._lowest.get(group, level))

    def lowest(self, group: GroupId) -> int:
        """What every mirror of the group can load; 0 if none has asked."""
        return self._lowest.get(group, 0)

    def forget(self, group: GroupId) -> None:
        self._lowest.pop(group, None)


def postpone_folding(call: ServerCall, partitions: Iterable[Partition], standby_level: int) -> None:
    """Keep every outcome on record for a standby that cannot load folded state, because unfolding loses them.

    The mirror's next request repeats a proposal that fails.
    """
    if not levels.KEPT_FILES.begins(standby_level, call.context.host.identity.level):
        return
    until = call.group.raft.log_time() + _UNFOLDED_MICROS
    for each in partitions:
        known = each.cursors.get(UNFOLDED_UNTIL_CURSOR, 0)
        fits = known or len(each.cursors) < MAX_CURSORS
        if known < until - _RENEWAL_MICROS and fits and not each.bounds.is_folded:
            header = encode_set_cursor(
                SESSIONLESS, queue=each.queue, partition=each.number, cursor=UNFOLDED_UNTIL_CURSOR, offset=until
            )
            call.group.propose(header, b"", lambda *_: None, reserve=True)
