"""The segment sizes and free-space thresholds of a replica's log. Tests and the simulator lower them."""

from dataclasses import dataclass

from raftq.base.limits import (
    AUDIT_BYTES_PER_PARTITION,
    DISK_PRESSED_BYTES,
    DISK_RESERVE_BYTES,
    SEGMENT_BYTES_FIRST,
    SEGMENT_BYTES_MAX,
)


@dataclass(frozen=True, slots=True)
class Sizes:
    """Per-log overrides of the defaults in `raftq.base.limits`."""

    segment_bytes_first: int = SEGMENT_BYTES_FIRST
    segment_bytes_max: int = SEGMENT_BYTES_MAX
    """Segments double in size from `segment_bytes_first` up to this."""
    reserve_bytes: int = DISK_RESERVE_BYTES
    """With less free space, new messages are refused, but acks are still written."""
    pressed_bytes: int = DISK_PRESSED_BYTES
    """With less free space, settled messages are compacted whatever their audit retention."""
    audit_bytes: int = AUDIT_BYTES_PER_PARTITION
    """Of each partition, only the newest this many bytes are retained for audits."""


DEFAULT_SIZES = Sizes()
