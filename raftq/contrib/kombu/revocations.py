"""Keeps Celery's revocations in a log queue, for workers that did not get the broadcast.

Celery remembers them only in running workers, for three hours, while a task with a countdown may
wait in the cluster through any number of deployments. A stored revocation applies only to messages
that were published before it, so a task id can be used again.

No clock orders two queues for certain: a group's log time can be days ahead, and a sender's clock can be wrong.
The senders' clocks decide. Log time can also revoke, but only within the three hours in which a running worker
would discard the task anyway.
"""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

from kombu import serialization
from kombu.exceptions import KombuError

from raftq import AsyncClient, Message, Reader
from raftq.base.limits import MIB
from raftq.base.redaction import printable
from raftq.contrib.kombu.logger import log
from raftq.errors import AccessDenied, OffsetOutOfRange, QueueExists, QueueNotFound, RaftqError

KEPT_MAX: Final = 50_000
"""As many as a Celery worker keeps."""
REFRESH_SECONDS: Final = 60.0
_RETAIN_BYTES: Final = 16 * MIB
_IDS_PER_RECORD: Final = 1_000
_CELERY_REMEMBERS_SECONDS: Final = 3 * 3600


class _SendTime(NamedTuple):
    """When a task or a revocation was sent, by its sender's clock and by its group's."""

    timestamp: float
    log_time_us: int

    @classmethod
    def of(cls, message: Message) -> Self:
        return cls(timestamp=message.timestamp, log_time_us=message.source.log_time_us(message.offset))


def revoked_by(message: Mapping[str, Any]) -> list[str]:
    """The task ids that an outgoing control command revokes on all workers."""
    with suppress(KombuError):
        kind = message["content_type"]
        command = serialization.loads(message["body"], kind, message["content_encoding"], accept=[kind])
        match command:
            case {"method": "revoke", "arguments": {"task_id": ids}} if not (
                command.get("destination") or command.get("pattern")
            ):
                return [str(each) for each in (ids if isinstance(ids, (list, tuple)) else [ids])]
    return []


class Revocations:
    """One connection's view of the log queue `name`. Only `covers` is for other threads."""

    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self._name = name
        self._times: dict[str, _SendTime] = {}
        """Task id -> the time of its latest revocation."""
        self._reader: Reader[Message] | None = None
        self._task: asyncio.Task[None] | None = None

    def covers(self, task_id: str, message: Message) -> bool:
        if (revoked := self._times.get(task_id)) is None:
            return False
        sent = _SendTime.of(message)
        allowance = _CELERY_REMEMBERS_SECONDS if sent.log_time_us <= revoked.log_time_us else 0
        return sent.timestamp <= revoked.timestamp + allowance

    async def add(self, ids: list[str]) -> None:
        starts = range(0, len(ids), _IDS_PER_RECORD)
        records = [json.dumps(ids[start : start + _IDS_PER_RECORD]).encode() for start in starts]
        try:
            try:
                await self._client.send_many(self._name, records)
            except QueueNotFound:
                with suppress(QueueExists):
                    await self._client.create_queue(self._name, retain_bytes=_RETAIN_BYTES, protected=True)
                await self._client.send_many(self._name, records)
        except AccessDenied as error:
            log.warning("only running workers learn of a revocation: %s", printable(error))

    async def follow(self) -> None:
        """Read the log, and keep reading it in the background."""
        if self._task is None:
            await self._read()
            self._task = asyncio.create_task(self._refresh())

    async def _refresh(self) -> None:
        while True:
            await asyncio.sleep(REFRESH_SECONDS)
            with suppress(RaftqError):
                await self._read()

    async def _read(self) -> None:
        self._reader = self._reader or self._client.reader(self._name, follow=False)
        try:
            async for record in self._reader:
                with suppress(ValueError, TypeError):  # A stray message must not stop a worker.
                    for task_id in json.loads(record.body):
                        self._times[task_id] = _SendTime.of(record)
        except QueueNotFound, AccessDenied, OffsetOutOfRange:
            self._reader = None
        if len(self._times) > KEPT_MAX:
            self._times = dict(sorted(self._times.items(), key=lambda item: item[1].log_time_us)[-KEPT_MAX:])
