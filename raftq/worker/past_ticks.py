"""Looks in a queue for ticks (scheduled times) that the record of their schedule does not have.

Their sender has crashed before it could record them, or has run without a record: in release 0.9.0, or below
feature level 10. Only what the user's grants allow is searched. Times are microseconds since 1970.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftq import AsyncClient, AsyncFederatedClient
from raftq.base.coalescing import SingleFlight
from raftq.base.limits import SECOND
from raftq.base.reserved_names import SCHEDULE_HEADER
from raftq.base.schedule_records import ScheduleRecord, Tick
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.errors import AccessDenied, InvalidQueueName, QueueNotFound
from raftq.federation.internal.part_requests import on_available_parts
from raftq.worker import legacy
from raftq.worker.schedule import Schedule

_TICKS_LOOKED_UP: Final = 8
_MESSAGES_MAX: Final = 2_000
"""The most that one scan reads of a partition."""


@dataclass
class Scan:
    """The newest tick of each schedule among some messages. If it `is_complete`, no message was left out."""

    ticks: dict[str, Tick] = field(default_factory=dict)
    is_complete: bool = True

    def note(self, message: BaseMessage) -> bool:
        """Take a tick from its headers, which are never encrypted. Returns False: the body is not needed."""
        name, due_at = message.headers.get(SCHEDULE_HEADER), round(message.timestamp * SECOND)
        if isinstance(name, str) and (name not in self.ticks or self.ticks[name].due_at < due_at):
            position = message.partition, message.offset
            self.ticks[name] = Tick(due_at, message.queue, due_at, is_sent=True, position=position)
        return False


class PastTicks:
    """One search. Schedules that start together share its scans. Its methods raise `RaftqError`."""

    def __init__(self, client: AsyncClient | AsyncFederatedClient) -> None:
        self._client = client
        self._scans = SingleFlight[Scan]()
        self._notes = SingleFlight[dict[str, ScheduleRecord]]()

    async def newest(self, schedule: Schedule, now: int) -> Tick | None:
        """Return the newest tick of the schedule that its queue shows."""
        recent = [schedule.timing.latest_tick(now)]
        while len(recent) < _TICKS_LOOKED_UP:
            recent.append(schedule.timing.latest_tick(recent[-1] - 1))
        found = [await self.look_up(schedule, schedule.queue, recent)]
        for since in (None, *recent[:2]):
            found.append((await self.scan(schedule.queue, since)).ticks.get(schedule.name))
        return max((each for each in found if each and each.due_at <= now), key=lambda each: each.due_at, default=None)

    async def look_up(self, schedule: Schedule, queue: str, ticks: Sequence[int]) -> Tick | None:
        """Return the first of these ticks whose dedup id the queue knows."""
        clusters = await self._clusters("send", queue)
        for due_at in ticks:
            dedup_id = schedule.dedup_id(due_at)
            for cluster in clusters:
                with suppress(QueueNotFound):
                    find = ControlRequests(cluster).find_original
                    if found := await find(queue, key=schedule.key, dedup_id=dedup_id, compares_key=False):
                        position = found.position.partition, found.position.offset
                        return Tick(due_at, queue, due_at, is_sent=True, position=position)
        return None

    async def scan(self, queue: str, since: int | None) -> Scan:
        """Read the first messages that were stored from `since` on, or else the newest ones."""
        return await self._scans.run((queue, since), partial(self._scan, queue, since), seconds=self._client.timeout)

    async def _scan(self, queue: str, since: int | None) -> Scan:
        clusters = await self._clusters("receive", queue)
        scan = Scan(is_complete=bool(clusters) and isinstance(self._client, AsyncClient))
        for cluster in clusters:
            with suppress(QueueNotFound):
                messages = await MessageWalker.open(cluster, queue, only=scan.note)
                for partition in range(messages.partitions):
                    if since is None:
                        offsets = await messages.retained(partition, newest=_MESSAGES_MAX)
                    else:
                        offsets = await messages.retained(partition, since=since / SECOND)
                    first_retained = (await messages.retained(partition)).start
                    may_be_truncated = 0 < offsets.start <= first_retained
                    scan.is_complete &= not may_be_truncated and len(offsets) <= _MESSAGES_MAX
                    offsets = offsets[:_MESSAGES_MAX]
                    rows = [MessageStateRange(offsets.start, offsets.stop, "unknown")] if offsets else []
                    async for _ in messages.read(partition, rows):
                        pass  # `note` sees each message.
        return scan

    async def noted_at(self, schedule: Schedule) -> int | None:
        """Return when a worker of 0.9.0 has last noted that it sends the schedule, to any queue."""
        application, client = schedule.application, self._client
        if application is None or not isinstance(client, AsyncClient):
            return None
        with suppress(QueueNotFound, InvalidQueueName, AccessDenied):
            if await self._clusters("receive", application + legacy.NOTES_LOG):
                read = partial(legacy.noted_schedules, client, application)
                noted = await self._notes.run(application, read, seconds=client.timeout)
                return noted[schedule.name].since if schedule.name in noted else None
        return None

    async def _clusters(self, permission: str, queue: str) -> list[AsyncClient]:
        """Return the clusters in which the user has this grant. A denied request would count towards alerts."""
        granted: list[AsyncClient] = []

        async def check(cluster: AsyncClient) -> None:
            if (await cluster.whoami()).may(permission, queue):
                granted.append(cluster)

        if isinstance(self._client, AsyncClient):
            await check(self._client)
        else:
            with suppress(QueueNotFound, AccessDenied):
                await on_available_parts(self._client, queue, check)
        return granted
