"""Lets a producer declare a gap in its sequence numbers before a batch, without being opened again.

A mirror, which copies a queue to another cluster, needs this: its sequence numbers are its source's offsets, and
a source with `keep_last` can lack every other offset.

Rules:
1. The batch is admitted only if its sequence minus the gap is the producer's next sequence. So it names the end
   of its predecessor, and cannot pass a batch that was lost in flight or refused.
2. The gap is appended to the proposal's placeholder header (its stamp), which admission replaces. So it never
   enters the log. Apply takes a producer's next sequence from its last batch, so every release replays the entry
   alike.
"""

from typing import Final

from raftq.base.batch import STAMP_BYTES, Header
from raftq.broker.queue.state.producers import SEQUENCE_MAX
from raftq.errors import InvalidArgument

_GAP_BYTES: Final = 8


def with_gap(stamp: bytes, batch: Header, gap: int) -> bytes:
    """Return the header that proposes `batch` after a gap. Raises: InvalidArgument."""
    if not batch.producer:
        raise InvalidArgument("a batch without a producer has no sequence; send it without a gap")
    if batch.sequence > SEQUENCE_MAX:
        raise InvalidArgument(f"a sequence is at most {SEQUENCE_MAX}, not {batch.sequence}")
    if gap > batch.sequence:
        raise InvalidArgument(f"the gap before sequence {batch.sequence} is at most that number, not {gap}")
    return stamp + gap.to_bytes(_GAP_BYTES, "little")


def declared_gap(header: bytes) -> int:
    """Return the gap in the header of a proposed publish; 0 if it has none."""
    return int.from_bytes(header[STAMP_BYTES:], "little")
