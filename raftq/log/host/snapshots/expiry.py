"""Enforces retention by age and size on log queues, which keep their messages after they are consumed.

The state machine does not know when each message was published or how large it is. So the leader
looks that up in its log, and proposes the lowest offset that each partition retains (its *floor*).
`retention.py` starts a round over all partitions at intervals.

Rules:

1. Age is measured by the log's timestamps, so that a leader with a wrong clock expires nothing early.
2. A message expires by size only if both the stored and the retained bytes call for that. Stored bytes are
   cheap to look up, but include messages removed by key, and the overhead of batches that were split.
3. Measuring the retained bytes (`log/storage/retained_size.py`) reads batches. No round waits for that, or a large
   log would delay all expiry by age.
4. A measurement is dropped if its partition changes groups or options, or it could enforce an old limit.
5. Age and size have separate commands, because only age spares the messages that a subscription has not finished.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB
from raftq.base.observability.logs import logger
from raftq.errors import RaftqError
from raftq.log.host.history import log_time
from raftq.log.host.snapshots.proposer import Purpose, RetentionProposer
from raftq.log.host.view import ReplicaView
from raftq.log.machine import PartitionRetention, Retaining, RetentionBound
from raftq.log.storage.retained_size import Measurable, RetainedSize, RetainedView

_log = logger("raftq.host")

_PARTITIONS_PER_STEP: Final = 50
"""Each partition costs a search of the log on disk."""
_STEP_BYTES: Final = 512 * KIB
_HURRY_MAX: Final = 8
"""Steps grow by up to this factor while measurements outlast their rounds, so that writers do not outrun them."""

_PartitionKey = tuple[QueueId, PartitionNumber]


class LogQueueExpiry:
    """Finds one group's expired messages and proposes their expiry, while this replica leads."""

    def __init__(self, group: ReplicaView, machine: Retaining, proposer: RetentionProposer) -> None:
        self._group = group
        self._machine = machine
        self._proposer = proposer
        self._round: Iterator[bool] | None = None
        self._sizes: dict[_PartitionKey, RetainedSize] = {}
        self._measuring: dict[_PartitionKey, Iterator[int]] = {}
        """The unfinished measurements, which run round-robin."""
        self._hurry = 1

    @property
    def is_busy(self) -> bool:
        return self._round is not None or bool(self._measuring)

    def begin_round(self) -> None:
        """Visit all partitions that have a limit, unless that is under way."""
        self._hurry = min(2 * self._hurry, _HURRY_MAX) if self._measuring else 1
        if self._round is None:
            self._round = self._round_steps()

    def step(self) -> None:
        if self._round is not None and not next(self._round, False):
            self._round = None
        budget = self._hurry * _STEP_BYTES
        while self._measuring and budget > 0:
            key = next(iter(self._measuring))
            steps = self._measuring.pop(key)
            budget -= self._continue(key, steps, budget)

    def _round_steps(self) -> Iterator[bool]:
        """Yield True after each step but the last."""
        self._sizes = {key: size for key, size in self._sizes.items() if self._is_valid(key)}
        by_age: list[RetentionBound] = []
        by_size: list[RetentionBound] = []
        for visited, needs in enumerate(self._machine.expiring(), 1):
            floor = _floor_by_age(self._group, needs)
            if floor > max(needs.needed_from, needs.floor):
                by_age.append(RetentionBound(needs.queue, needs.partition, floor))
            floor = _floor_by_stored_bytes(self._group, needs)
            if floor > max(needs.needed_from, needs.trimmed) and not self._measures(needs, floor):
                by_size.append(RetentionBound(needs.queue, needs.partition, floor))
            if visited % _PARTITIONS_PER_STEP == 0:
                self._propose(by_age, "expire")
                self._propose(by_size, "expire by stored size")
                by_age, by_size = [], []
                yield True
                while self._proposer.is_in_flight("expire") or self._proposer.is_in_flight("expire by stored size"):
                    yield True
        self._propose(by_age, "expire")
        self._propose(by_size, "expire by stored size")

    def _propose(self, floors: list[RetentionBound], what: Purpose) -> None:
        # While an earlier round's command is in flight, these floors are dropped, so that commands do not
        # pile up in a group that cannot commit. The next round finds them again.
        if floors and not self._proposer.is_in_flight(what):
            self._proposer.propose(self._machine.expire_command(tuple(floors), is_by_age=what == "expire"), what)

    # --- Measuring retained bytes -------------------------------------------------------------

    def _measures(self, needs: PartitionRetention, stored_floor: Offset) -> bool:
        """Return whether the partition's stored bytes may mislead. If so, have it measured (rule 2)."""
        key = (needs.queue, needs.partition)
        machine = self._machine
        retained = machine.retained(*key) if isinstance(machine, Measurable) else None
        if retained is None:
            return False
        if stored_floor <= retained.span.start:
            return retained.may_have_gaps
        if not (retained.may_have_gaps or _may_be_cut(self._group, retained, stored_floor - 1)):
            return False
        if key not in self._measuring:
            if not self._is_valid(key):
                self._sizes[key] = RetainedSize(self._group.log, retained)
            self._measuring[key] = self._expire_by_size(needs, self._sizes[key])
        return True

    def _is_valid(self, key: _PartitionKey) -> bool:
        """Whether the partition has measurements, which rule 4 has not invalidated."""
        size = self._sizes.get(key)
        return size is not None and size.retained.is_current

    def _continue(self, key: _PartitionKey, steps: Iterator[int], budget: int) -> int:
        """Run a measurement until it ends or has used up `budget`, and return the cost."""
        spent = _STEP_BYTES // _PARTITIONS_PER_STEP
        if not self._is_valid(key):
            return spent
        try:
            for cost in steps:
                spent += cost
                if spent >= budget:
                    self._measuring[key] = steps
                    break
        except (RaftqError, OSError) as error:
            queue, partition = key
            _log.warning(
                "cannot measure a log, which may exceed retain_bytes",
                group=self._group.group,
                queue=queue,
                partition=partition,
                reason=str(error),
            )
        return spent

    def _expire_by_size(self, needs: PartitionRetention, size: RetainedSize) -> Iterator[int]:
        assert needs.expire_bytes is not None
        floor = yield from size.floor(needs.expire_bytes)
        floor = min(floor, _floor_by_stored_bytes(self._group, needs))
        if floor <= size.retained.span.start:
            return
        # This cost ends the step. `_continue` checks rule 4 again before the next one.
        while self._proposer.is_in_flight("expire by size"):
            yield _HURRY_MAX * _STEP_BYTES
        command = self._machine.expire_command((RetentionBound(needs.queue, needs.partition, floor),))
        self._proposer.propose(command, "expire by size")


def _may_be_cut(group: ReplicaView, retained: RetainedView, offset: int) -> bool:
    """Whether the message at `offset` may have been sent in one batch with a message that has expired."""
    last_expired = retained.span.start - 1
    if last_expired < 0:
        return False
    published_at = partial(group.log.extent.published_at, retained.queue, retained.partition)
    return published_at(Offset(last_expired)) == published_at(Offset(offset))


def _floor_by_age(group: ReplicaView, needs: PartitionRetention) -> Offset:
    if needs.expire_us is None:
        return Offset(0)
    oldest_time = Micros(log_time(group) - needs.expire_us)
    since = group.log.extent.first_offset_since(needs.queue, needs.partition, oldest_time)
    if since is None:  # This replica cannot tell.
        return Offset(0)
    if since.offset is not None:
        return since.offset
    # Every message is older.
    _, end = group.log.offsets(needs.queue, needs.partition) or (0, 0)
    return Offset(end)


def _floor_by_stored_bytes(group: ReplicaView, needs: PartitionRetention) -> Offset:
    if needs.expire_bytes is None:
        return Offset(0)
    return group.log.extent.begin_of_newest(needs.queue, needs.partition, needs.expire_bytes)
