"""Takes a node's groups to the feature level that the nodes have agreed on, and tells when the next one may come.

`raftq.log.host.feature_level` makes the agreement. This module gives it what only the server knows: which
clients are connected, and whether the disk has room.
"""

from collections.abc import Callable
from typing import Final

from raftq.base import last_release
from raftq.base.ids import Micros
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.metadata import ActivateLevel, MetadataMachine, encode
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.log.host import Group

_CHECK_US: Final = SECOND

_STANDBY_US: Final = 180 * SECOND
"""How long a mirror's report of an old standby holds. The mirror repeats it every minute."""


def applied_level(group: Group) -> int:
    """The level that this replica has applied."""
    assert isinstance(group.machine, (MetadataMachine, QueueMachine))
    return group.machine.level


def activation(group: Group, agreed: int) -> bytes | None:
    """The command that raises the group to the agreed level; None if it is there."""
    if applied_level(group) >= agreed:
        return None
    if isinstance(group.machine, MetadataMachine):
        return encode(ActivateLevel(level=agreed))
    return encode_activate_level(agreed)


class LastReleaseWatch:
    """Reports the clients and standbys of the last release to the agreement, until the level has risen."""

    def __init__(self, context: NodeContext, has_room: Callable[[], bool]) -> None:
        self._context = context
        self._levels = context.host.levels
        self._has_room = has_room
        self._next_check = Micros(0)
        self._standby_until = Micros(0)
        context.events.tick.listen(self._check)

    @serves(ops.NOTE_OLD_STANDBY)
    async def _note_old_standby(self, _call: ServerCall, _fields: ops.Empty) -> ops.Empty:
        self._standby_until = Micros(self._context.now() + _STANDBY_US)
        self._meet()
        return {}

    def _meet(self) -> bool:
        """Report what is here of the last release, and return whether there is anything."""
        if self._context.old_clients:
            self._context.meet_old_client()
            return True
        if self._context.now() < self._standby_until:
            self._levels.meet(f"a standby site of {last_release.VERSION}")
            return True
        return False

    def _check(self, now: Micros) -> None:
        if now >= self._next_check and not self._levels.is_at_newest and not self._context.stopping:
            self._next_check = Micros(now + _CHECK_US)
            self._meet()
            self._levels.check(has_room=self._has_room())

    def stop(self) -> None:
        """Call it before the clients are sent away."""
        self._levels.stop(has_old_client=self._meet())
