"""Activates a higher feature level in a queue group that would deliver wrongly without it.

`raftq.broker.queue.needed_level` tells which level-gated behaviour (a `Rule`) a state needs. The group's leader
proposes the activation, once all nodes have agreed on that level.
"""

from functools import partial

from raftq.base import levels
from raftq.base.ids import GroupId, Micros
from raftq.base.observability.logs import logger
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext
from raftq.errors import RaftqError
from raftq.log.host import Group

_log = logger("raftq.server")


class NeededLevels:
    """Checks a group after each entry, so that the activation precedes a receive that follows a send.

    The periodic check covers a group that is idle when the nodes agree on the level.
    """

    def __init__(self, context: NodeContext) -> None:
        self._host = context.host
        self._proposing: set[GroupId] = set()
        context.events.applied.listen(self._check)
        context.events.tick.listen(self._check_all)

    def _check_all(self, _now: Micros) -> None:
        for group in list(self._host.groups.values()):
            self._check(group)

    def _check(self, group: Group) -> None:
        machine = group.machine
        if not group.leading or not isinstance(machine, QueueMachine):
            return
        # A replica could not apply a level on which the nodes have not agreed.
        agreed = self._host.identity.level
        if group.group in self._proposing or not levels.FULL_KEY_SCANS.at(agreed):
            return
        rule = machine.needed_rule()
        if rule is not None and rule.at(agreed):
            self._proposing.add(group.group)
            done = partial(self._done, group.group, rule)
            group.propose(encode_activate_level(rule.level), b"", done, reserve=True)

    def _done(self, group: GroupId, rule: levels.Rule, reply: object, _position: object) -> None:
        self._proposing.discard(group)
        if not isinstance(reply, RaftqError):
            _log.info(
                "a group has raised its feature level", group=group, feature_level=rule.level, reason=rule.subject
            )
