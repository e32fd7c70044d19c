"""Enforces the quotas of users and queues: rates of sending, connections and stored bytes.

Rates apply to the whole cluster: every node has a token bucket of the full rate and reports on each tick
what it spent, which its peers deduct from theirs (`ClusterRate`). Connection limits apply per node; a user
without one gets the default share of the node's connections.

The node's own limit is the number of client connections that fit within the process's limit on open files.
"""

from collections import Counter
from collections.abc import Container, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from raftq.base import batch
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import MAX_CONNECTIONS, MIB
from raftq.base.security.account_rows import QuotaRow
from raftq.base.security.pending_connections import SMALL_PORT_CONNECTIONS, small_port_limit
from raftq.base.security.user_limits import ClusterRate, exceeds_share, share_used_up
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext
from raftq.broker.server.dead_letter_forwarder import QuotaCharge
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import hosted, numbers_in
from raftq.errors import RaftqError, Throttled
from raftq.log.machine import Buffer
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

BASE_DESCRIPTORS: Final = 192
"""For admin connections, the storage reserve, listeners, the event loop and refused clients."""

GROUP_DESCRIPTORS: Final = 12
"""Open segments, snapshots and temporary files of one replica."""

MEMBER_DESCRIPTORS: Final = 4

MAX_PENDING: Final = 2_048
"""Client connections that have not finished their handshake."""

_UNITS: Final = ("messages", "bytes")
_REPORTED_MAX: Final = 2_000
"""Subjects in one report to the peers; the rest follow on the next tick."""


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
    """One node's estimate of the bytes that each user with a quota stores in the whole cluster.

    Each group's leader measures the queues that have changed and tells its peers. A node adds what it has
    accepted since, so only what the other nodes accept between two reports can exceed the quota. No leader can measure
    a batch before its commit, however long that takes, so the node counts it from its admission.

    The state machine takes the messages of a batch to be equally large. So if `keep_last` or `delete_key` removes
    the large ones, the small ones count for too much. Once a user has reached half the quota, leaders therefore
    recount that user's logs (queues with `retain="log"`) by reading their batches.
    """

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


