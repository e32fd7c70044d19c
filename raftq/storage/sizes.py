"""Segment sizes and free-space thresholds of a log."""

from dataclasses import dataclass

from raftq.limits import (
    AUDIT_BYTES_PER_PARTITION,
    DISK_PRESSED_BYTES,
    DISK_RESERVE_BYTES,
    SEGMENT_BYTES_FIRST,
    SEGMENT_BYTES_MAX,
)


@dataclass(frozen=True, slots=True)
class Sizes:
    """Per-log overrides of the defaults in `raftq.limits`."""

    segment_bytes_first: int = SEGMENT_BYTES_FIRST
    segment_bytes_max: int = SEGMENT_BYTES_MAX
    reserve_bytes: int = DISK_RESERVE_BYTES
    pressed_bytes: int = DISK_PRESSED_BYTES
    audit_bytes: int = AUDIT_BYTES_PER_PARTITION


DEFAULT_SIZES = Sizes()
