"""Keeps partitions unfolded while a standby follows them that could not load folded state."""

from collections.abc import Iterable
from typing import Final

from raftq import levels
from raftq.limits import MAX_CURSORS, SECOND
from raftq.queue.administration.folding import UNFOLDED_UNTIL
from raftq.queue.commands import SESSIONLESS
from raftq.queue.commands.offsets import encode_set_cursor
from raftq.queue.state.partition import Partition
from raftq.server.routing.server_call import ServerCall

_RENEWAL_MICROS: Final = 24 * 3_600 * SECOND
_LEASE_MICROS: Final = 7 * _RENEWAL_MICROS


def postpone_folding(call: ServerCall, partitions: Iterable[Partition], standby_level: int) -> None:
    """The mirror's next request repeats a proposal that fails."""
    if not levels.KEPT_FILES.begins(standby_level, call.context.host.identity.level):
        return
    until = call.group.raft.log_time() + _LEASE_MICROS
    for each in partitions:
        known = each.cursors.get(UNFOLDED_UNTIL, 0)
        fits = known or len(each.cursors) < MAX_CURSORS
        if known < until - _RENEWAL_MICROS and fits and not each.is_folded:
            header = encode_set_cursor(
                SESSIONLESS,
                queue=each.queue,
                partition=each.number,
                cursor=UNFOLDED_UNTIL,
                offset=until,
            )
            call.group.propose(header, b"", lambda *_: None, reserve=True)
