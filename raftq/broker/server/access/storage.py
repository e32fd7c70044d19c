"""Measures the bytes stored in the queues of users who have a `stored_bytes` quota.

Each group's leader measures the queues that have changed and tells its peers. A node adds what it has
accepted since, so only what the other nodes accept between two reports can exceed the quota. No leader can measure
a batch before its commit, however long that takes, so the node counts it from its admission.

The state machine takes the messages of a batch to be equally large. So if `keep_last` or `delete_key` removes
the large ones, the small ones count for too much. Once a user has reached half the quota, leaders therefore
recount that user's logs (queues with `retain="log"`) by reading their batches.
"""

from collections import Counter
from collections.abc import Container, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import MIB
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import hosted, numbers_in
from raftq.errors import RaftqError
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.retained_size import RetainedSize

_REPORT_ROWS: Final = 2_000
_PARTITIONS_PER_TICK: Final = 2_000
"""A tick measures this many partitions of a group. Further queues that have changed wait for the next tick."""
_FULL_REPORT_TICKS: Final = 8
"""Other reports carry the changes, which a peer can miss, and the users who have reached half their quota."""
_RECOUNT_BYTES_PER_TICK: Final = 2 * MIB

_UserGroup = tuple[str, GroupId]
"""A user and a group."""


class _DeadSize(NamedTuple):
    """The bytes of one subscription's dead letters, as of their `revision`."""

    revision: int
    size: int


_DeadSizes = dict[DeadLetters, _DeadSize]


class _LogRecount:
    """The size of one partition of a log, as read from its batches."""

    def __init__(self, size: RetainedSize) -> None:
        self.size = size
        self._steps: Iterator[int] | None = None
        self._counted_state: tuple[range, int] | None = None
        self._counted_to = 0
        self._message_bytes = 0

    def advance(self, partition: Partition, budget: int) -> int:
        """Work until the count is up to date or `budget` is used up, and return what is left of it."""
        # `removed` are the offsets that `keep_last` or `delete_key` has removed.
        state = (self.size.retained.span, partition.bounds.removed.count())
        while budget > 0 and (self._steps is not None or state != self._counted_state):
            if self._steps is None:
                self._counted_state = state
                self._steps = self._count()
            cost = next(self._steps, None)
            if cost is None:
                self._steps = None
            else:
                budget -= cost
        return budget

    def _count(self) -> Iterator[int]:
        with suppress(RaftqError, OSError):  # The previous count is still a bound.
            self._counted_to, self._message_bytes = yield from self.size.message_bytes()

    def bound(self, partition: Partition) -> int:
        """The last count, and all that was sent since."""
        start = max(self._counted_to, partition.bounds.earliest)
        end = partition.next_offset
        return self._message_bytes + (partition.sizes.between(start, end) if start < end else 0)


class _MeasuredQueue(NamedTuple):
    """The bytes that a queue's partitions store in one group."""

    creator: str
    size: int
    dead: _DeadSizes
    recounts: dict[int, _LogRecount | None]
    """By partition."""


class _GroupMeter:
    """The stored bytes in a group, for as long as this node leads it."""

    def __init__(self, group: GroupId, machine: QueueMachine, log: GroupLog, users: Container[str]) -> None:
        self._log = log
        self._recounted_users: set[str] = set()
        self._recount_budget = 0
        self._group, self._machine, self._users = group, machine, users
        self._queues: dict[QueueId, _MeasuredQueue] = {}
        self.totals: Counter[str] = Counter()
        self.due = dict.fromkeys(machine.active_queues())
        """The queues to measure, in order. Inactive ones store nothing."""
        self.unknown = len(self.due)
        """How many of them `totals` still lacks."""

    def recount(self, users: set[str]) -> None:
        """Recount the logs of these users too, from now on."""
        if new := users - self._recounted_users:
            self._recounted_users |= new
            self.due |= {queue: None for queue, each in self._queues.items() if each.creator in new}

    def measure(self, metadata: MetadataMachine) -> None:
        self._recount_budget = _RECOUNT_BYTES_PER_TICK
        partitions = 0
        for queue in list(islice(self.due, _PARTITIONS_PER_TICK)):
            del self.due[queue]
            self.unknown = max(self.unknown - 1, 0)
            partitions += self._measure(metadata, queue)
            if partitions >= _PARTITIONS_PER_TICK:
                break

    def _measure(self, metadata: MetadataMachine, queue: QueueId) -> int:
        """Measure one queue again, and return the number of partitions visited."""
        before, row = self._queues.pop(queue, None), metadata.queue_by_id(queue)
        if before is not None:
            self.totals[before.creator] -= before.size
        if row is None or row.creator not in self._users:
            return 0
        partitions = hosted(self._machine, queue, numbers_in(row, self._group))
        dead: _DeadSizes = {}
        recounts: dict[int, _LogRecount | None] = {}
        size = 0
        for each in partitions:
            is_recounted = row.creator in self._recounted_users and each.config.is_log
            if is_recounted and each.bounds.removed:
                known = before.recounts.get(each.number) if before else None
                recounts[each.number] = self._advance_recount(each, known)
            size += _size(each, before.dead if before else {}, dead, recounts.get(each.number))
        if size:
            self._queues[queue] = _MeasuredQueue(row.creator, size, dead, recounts)
            self.totals[row.creator] += size
        return len(partitions)

    def _advance_recount(self, partition: Partition, recount: _LogRecount | None) -> _LogRecount | None:
        if recount is None or not recount.size.retained.is_current:
            retained = self._machine.retained(partition.queue, partition.number)
            if retained is None:
                return recount  # It is moving, or a standby.
            recount = _LogRecount(RetainedSize(self._log, retained))
        self._recount_budget = recount.advance(partition, self._recount_budget)
        if self._recount_budget <= 0:
            self.due[partition.queue] = None
        return recount


