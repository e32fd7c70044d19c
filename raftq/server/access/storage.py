"""Measures the bytes stored in the queues of users who have a `stored_bytes` quota.

Each group's leader measures its partitions and tells its peers. A node adds what it has accepted since,
so only what the other nodes accept between two reports can exceed the quota.
"""

from collections import Counter
from typing import Final

from raftq.ids import GroupId, QueueId
from raftq.queue.machine import QueueMachine
from raftq.queue.state.partition import Partition
from raftq.server.context import NodeContext
from raftq.server.routing.calls import Calls
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import hosted, numbers_in
from raftq.wire import operations as ops

_REPORT_ROWS: Final = 2_000
_FULL_REPORT_TICKS: Final = 8
"""Other reports carry only changes, which a peer can miss."""

_UserGroup = tuple[str, GroupId]
"""A user and a group."""

_DeadLetters = dict[tuple[int, int, str], tuple[int, int]]
"""Their number and bytes, by queue, partition and subscription."""


class StoredBytes:
    """One node's estimate."""

    def __init__(self, context: NodeContext, calls: Calls) -> None:
        self._context = context
        self._calls = calls
        self._version = -1
        self._ticks = 0
        self._queues: dict[_UserGroup, list[tuple[QueueId, list[int]]]] = {}
        """The user's queues, each with its partitions in the group."""
        self._measured: dict[_UserGroup, int] = {}
        self._totals: Counter[str] = Counter()
        self._accepted: Counter[str] = Counter()
        self._accepted_before: Counter[str] = Counter()
        """Bytes accepted in the previous tick, which a measurement may not include yet."""
        self._dead: _DeadLetters = {}
        self._users: set[str] = set()

    def configure(self, users: set[str]) -> None:
        self._users, self._version = users, -1

    def creator(self, queue: str) -> str | None:
        """The creator of a queue, if that user has a quota."""
        machine = self._context.metadata.machine
        found = machine.queue_by_name(queue) if self._users and machine is not None else None
        return found.creator if found is not None and found.creator in self._users else None

    def used(self, user: str) -> int:
        return self._totals[user] + self._accepted[user] + self._accepted_before[user]

    def accept(self, queue: str, size: int) -> None:
        """A negative size is a refund."""
        if creator := self.creator(queue):
            self._accepted[creator] += size

    def _find_queues(self) -> None:
        machine = self._context.metadata.machine
        if machine is None or machine.version == self._version:
            return
        self._version, self._queues = machine.version, {}
        for queue in machine.queues() if self._users else ():
            if queue.creator in self._users:
                for group in dict.fromkeys(queue.groups):
                    found = self._queues.setdefault((queue.creator, group), [])
                    found.append((queue.queue, numbers_in(queue, group)))

    def tick(self) -> None:
        self._find_queues()
        self._ticks += 1
        known, self._dead = self._dead, {}
        rows = []
        for key, queues in self._queues.items():
            group = self._context.host.groups.get(key[1])
            if group is not None and group.leading and isinstance(group.machine, QueueMachine):
                partitions = [each for at in queues for each in hosted(group.machine, *at)]
                size = sum(self._size(each, known) for each in partitions)
                if size != self._measured.get(key) or not self._ticks % _FULL_REPORT_TICKS:
                    self._measured[key] = size
                    rows.append((*key, size))
        self._report(rows)
        self._measured = {at: size for at, size in self._measured.items() if at in self._queues}
        self._totals = Counter()
        for (user, _), size in self._measured.items():
            self._totals[user] += size
        self._accepted_before, self._accepted = self._accepted, Counter()

    def _size(self, partition: Partition, known: _DeadLetters) -> int:
        """Unacknowledged messages and dead letters, or all that a log retains if that is more."""
        sizes, size = partition.sizes, partition.message_bytes
        for name, subscription in partition.subscriptions.items():
            if count := subscription.dead.messages:
                key = (partition.queue, partition.number, name)
                found = known.get(key, (0, 0))
                if found[0] != count:
                    spans = subscription.dead.chosen("", (), 0)
                    found = (count, sum(sizes.between(each.start, each.stop) for each in spans))
                self._dead[key] = found
                size += found[1]
        first = max(partition.keep_from, partition.needed_from)
        if first < partition.next_offset:
            size = max(size, sizes.between(first, partition.next_offset))
        return size

    def _report(self, rows: list[ops.StoredRow]) -> None:
        for start in range(0, len(rows), _REPORT_ROWS):
            self._calls.tell_peers(ops.BYTES_STORED(rows=rows[start : start + _REPORT_ROWS]))

    @serves(ops.BYTES_STORED)
    async def _reported(self, _call: ServerCall, fields: ops.Stored) -> ops.Empty:
        for user, group, size in fields["rows"]:
            self._measured[user, group] = size
        return {}
