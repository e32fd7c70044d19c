"""Says what each stored message of a partition is, and which of them a read shows.

The kinds can be read from a partition's state, which a backup saves or a replay has reached.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property, reduce
from operator import or_
from typing import Final

import numpy as np
import pyarrow as pa

from raftq.base.batch import NO_DEDUP, key_digest
from raftq.broker.queue.administration.removal import withheld_below
from raftq.broker.queue.administration.skipped_offsets import skipped
from raftq.broker.queue.administration.undelivered import complete_from, queue_delays, recorded_kinds
from raftq.broker.queue.state.partition import Partition
from raftq.client.reading.absent_offsets import NO_OFFSETS, OffsetSet, united
from raftq.copies.backup.repository import SavedPiece
from raftq.errors import Corrupted
from raftq.spark.batch_arrays import optional_times


class Kind(StrEnum):
    """What a stored message is. If several apply, the last one counts."""

    MESSAGE = "message"
    """Consumers were given it, or will be, unless it expires or is dropped."""
    SUPERSEDED = "superseded"
    """`keep_last` has removed it from the cluster, and a log archive still has it."""
    UNKNOWN = "unknown"
    """It is settled, and its record is gone."""
    CANCELLED = "cancelled"
    DUPLICATE = "duplicate"
    REMOVED = "removed"
    """`keep_last` or `delete_key` has removed it. Only a log archive tells which."""
    ERASED = "erased"
    """`delete_key` has removed it."""
    SKIPPED = "skipped"
    """It is in history that a promotion, a restore or a recovery has given up."""
    UNCOMMITTED = "uncommitted"
    """The files do not show that a majority has stored it."""


_KINDS: Final = list(Kind)
_SHOWN: Final = (Kind.MESSAGE, Kind.SUPERSEDED)
_NAMES: Final = pa.array([kind.value for kind in _KINDS])
_IS_SHOWN: Final = np.array([kind in _SHOWN for kind in _KINDS])


def offset_set(ranges: Iterable[tuple[int, int]]) -> OffsetSet:
    """The union of ranges that may be unordered or empty."""
    return united(sorted((start, stop) for start, stop in ranges if start < stop))


@dataclass(frozen=True)
class PartitionKinds:
    """The kinds of one partition's messages. A message that is not listed is a `Kind.MESSAGE`.

    The methods judge a block: Arrow rows of the partition with `offset`, and with the `columns` too.
    """

    ranges: Mapping[Kind, OffsetSet] = field(default_factory=dict)
    start: int = 0
    """The source is complete from this offset on. Below it, only some messages are left."""
    retained_from: int = 0
    """Readers get nothing below this offset. Files have such messages until compaction removes them."""
    end: int | None = None
    """The end of the committed offsets; None if the source has no others."""
    erased_keys: Mapping[bytes, int] = field(default_factory=dict)
    """By key digest, the offset below which the key is erased, even if the cluster had dropped it by then."""
    unexplained: OffsetSet = NO_OFFSETS
    """Discarded below feature level 3, for a reason that is lost. Those with a dedup id count as duplicates."""
    lost: OffsetSet = NO_OFFSETS
    """The messages that a forced recovery gave up. Only a state tells them; a cluster's reader meets the gap."""
    delays: Sequence[tuple[int, int]] = ()
    """Each `delay` of the queue, in microseconds, after the offset at which it ends. The last one goes on."""

    def within(self, offsets: range) -> "PartitionKinds":
        """As much as a task needs that reads only these offsets."""
        return replace(self, ranges={kind: listed.overlapping(offsets) for kind, listed in self.ranges.items()})

    def offsets(self, kind: Kind) -> OffsetSet:
        """The offsets that are listed as this kind. `erased_keys`, `unexplained` and `end` add to them."""
        return self.ranges.get(kind, NO_OFFSETS)

    @cached_property
    def left_out(self) -> OffsetSet:
        """The listed offsets that a read does not show."""
        return reduce(or_, (offsets for kind, offsets in self.ranges.items() if kind not in _SHOWN), NO_OFFSETS)

    @property
    def columns(self) -> list[str]:
        """What a block needs besides `offset`."""
        return [name for name, is_used in (("key", self.erased_keys), ("dedup_hash", self.unexplained)) if is_used]

    def kinds(self, block: pa.RecordBatch) -> pa.Array:
        """The name of each row's kind."""
        return _NAMES.take(self._positions(block))

    def is_shown(self, block: pa.RecordBatch) -> np.ndarray:
        return np.asarray(_IS_SHOWN[self._positions(block)])

    def shown(self, block: pa.RecordBatch) -> pa.RecordBatch:
        """The rows that consumers were given."""
        is_shown = self.is_shown(block)
        return block if is_shown.all() else block.take(np.flatnonzero(is_shown))

    def with_queue_delay(self, block: pa.RecordBatch) -> pa.RecordBatch:
        """Complete the column `deliver_at` for messages that have no due time of their own. It needs `log_time`."""
        if not any(delay for _, delay in self.delays):
            return block
        stops, delays = np.array(self.delays, np.int64).T
        delay = delays[stops[:-1].searchsorted(block["offset"].to_numpy(), side="right")]
        log_times = block["log_time"].cast(pa.int64()).to_numpy()
        by_queue = optional_times(np.where(delay > 0, log_times + delay, 0))
        due = block["deliver_at"].fill_null(by_queue)
        return block.set_column(block.schema.get_field_index("deliver_at"), "deliver_at", due)

    def _positions(self, block: pa.RecordBatch) -> np.ndarray:
        """Each row's kind, as its position in `Kind`."""
        positions = np.zeros(len(block), np.int8)
        if not len(block):
            return positions

        def mark(kind: Kind, applies: np.ndarray) -> None:
            positions[applies] = np.maximum(positions[applies], _KINDS.index(kind))

        offsets = block["offset"].to_numpy()
        spanned = range(int(offsets.min()), int(offsets.max()) + 1)
        for kind, listed in self.ranges.items():
            if near := listed.overlapping(spanned):
                mark(kind, _are_in(near, offsets))
        if near := self.unexplained.overlapping(spanned):
            has_id = np.array([each not in {None, NO_DEDUP} for each in block["dedup_hash"].to_pylist()])
            mark(Kind.DUPLICATE, _are_in(near, offsets) & has_id & (positions == 0))
        if self.erased_keys:
            keys = block["key"].dictionary_encode(null_encoding="encode")
            digests = [key and key_digest(key) for key in keys.dictionary.to_pylist()]
            limits = np.array([self.erased_keys.get(digest, 0) for digest in digests], np.int64)
            mark(Kind.ERASED, offsets < limits[keys.indices.to_numpy()])
        if self.end is not None and self.end < spanned.stop:
            mark(Kind.UNCOMMITTED, offsets >= self.end)
        return positions


