"""Simulates one direction of a slow link between two hosts, which all their connections share.

A connection puts one segment on the link at a time, so connections alternate and share the bandwidth
equally. TCP's slow start and packet loss are not modelled.
"""

from raftq.sim.environment.loop import MICROS

PACKET_BYTES = 1_448
SEGMENTS_PER_SECOND = 50
"""Bytes arrive in steps of a fiftieth of a second. Smaller steps would cost more real time."""


class SimSlowLink:
    """A link with a bandwidth and a one-way delay. A connection has at most `buffer_bytes` unacknowledged."""

    def __init__(self, *, delay_us: int, bytes_per_second: int, buffer_bytes: int) -> None:
        self.delay_us = delay_us
        self.buffer_bytes = buffer_bytes
        self.segment_bytes = max(PACKET_BYTES, bytes_per_second // SEGMENTS_PER_SECOND)
        self._bytes_per_second = bytes_per_second
        self._free_at = 0

    def reserve(self, length: int, now: int) -> int:
        """Queue `length` bytes, and return the time at which the last of them has left."""
        self._free_at = max(self._free_at, now) + length * MICROS // self._bytes_per_second
        return self._free_at
