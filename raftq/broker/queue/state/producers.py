"""Tracks the producers of one partition, so that the leader can deduplicate their retries and fence old instances.

A producer numbers its messages from 0. A batch carries the number of its first message (its sequence) and the
producer's epoch. A batch with the next expected sequence is appended. A duplicate gets the original's offsets;
the checksum distinguishes it from a different batch that reuses a sequence.

Rules:
1. The last `PRODUCER_WINDOW` batches are remembered, which is as many as a producer may have in flight.
2. A producer that was never opened may start at epoch 0 and sequence 0. Any other start is rejected, because
   the producer's earlier batches are no longer known and duplicates could not be detected.
3. Epochs are assigned per partition, so a producer that expired and was reopened still fences
   its earlier instances. From feature level 5, epoch 1 follows `EPOCH_MAX`.
4. Opening is a compare-and-set on the epoch. If the caller names the current epoch, it gets a new one.
   Otherwise it learns the current one: a new instance retries with it, and a previous owner knows that it is
   fenced. So a delayed or retried open fences no one. A retry, recognized by `opener`, gets the same epoch.
5. After an open, no batch of an older epoch enters the log, so the reply decides the outcome of every earlier
   batch. An exact duplicate of a stored batch gets the original's offsets, whatever its epoch.
6. From feature level 2, unnamed producers (never opened, or opened with their own id as the opener)
   have a separate limit, beyond which the least recently used is evicted. Named ones are never
   evicted. `EvictedProducers` keeps a retry of an evicted producer from being stored again.
"""

from array import array
from collections.abc import Iterator
from itertools import compress
from operator import attrgetter
from typing import Any, Final, NamedTuple
from weakref import ref

from raftq.base.batch import Header
from raftq.base.ids import Index, Offset
from raftq.base.limits import PRODUCER_EXPIRES_US, PRODUCER_WINDOW, UNNAMED_PRODUCER_EXPIRES_US
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps
from raftq.broker.queue.structures.deferred import read_rows, row_chunks
from raftq.errors import Busy, InvalidArgument, ProducerFenced, RaftqError, SequenceGap, SessionExpired

_FIELDS: Final = 5
_WINDOW: Final = _FIELDS * PRODUCER_WINDOW
SEQUENCE_MAX: Final = 1 << 62
EPOCH_MAX: Final = (1 << 32) - 1
UNKNOWN_CHECKSUM: Final = 0
"""Stands for the checksum of a batch that was stored in another cluster. A checksum covers the queue's id."""
_OWNER: Final = attrgetter("owner")
_CHUNK_ROWS: Final = 64
"""The producers in one chunk of a snapshot. Each takes up to 2.6 KB."""


class AssignedBatch(NamedTuple):
    """A batch that has been assigned offsets."""

    sequence: int
    messages: int
    base_offset: Offset
    index: Index  # type: ignore[assignment]  # Shadows tuple.index.
    checksum: int

    def is_repeated_by(self, header: Header) -> bool:
        """Whether a batch with the same sequence is an exact duplicate of this one."""
        return self.checksum in (header.checksum, UNKNOWN_CHECKSUM) and self.messages == header.count


class Producer:
    """The state of one producer in one partition."""

    __slots__ = ("check_at", "epoch", "last_offset", "max_time", "next_sequence", "opener", "owner", "used", "window")

    def __init__(self, epoch: int, used: int, check_at: int) -> None:
        self.epoch = epoch
        self.opener = 0
        """The random id of the client that opened this epoch; 0 if it was never opened."""
        self.owner = 0
        """The id of the user who owns it; 0 is none."""
        self.next_sequence = 0
        self.last_offset = -1
        self.max_time: int | None = None
        """The highest producer time in its batches, -1 before the first. None in a named producer."""
        self.used = used
        """Log time of the last command."""
        self.check_at = check_at
        """The log time of the next idle check."""
        self.window = array("Q")
        """The newest batches, `_FIELDS` numbers each: 40 bytes a batch."""

    def published(self, batch: list[int], epoch: int, now: int, max_time: int) -> None:
        """Record a stored batch. `batch` has the fields of `AssignedBatch`."""
        self.epoch = epoch
        self.used = now
        if self.max_time is not None and max_time > self.max_time:
            self.max_time = max_time
        sequence, messages, base_offset, _, _ = batch
        self.next_sequence = sequence + messages
        self.last_offset = base_offset + messages - 1
        window = self.window
        window.fromlist(batch)
        if len(window) > _WINDOW:
            del window[:_FIELDS]

    def find(self, sequence: int) -> AssignedBatch | None:
        for at in range(0, len(self.window), _FIELDS):
            if self.window[at] == sequence:
                return AssignedBatch(*self.window[at : at + _FIELDS])  # type: ignore[arg-type]
        return None


def _row(producer: Producer) -> list[Any]:
    return [
        producer.epoch,
        producer.opener,
        producer.next_sequence,
        producer.last_offset,
        producer.used,
        producer.check_at,
        producer.window.tobytes(),
        *(() if producer.max_time is None else (producer.max_time,)),
    ]


def _read_row(values: list[Any]) -> Producer:
    epoch, opener, next_sequence, last_offset, used, check_at, window, *max_time = values
    producer = Producer(epoch, used, check_at)
    producer.max_time = max_time[0] if max_time else None
    producer.opener = opener
    producer.next_sequence = next_sequence
    producer.last_offset = last_offset
    producer.window.frombytes(window)
    return producer


