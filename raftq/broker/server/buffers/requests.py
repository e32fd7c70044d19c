"""Limits the memory of a node's requests. A body counts from its first byte read until the response.

A request that does not fit is refused with Busy as soon as its header has arrived, and the rest of it is
discarded. Leaving it in the socket instead would hold up the acks and pings behind it, and its sender
could not know whether it will be applied.

Rules:

1. Small requests have a quarter of the memory to themselves, so bulk sends cannot starve them.
2. A large request always fits if it is the only one. Otherwise a small budget would refuse the largest
   messages for ever.
3. An unfinished request counts with the memory that it occupies, not with the length that it announces.
   Otherwise a few headers without bodies would take everything.
4. An unfinished request that has stalled is refused when another needs its memory.
5. A large request leaves as much free as it takes, up to a quarter. Otherwise slow uploads of the largest
   messages would have every medium one refused.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.wire.frames import FrameKind
from raftq.errors import Busy

SMALL_REQUEST_BYTES: Final = 16 * KIB
STALL_US: Final = 3 * SECOND
"""An upload has stalled once nothing has arrived for this long."""

_EXEMPT_BYTES_MAX: Final[dict[int, int]] = {FrameKind.SETTLE: 512 * KIB, FrameKind.CONTROL: 64 * KIB}
"""More than any valid ack, nack or extension. Those of leases are CONTROL requests."""


def is_exempt(kind: int, size: int) -> bool:
    """Whether a request is read whatever memory is in use: it is small, or it settles messages."""
    return size <= _EXEMPT_BYTES_MAX.get(kind, SMALL_REQUEST_BYTES)


class RequestMemory:
    """One node's memory for requests."""

    def __init__(self, node: str, limit: int, now: Callable[[], int]) -> None:
        self.limit = limit
        self.refused = 0
        """The number of requests that did not fit."""
        self._node = node
        self._now = now
        self._small_limit = limit // 4
        self._large_limit = limit - self._small_limit
        self._small_bytes = 0
        self._large_bytes = 0
        self._uploads = OrderedDict["RequestUpload", int]()
        """The unfinished requests with the time of their last progress, the oldest first."""

    @property
    def used(self) -> int:
        return self._small_bytes + self._large_bytes

    def has_room(self, size: int) -> bool:
        """Whether a request of this size would be admitted now."""
        if size <= SMALL_REQUEST_BYTES:
            return self._small_bytes + size <= self._small_limit
        needed = size + min(size, self._large_limit // 4)
        while self._large_bytes and self._large_bytes + needed > self._large_limit:
            if not self._refuse_stalled_upload():
                return False
        return True

    def take(self, size: int) -> None:
        """Count a complete request until `free`. Raises: Busy if it does not fit."""
        if not self.has_room(size):
            raise self.refusal()
        if size <= SMALL_REQUEST_BYTES:
            self._small_bytes += size
        else:
            self._large_bytes += size

    def free(self, size: int) -> None:
        if size <= SMALL_REQUEST_BYTES:
            self._small_bytes -= size
        else:
            self._large_bytes -= size

    def refusal(self) -> Busy:
        """Count a request that did not fit, and return its error."""
        self.refused += 1
        return self.shortage()

    def shortage(self) -> Busy:
        return Busy(
            f"the buffer memory of node {self._node} is full: requests may take "
            f"{self.limit / MIB:.3g} MiB; send more slowly, or raise --buffer-memory",
            retry_after=0.05,
        )

    def upload_advanced(self, upload: "RequestUpload", *, length: int, occupied: int) -> None:
        """More of a large request of `length` bytes has arrived. It is refused if it no longer fits."""
        self.upload_ended(upload)
        if not self.has_room(length):
            upload.refuse(self.refusal())
            return
        upload.occupied = occupied
        self._large_bytes += occupied
        self._uploads[upload] = self._now()

    def upload_ended(self, upload: "RequestUpload") -> None:
        """Stop counting an upload, because its request is complete or its connection is gone."""
        self._uploads.pop(upload, None)
        self._large_bytes -= upload.occupied
        upload.occupied = 0

    def _refuse_stalled_upload(self) -> bool:
        """Refuse the upload that has been stalled longest, and return whether there was one."""
        if not self._uploads:
            return False
        upload, advanced_at = next(iter(self._uploads.items()))
        if self._now() - advanced_at < STALL_US:
            return False
        self.upload_ended(upload)
        upload.refuse(self.refusal())
        return True


class RequestUpload:
    """The unfinished request of one connection. `refuse` responds to it, and discards its rest."""

    __slots__ = ("occupied", "refuse")

    def __init__(self, refuse: Callable[[Busy], None]) -> None:
        self.refuse = refuse
        self.occupied = 0
