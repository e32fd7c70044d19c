"""Has the queue groups that this node leads drop the state of deleted queues, and what idle partitions left over.

Once a second it asks each state machine for a CLEAN_UP command (`raftq.broker.queue.administration.cleanup`), and
proposes it.
"""

from functools import partial

from raftq.base.ids import GroupId, Micros, QueueId
from raftq.base.limits import SECOND
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.administration.cleanup import IdleScan
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext


class GroupCleanup:
    """Proposes cleanup commands, at most one at a time in each group."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._proposing: set[GroupId] = set()
        self._scans: dict[GroupId, IdleScan] = {}
        self._next_round = 0
        context.events.tick.listen(self._tick)

    def _tick(self, now: Micros) -> None:
        host, metadata = self._context.host, self._context.metadata.machine
        if now < self._next_round or metadata is None:
            return
        self._next_round = now + SECOND
        are_deleted = partial(_are_deleted, metadata)
        scans, self._scans = self._scans, {}
        for number, group in list(host.groups.items()):
            if not group.leading or not isinstance(machine := group.machine, QueueMachine):
                continue
            scan = self._scans[number] = scans.get(number) or IdleScan()
            if number not in self._proposing and (
                header := machine.cleanup_command(are_deleted)
                or machine.idle_cleanup_command(scan, group.raft.log_time())
            ):
                self._proposing.add(number)
                group.propose(header, b"", partial(self._done, number), reserve=True)

    def _done(self, group: GroupId, _reply: object, _position: object) -> None:
        self._proposing.discard(group)


def _are_deleted(metadata: MetadataMachine, first: QueueId, last: QueueId) -> bool:
    following = next(metadata.queues_after(first - 1), None)
    return last < (metadata.next_queue if following is None else following.queue)