class _CapturedProducers:
    """A table's producers when a snapshot began, with the old rows of those that have changed since."""

    __slots__ = ("__weakref__", "_numbers", "_producers", "saved")

    def __init__(self, table: dict[int, Producer]) -> None:
        self._numbers, self._producers = list(table), list(table.values())
        self.saved: dict[Producer, list[Any]] = {}

    def rows(self) -> Iterator[list[Any]]:
        for number, producer in zip(self._numbers, self._producers, strict=True):
            yield [number, *(self.saved.get(producer) or _row(producer))]


class Producers(dict[int, Producer]):
    """A partition's producers by id. Before changing one, call `QueueGroupState.touch` and then `touch`."""

    __slots__ = ("captures",)

    def __init__(self) -> None:
        self.captures: list[ref[_CapturedProducers]] = []
        """The copies that snapshots and digests in progress are reading."""

    def touch(self, producer: Producer) -> None:
        for reference in self.captures:
            captured = reference()
            if captured is not None and producer not in captured.saved:
                captured.saved[producer] = _row(producer)

    def encoded(self) -> SnapshotChunks:
        captured = _CapturedProducers(self)
        self.captures.append(ref(captured, self.captures.remove))
        return row_chunks(len(self), captured.rows, size=_CHUNK_ROWS)

    def restore(self, stored: Any) -> Steps:
        for rows in read_rows(stored):
            self.update({number: _read_row(values) for number, *values in rows})
            yield

    def encoded_owners(self) -> SnapshotChunks | None:
        """Freeze the producers' owners for a snapshot; None if no producer has one."""
        owners = list(map(_OWNER, self.values()))
        count = len(owners) - owners.count(0)
        if not count:
            return None
        numbers = list(self)
        return row_chunks(count, lambda: compress(zip(numbers, owners, strict=True), owners))

    def restore_owners(self, stored: Any) -> Steps:
        for rows in read_rows(stored):
            for number, owner in rows:
                self[number].owner = owner
            yield


class EvictedProducers:
    """All that a partition remembers of evicted producers: the highest producer time they stored.

    A retry has the bytes of its original. So a batch with a later time cannot be a retry of anything
    that an evicted producer stored, whatever any clock shows. A time counts for at least as long as
    its producer would have been remembered, and at most twice as long.
    """

    __slots__ = ("periods",)

    def __init__(self) -> None:
        self.periods: dict[int, int] = {}
        """The highest time by period of log time, for the last two periods. A move between groups may add the next."""

    def add(self, max_time: int, now: int) -> None:
        period = now // UNNAMED_PRODUCER_EXPIRES_US
        if period not in self.periods:
            self.periods = {at: time for at, time in self.periods.items() if at >= period - 1}
        self.periods[period] = max(self.periods.get(period, -1), max_time)

    def max_time(self, now: int) -> int:
        """Return the highest producer time that a recently evicted producer stored; -1 if there is none."""
        first = now // UNNAMED_PRODUCER_EXPIRES_US - 1
        return max((time for at, time in self.periods.items() if at >= first), default=-1)


def possibly_evicted(header: Header) -> SessionExpired:
    """Return the error for a batch that may be the retry of an evicted producer.

    Its outcome is "unknown", so that a client that predates eviction does not resend the batch as new.
    """
    return SessionExpired(
        f"producer {header.producer} is not known on queue {header.queue}, partition "
        f"{header.partition}, and idle producers with later timestamps were evicted, so this batch "
        "may be stored already; check the client's clock, upgrade the client, or name the producer",
        outcome="unknown",
    )


def table_full(limit: int) -> Busy:
    return Busy(
        f"this group has reached its limit of {limit} producers; reuse producer names and clients, "
        "or retry when idle producers have expired"
    )


def idle_us(epoch: int) -> int:
    """How long an idle producer is remembered. Epoch 0 means that it was never opened."""
    return PRODUCER_EXPIRES_US if epoch else UNNAMED_PRODUCER_EXPIRES_US


def out_of_order(header: Header, epoch: int | None, next_sequence: int) -> RaftqError | None:
    """The error for a bad epoch or a sequence gap, if any. `epoch` is None for an unknown producer."""
    where = f"on queue {header.queue}, partition {header.partition}"
    if header.sequence > SEQUENCE_MAX:
        return InvalidArgument(f"a sequence is at most {SEQUENCE_MAX}, not {header.sequence}")
    if epoch is None:
        if not header.epoch and not header.sequence:
            return None
        return SessionExpired(
            f"producer {header.producer} is not known {where} (any more), so whether its batch "
            f"{header.sequence} was published before cannot be said; open the producer anew",
            outcome="not_applied",
        )
    has_wrapped = 0 < epoch < header.epoch - EPOCH_MAX // 2
    if header.epoch < epoch or has_wrapped:
        return ProducerFenced(
            f"producer {header.producer} was opened anew {where}: epoch {header.epoch} is fenced by "
            f"{epoch}; this one must stop"
        )
    if header.epoch > epoch:
        return SessionExpired(
            f"producer {header.producer} was not opened with epoch {header.epoch} {where}; open it anew",
            outcome="not_applied",
        )
    if header.sequence > next_sequence:
        return SequenceGap(
            f"producer {header.producer} sent {header.sequence} {where}, but {next_sequence} is next; "
            "open the producer anew"
        )
    return None


def not_a_retry(header: Header, known: AssignedBatch | None) -> RaftqError:
    """The error for a batch with an old sequence that matches no remembered batch."""
    where = f"on queue {header.queue}, partition {header.partition}"
    if known is None:
        return SequenceGap(
            f"producer {header.producer} sent {header.sequence} {where} again, which is not the "
            f"beginning of one of its last {PRODUCER_WINDOW} batches; open the producer anew",
            outcome="unknown",
        )
    return InvalidArgument(
        f"producer {header.producer} sent another batch {where} under its old sequence "
        f"{header.sequence}; give every batch a sequence of its own"
    )
