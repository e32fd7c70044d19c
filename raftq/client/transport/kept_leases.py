"""Keeps the reply to a request that also leased foreign letters, for a retry with the same id.

A group may forget a request once the last of its leases has ended, and that one can be a foreign
letter's. A retry would then miss the other messages, which would stay hidden until their timeout.
"""

from typing import Final, NamedTuple

from raftq.env import Clock
from raftq.ids import GroupId, QueueId
from raftq.limits import MIB, SECOND
from raftq.wire import operations as ops

_RETRY_US: Final = 300 * SECOND
_BYTES_MAX: Final = 16 * MIB
_REQUESTS_MAX: Final = 1_000


class LeaseRequest(NamedTuple):
    """Identifies a request and its retries."""

    group: GroupId
    queue: QueueId
    subscription: str
    request_id: str


class _Kept(NamedTuple):
    reply: ops.Leased
    until: int


class KeptLeases:
    """The most recent such replies of one client."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._kept: dict[LeaseRequest, _Kept] = {}
        """Oldest first."""
        self._bytes = 0

    def keep(self, request: LeaseRequest, reply: ops.Leased) -> None:
        self.forget(request)
        self._kept[request] = _Kept(reply, self._clock.monotonic() + _RETRY_US)
        self._bytes += len(reply["delivered"])
        while self._bytes > _BYTES_MAX or len(self._kept) > _REQUESTS_MAX:
            self.forget(next(iter(self._kept)))

    def find(self, request: LeaseRequest) -> ops.Leased | None:
        while self._kept and next(iter(self._kept.values())).until <= self._clock.monotonic():
            self.forget(next(iter(self._kept)))
        kept = self._kept.get(request)
        return None if kept is None else kept.reply

    def forget(self, request: LeaseRequest) -> None:
        if kept := self._kept.pop(request, None):
            self._bytes -= len(kept.reply["delivered"])
