"""Caches the responses to some `lease` requests, so that a retry with the same request id gets the same messages.

A lease is an SQS-style delivery. Normally the Raft group remembers the request, but it may forget it once the
last of its leases has ended. The client itself ends the leases of foreign messages: dead letters that were
returned to another subscription (`raftq.base.batch.returned`). A retry could then miss the request's other messages,
which would stay hidden until their timeout. So the client keeps each response that included a foreign message.
"""

from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import MIB, SECOND
from raftq.base.wire import operations as ops

_RETRY_US: Final = 300 * SECOND
_BYTES_MAX: Final = 16 * MIB
_REQUESTS_MAX: Final = 1_000


class LeaseRequest(NamedTuple):
    """Identifies a lease request and its retries."""

    group: GroupId
    queue: QueueId
    subscription: str
    request_id: str


class _CachedResponse(NamedTuple):
    reply: ops.Leased
    until: int


class KeptLeases:
    """One client's cache of lease responses, bounded in count, bytes and age."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._kept: dict[LeaseRequest, _CachedResponse] = {}
        """Oldest first."""
        self._bytes = 0

    def keep(self, request: LeaseRequest, reply: ops.Leased) -> None:
        self.forget(request)
        self._kept[request] = _CachedResponse(reply, self._clock.monotonic() + _RETRY_US)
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