def _are_in(members: OffsetSet, offsets: np.ndarray) -> np.ndarray:
    # An offset is in one of the ranges if an odd number of their edges are not above it.
    edges = np.array(members.ranges, np.int64).ravel()
    return np.asarray(edges.searchsorted(offsets, side="right") % 2 == 1)


ALL_MESSAGES: Final = PartitionKinds()
QueueKinds = dict[tuple[int, int], PartitionKinds]
"""By queue id and partition."""
OnDamage = Callable[[Corrupted], None]
"""Gets the error if a damaged source cannot tell some kinds. If it returns, those count as messages."""


def fail(error: Corrupted) -> None:
    raise error


def kinds_of_queue(found: QueueKinds, queue_id: int) -> dict[int, PartitionKinds]:
    """The kinds of one queue, by partition."""
    return {number: kinds for (queue, number), kinds in found.items() if queue == queue_id}


def removal_kind(*, has_keep_last: bool) -> Kind:
    """The kind of the messages that a partition lists as removed, which it does without the reason."""
    return Kind.REMOVED if has_keep_last else Kind.ERASED


def saved_offsets(pieces: Iterable[SavedPiece]) -> OffsetSet:
    return offset_set(each for piece in pieces for each in piece.ranges)


def kinds_in_backup(partition: Partition, saved: OffsetSet, also_skipped: OffsetSet) -> PartitionKinds:
    """`saved` are the offsets of all of the partition's pieces."""
    unstored = saved.around(range(partition.bounds.readable_from, partition.next_offset))
    return kinds_in_state(partition, unstored=[(each.start, each.stop) for each in unstored], also_skipped=also_skipped)


def kinds_in_state(
    partition: Partition, *, unstored: Iterable[tuple[int, int]] = (), also_skipped: OffsetSet = NO_OFFSETS
) -> PartitionKinds:
    """`unstored` are the offsets that the source lacks. `also_skipped` are skipped ones that the state may not list."""
    bounds, config = partition.bounds, partition.config
    recorded = recorded_kinds(partition, 0, partition.next_offset)
    # `delete_key` does not record a settled message that readers no longer get.
    may_have_deleted = partition.is_opted_in and config.index_keys
    hidden_below = max(withheld_below(partition), bounds.floor if may_have_deleted else 0)
    hidden = list(partition.gone(bounds.released, hidden_below)) if bounds.released < hidden_below else []
    removed = (part for each in bounds.removed for part in partition.jumps.missing(*each))
    ranges = {
        Kind.UNKNOWN: offset_set([*recorded.unknown, *hidden]),
        Kind.CANCELLED: offset_set(recorded.cancelled),
        Kind.DUPLICATE: offset_set(recorded.duplicate),
        removal_kind(has_keep_last=bool(config.keep_last)): offset_set(removed),
        Kind.SKIPPED: offset_set([*skipped(partition), *partition.jumps]) | also_skipped,
    }
    given_up = ranges[Kind.SKIPPED] | offset_set(bounds.removed)
    lost = offset_set((part.start, part.stop) for each in bounds.lost for part in given_up.around(range(*each)))
    lacking = (part for each in (*unstored, *hidden) for part in also_skipped.around(range(*each)))
    return PartitionKinds(
        ranges={kind: offsets for kind, offsets in ranges.items() if offsets},
        start=complete_from(partition, bounds.readable_from, ((each.start, each.stop) for each in lacking)),
        retained_from=bounds.readable_from,
        end=partition.next_offset,
        unexplained=NO_OFFSETS if config.message_ttl_us else offset_set(recorded.unexplained),
        lost=lost,
        delays=queue_delays(partition),
    )