def _size(partition: Partition, known: _DeadSizes, dead: _DeadSizes, recount: _LogRecount | None) -> int:
    """Unacknowledged messages and dead letters, or all that a log retains if that is more.

    It reuses the `known` sizes of dead letters, and adds the current ones to `dead`.
    """
    sizes = partition.sizes
    dead_bytes = 0
    for subscription in partition.subscriptions.values():
        letters = subscription.dead
        if letters.messages:
            found = known.get(letters)
            if found is None or found.revision != letters.revision:
                ranges = letters.ranges(0, partition.next_offset)
                found = _DeadSize(letters.revision, sum(sizes.between(start, stop) for start, stop in ranges))
            dead[letters] = found
            dead_bytes += found.size
    size = max(partition.backlog.message_bytes + dead_bytes, partition.bounds.retained_bytes)
    return size if recount is None else min(size, recount.bound(partition) + dead_bytes)


class StoredBytes:
    """One node's estimate of the bytes that each user with a quota stores in the whole cluster."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._ticks = 0
        self._meters: dict[QueueMachine, _GroupMeter] = {}
        self._measured: dict[_UserGroup, int] = {}
        """The last reported bytes by user and group, without the zeros."""
        self._totals: Counter[str] = Counter()
        self._reserved: Counter[str] = Counter()
        """Bytes that this node has admitted, and whose outcome it does not know yet."""
        self._accepted: Counter[str] = Counter()
        self._accepted_before: Counter[str] = Counter()
        """Bytes accepted in the previous tick, which a measurement may not include yet."""
        self._users: dict[str, int] = {}
        """The quota of each user who has one."""
        context.events.metadata_changed.listen(self._queues_changed)

    def configure(self, users: dict[str, int]) -> None:
        if users.keys() != self._users.keys():
            self._meters = {}
        self._users = users

    def _queues_changed(self) -> None:
        """Measure changed queues again: the metadata says who created each, and where a moving partition counts."""
        changed = self._context.metadata.changed
        if changed is None:
            self._meters = {}
        for meter in self._meters.values():
            meter.due |= dict.fromkeys(changed or ())

    def creator(self, queue: str) -> str | None:
        """The creator of a queue, if that user has a quota."""
        machine = self._context.metadata.machine
        found = machine.queue_by_name(queue) if self._users and machine is not None else None
        return found.creator if found is not None and found.creator in self._users else None

    def used(self, user: str) -> int:
        return self._totals[user] + self._reserved[user] + self._accepted[user] + self._accepted_before[user]

    def reserve(self, user: str, size: int) -> None:
        self._reserved[user] += size

    def release(self, user: str, size: int, *, is_refused: bool) -> None:
        """End a reservation. Unless the bytes were refused, they count until a measurement can include them."""
        self._reserved[user] -= size
        if not self._reserved[user]:
            del self._reserved[user]
        if not is_refused:
            self._accepted[user] += size

    def tick(self) -> None:
        self._ticks += 1
        metadata = self._context.metadata.machine
        meters, self._meters, rows = self._meters, {}, []
        near_quota = {user for user, quota in self._users.items() if 2 * self.used(user) >= quota}
        for number, group in self._context.host.groups.items() if self._users else ():
            if metadata and group.leading and isinstance(machine := group.machine, QueueMachine):
                changed, meter = machine.take_changed("stored bytes"), meters.get(machine)
                if changed is None or meter is None:
                    meter = _GroupMeter(number, machine, group.log, self._users)
                self._meters[machine] = meter
                meter.due |= dict.fromkeys(changed or ())
                meter.recount(near_quota)
                meter.measure(metadata)
                rows += [] if meter.unknown else self._news(number, meter.totals, near_quota)
        self._measured.update({(user, group): size for user, group, size in rows})
        self._report(rows)
        self._measured = {
            (user, group): size
            for (user, group), size in self._measured.items()
            if size and user in self._users and metadata and metadata.group(group)
        }
        self._totals = Counter()
        for (user, _), size in self._measured.items():
            self._totals[user] += size
        self._accepted_before, self._accepted = self._accepted, Counter()

    def _news(self, group: GroupId, totals: Counter[str], near_quota: set[str]) -> list[ops.StoredRow]:
        is_full = not self._ticks % _FULL_REPORT_TICKS
        # A node that has just started would otherwise admit these users' sends until the next full report.
        repeated = {user for user in near_quota if totals[user]}
        return [
            (user, group, totals[user])
            for user in sorted(self._users)
            if is_full or user in repeated or totals[user] != self._measured.get((user, group), 0)
        ]

    def _report(self, rows: list[ops.StoredRow]) -> None:
        for start in range(0, len(rows), _REPORT_ROWS):
            self._calls.tell_peers(ops.BYTES_STORED(rows=rows[start : start + _REPORT_ROWS]))

    @serves(ops.BYTES_STORED)
    async def _reported(self, _call: ServerCall, fields: ops.Stored) -> ops.Empty:
        for user, group, size in fields["rows"]:
            self._measured[user, group] = size
        return {}