def connection_limit(open_files: int, *, groups: int, members: int) -> int:
    """Return the descriptors left after storage, peers and probes, but at least `open_files` / 8."""
    reserved = BASE_DESCRIPTORS + GROUP_DESCRIPTORS * groups + MEMBER_DESCRIPTORS * members
    reserved += open_files // 32  # Deleted files stay open until their blocks are freed.
    reserved += 2 * (small_port_limit(open_files) - SMALL_PORT_CONNECTIONS)
    return min(MAX_CONNECTIONS, max(open_files - reserved, open_files // 8))


class Quotas:
    """One node's buckets and connection counts, by subject ("user:NAME" or "queue:NAME")."""

    def __init__(self, context: NodeContext, calls: NodeCalls, stored: StoredBytes) -> None:
        self._context = context
        self._calls = calls
        self._rows: dict[str, QuotaRow] = {}
        self._connections: Counter[str] = Counter()
        self._logins = 0
        self.refused_logins = 0
        """Logins with valid credentials that were refused for too many connections."""
        self._stored = stored
        self._unreported: dict[str, list[int]] = {}
        self.buckets: dict[str, dict[int, ClusterRate]] = {}
        """By position in `_UNITS`, for each subject with a rate or a limit on stored bytes."""

    def configure(self, rows: dict[str, QuotaRow]) -> None:
        now, old, self.buckets = self._context.now(), self.buckets, {}
        for subject, row in rows.items():
            rates = enumerate((row.messages_per_second, row.bytes_per_second))
            new = {unit: ClusterRate(rate, now) for unit, rate in rates if rate}
            if new or row.stored_bytes:
                self.buckets[subject] = old[subject] if self._rows.get(subject) == row else new
        self._rows = dict(rows)
        self._stored.configure(
            {subject.removeprefix("user:"): row.stored_bytes for subject, row in rows.items() if row.stored_bytes}
        )

    def check(self, user: str, queue: str, *, source: str = "") -> None:
        """Refuse with Throttled if the user may not send to the queue now.

        Dead letters from a `source` queue of the same creator add no stored bytes.
        """
        for subject in (f"user:{user}", f"queue:{queue}"):
            for unit, bucket in self.buckets.get(subject, {}).items():
                if wait := bucket.wait(self._context.now()):
                    raise _over(subject, f"{bucket.rate} {_UNITS[unit]} per second", wait + 0.001)
        creator = self._stored.creator(queue)
        if creator and creator != self._stored.creator(source):
            limit = self._rows[f"user:{creator}"].stored_bytes
            if self._stored.used(creator) >= limit:
                raise Throttled(
                    f"the queues created by user {creator!r} have reached that user's quota of "
                    f"{limit} stored bytes; consume or purge messages, or raise the quota",
                    retry_after=0.25,
                )

    def charge_for(self, user: str, queue: str, data: Buffer) -> QuotaCharge:
        """Return what sending this batch would cost. Raises: RaftqError if it is malformed."""
        header = batch.read_header(data)
        # Rates count the bytes after compression, and stored bytes those before.
        overhead = batch.HEADER_BYTES + batch.columns_bytes(header.flags, header.count)
        stored_bytes = batch.unpacked_bytes(data, header) - overhead
        return QuotaCharge(user, queue, header.count, header.payload_bytes, self._stored.creator(queue), stored_bytes)

    def spend(self, charge: QuotaCharge) -> None:
        """Charge an admitted batch. It counts as stored until `settle` is called, which must happen once."""
        self._spend_rates(charge, (charge.messages, charge.size))
        if charge.creator:
            self._stored.reserve(charge.creator, charge.stored_bytes)

    def settle(self, charge: QuotaCharge, *, is_refused: bool) -> None:
        """End a charge. It is refunded if the batch was certainly not stored."""
        if is_refused:
            self._spend_rates(charge, (-charge.messages, -charge.size))
        if charge.creator:
            self._stored.release(charge.creator, charge.stored_bytes, is_refused=is_refused)

    def _spend_rates(self, charge: QuotaCharge, amounts: tuple[int, int]) -> None:
        nodes = len(self._context.host.identity.members)
        for subject in (f"user:{charge.user}", f"queue:{charge.queue}"):
            for unit, bucket in self.buckets.get(subject, {}).items():
                bucket.spend(amounts[unit], self._context.now(), nodes=nodes)
                unreported = self._unreported.setdefault(subject, [0, 0])
                unreported[unit] += amounts[unit]

    def tick(self) -> None:
        self._stored.tick()
        if subjects := list(islice(self._unreported, _REPORTED_MAX)):
            spent = {subject: self._unreported.pop(subject) for subject in subjects}
            self._calls.tell_peers(ops.QUOTA_SPENT(spent=spent))

    @serves(ops.QUOTA_SPENT)
    async def _reported(self, _call: ServerCall, fields: ops.Spent) -> ops.Empty:
        for subject, amounts in fields["spent"].items():
            for unit, bucket in self.buckets.get(subject, {}).items():
                bucket.deduct(amounts[unit], self._context.now())
        return {}

    def connect(self, subject: str) -> None:
        """Count a connection. Raises: Throttled."""
        is_login = subject.startswith("user:")
        if refusal := self._connection_refusal(subject):
            self.refused_logins += is_login
            raise refusal
        self._logins += is_login
        self._connections[subject] += 1

    def _connection_refusal(self, subject: str) -> Throttled | None:
        row, held = self._rows.get(subject), self._connections[subject]
        if row is not None and row.connections:
            if held < row.connections:
                return None
            return _over(subject, f"{row.connections} connections per node", 0.5)
        host = self._context.host
        limit = connection_limit(
            self._context.config.open_files, groups=len(host.groups), members=len(host.identity.members)
        )
        if subject.startswith("user:") and exceeds_share(held=held, free=limit - self._logins):
            return share_used_up(
                f"user {subject.removeprefix('user:')!r}",
                "connections to this node",
                held=held,
                quota=0,
                advice="share clients, or ask an administrator for `raftq quota set --connections`",
                retry_after=0.5,
            )
        return None

    def disconnect(self, subject: str) -> None:
        self._logins -= subject.startswith("user:")
        self._connections[subject] -= 1
        if not self._connections[subject]:
            del self._connections[subject]


def _over(subject: str, limit: str, wait: float) -> Throttled:
    kind, _, name = subject.partition(":")
    return Throttled(f"{kind} {name!r} has reached its quota of {limit}", retry_after=wait)
