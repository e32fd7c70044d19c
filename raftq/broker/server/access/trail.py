"""Writes the audit trail to `__audit` and usage counts to `__usage`, one JSON object per message.

Records wait in a bounded buffer and are published in the background, so a crash can lose the newest.
"""

import asyncio
import json
from collections import deque
from typing import Any, Final

from raftq.base import batch
from raftq.base.ids import PartitionNumber, ProducerId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.redaction import redact_all
from raftq.base.security.permissions import AUDIT_QUEUE, USAGE_QUEUE
from raftq.base.security.rate import FailureLimit
from raftq.base.wire import operations as ops
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.errors import QueueNotFound, RaftqError

_log = logger("raftq.server")

_BUFFERED_MAX: Final = 20_000
_BATCH_BYTES: Final = 256 * 1024
_RETRY_SECONDS: Final = 0.25
_DETAIL_CHARACTERS: Final = 1_000
_SUMMARIES_MAX: Final = 100
_FLUSH_US: Final = 5 * SECOND
_COUNTERS: Final = ("sent", "sent_bytes", "received", "received_bytes", "throttled")
SENT, RECEIVED, THROTTLED = 0, 2, 4  # Positions in `_COUNTERS`.


class SystemQueueWriter:
    """Publishes records to a system queue in the background, as an idempotent producer.

    Each record also has a unique `id`, because a producer can expire.
    """

    def __init__(self, context: NodeContext, calls: NodeCalls, queue: str) -> None:
        self._context = context
        self._calls = calls
        self._queue = queue
        self._records: deque[bytes] = deque()
        self._producer = self._sequence = self._dropped = 0
        self.is_idle = True

    def append(self, record: dict[str, Any]) -> None:
        if len(self._records) >= _BUFFERED_MAX:
            if not self._dropped:
                _log.error("system queue is unavailable; dropping records", queue=self._queue)
            self._dropped += 1
            return
        unique = self._context.environment.entropy.bits(96)
        record |= {"node": self._context.config.name, "id": f"{unique:024x}"}
        if self._dropped:
            record["dropped_before"], self._dropped = self._dropped, 0
        self._records.append(json.dumps(record, separators=(",", ":")).encode())
        if self.is_idle:
            self.is_idle = False
            self._calls.spawn(self._drain())

    async def _drain(self) -> None:
        while self._records:
            bodies, size = [], 0
            while self._records and size < _BATCH_BYTES:
                bodies.append(self._records.popleft())
                size += len(bodies[-1])
            await self._publish(bodies, self._context.environment.clock.wall())
        self.is_idle = True

    async def _publish(self, bodies: list[bytes], time: int) -> None:
        while True:
            self._producer = self._producer or self._context.environment.entropy.bits(64)
            try:
                data = batch.encode(
                    bodies,
                    queue=self._context.metadata.queue(self._queue).queue,
                    partition=PartitionNumber(0),
                    producer=ProducerId(self._producer),
                    sequence=self._sequence,
                    times=time,
                )
                publish = requests.Publish(requests.ACKS_QUORUM, 0, data)
                await self._calls.request(FrameKind.PUBLISH, *requests.encode_publish(publish))
                self._sequence += len(bodies)
                return
            except RaftqError as error:
                if not error.retriable and not isinstance(error, QueueNotFound):
                    self._producer = self._sequence = 0
                    time = self._context.environment.clock.wall()
            await asyncio.sleep(_RETRY_SECONDS)


class AuditTrail:
    """Records administrative actions and denials."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self.writer = SystemQueueWriter(context, calls, AUDIT_QUEUE)
        self._limit = FailureLimit(rate=1, burst=100)
        self._summaries: dict[tuple[str | None, str, str], int] = {}
        self._flush_at = 0

    def record(self, action: str, outcome: str = "ok", **fields: Any) -> None:
        time = self._context.environment.clock.wall() / SECOND
        known = redact_all({name: value for name, value in fields.items() if value})
        self.writer.append({"time": time, "action": action, "outcome": outcome, **known})

    def record_limited(self, source: str | None, action: str, outcome: str, **fields: Any) -> None:
        """Record what a client can cause at will. A flood is only counted, to preserve older records.

        `source` is the logged-in user; callers who are not logged in share one allowance.
        """
        key, now = (source, action, outcome), self._context.now()
        if not self._limit.wait(key, now):
            self._limit.failed(key, now)
            self.record(action, outcome, **fields)
            return
        if key not in self._summaries and len(self._summaries) >= _SUMMARIES_MAX:
            key = (None, action, outcome)
        self._summaries[key] = self._summaries.get(key, 0) + 1

    def tick(self, now: int) -> None:
        if now >= self._flush_at:
            self._flush_at = now + _FLUSH_US
            self.flush()

    def flush(self) -> None:
        summaries, self._summaries = self._summaries, {}
        for (user, action, outcome), count in summaries.items():
            self.record(action, outcome, user=user, count=count)


def details_of(fields: dict[str, Any]) -> dict[str, Any]:
    """The fields of an operation, without verifiers and deleted keys, and with long values cut."""
    details = {}
    hidden = {"do", "verifier"}
    if fields.get("do") == ops.DELETE_KEY.name:
        # The trail would outlast the deletion, and a key can be guessed from its hash.
        hidden |= {"key", "key_hash"}
    for name, value in fields.items():
        if name not in hidden and value is not None:
            text = json.dumps(value, default=lambda _: "<bytes>")
            is_short = len(text) <= _DETAIL_CHARACTERS
            details[name] = json.loads(text) if is_short else text[:_DETAIL_CHARACTERS] + "..."
    return details


class UsageMeter:
    """Counts by user, queue and minute. A minute has several records, which add up."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._wall = context.environment.clock.wall
        self.writer = SystemQueueWriter(context, calls, USAGE_QUEUE)
        self._counts: dict[tuple[str, str, int], list[int]] = {}
        self._flush_at = 0

    def add(self, user: str, queue: str, counter: int, count: int, size: int = 0) -> None:
        key = (user, queue, self._wall() // (60 * SECOND))
        counts = self._counts.get(key)
        if counts is None:
            counts = self._counts[key] = [0] * len(_COUNTERS)
        counts[counter] += count
        if size:
            counts[counter + 1] += size

    def tick(self, now: int) -> None:
        if now >= self._flush_at:
            self._flush_at = now + _FLUSH_US
            self.flush()

    def flush(self) -> None:
        counted, self._counts = self._counts, {}
        for (user, queue, minute), counts in counted.items():
            named = dict(zip(_COUNTERS, counts, strict=True))
            self.writer.append({"minute": minute * 60, "user": user, "queue": queue, **named})
