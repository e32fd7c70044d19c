"""Readers of one log that keep their positions: in memory, in a database of their own, or in a cursor.

Rules:

1. A reader gets every surviving message once, in the order of its partition.
2. It gets one error for each partition in which it has read a lost message, and none in the surviving history.
3. An open reader of a lost queue raises QueueNotFound, even if another queue now has its name.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from raftq.client.client import AsyncClient
from raftq.client.consuming.reader import Reader
from raftq.client.message import Message
from raftq.client.options import Start
from raftq.errors import OffsetOutOfRange, QueueNotFound
from raftq.sim.copies.positions.record import PositionRecord, RecordedPartition
from raftq.sim.copies.record import Findings

_CURSOR: Final = "indexer"
_IDLE_SECONDS: Final = 1.0
_PATIENCE_SECONDS: Final = 20
"""How long a reader that follows may take to reach a message that it lacks."""
_ERRORS_MAX: Final = 5


@dataclass
class _Reading:
    """What a reader has got until it reached the end."""

    bodies: list[bytes] = field(default_factory=list)
    errors: list[OffsetOutOfRange] = field(default_factory=list)


class PartitionIndexer:
    """Reads one partition, and stores its position where no restore reaches it.

    With `keeps_reader` it stays open between two readings, and with `follows` it also fetches ahead meanwhile.
    """

    def __init__(
        self, name: str, number: int, record: PositionRecord, findings: Findings, *, keeps_reader: bool, follows: bool
    ) -> None:
        self._name = name
        self._number = number
        self._record = record
        self._findings = findings
        self._keeps_reader = keeps_reader
        self._follows = follows
        self._reader: Reader[Message] | None = None
        self._serial = 0
        """That of the queue on which the reader was opened."""
        self._position: int | None = None
        self._era: int | None = None
        """The partition's era at the last reading."""
        self._seen: set[bytes] = set()
        self._has_fetched_ahead = follows
        self._last: bytes | None = None
        """The last body that it has read since its last error."""

    @property
    def _partition(self) -> RecordedPartition:
        return self._record.present[self._name].partitions[self._number]

    @property
    def _surviving(self) -> list[bytes]:
        return [each.body for each in self._partition.messages]

    @property
    def _unread(self) -> list[bytes]:
        return [body for body in self._surviving if body not in self._seen]

    def _is_lost(self, body: bytes | None) -> bool:
        return body is not None and body not in self._surviving

    @property
    def _is_in_lost_era(self) -> bool:
        """If so, even a position before the era's first message may be lost."""
        return self._era is not None and self._era not in self._partition.eras

    async def close(self) -> None:
        """End the program. Its stored position stays."""
        if self._reader is not None:
            await self._reader.close()
            self._reader = None

    async def forget_lost(self) -> None:
        """Drop what no guarantee covers after a restore of the directories without `raftq cluster restored`."""
        if self._name not in self._record.present or self._is_in_lost_era or self._is_lost(self._last):
            await self.close()
            self._position = self._era = self._last = None
            self._seen.clear()
        elif self._has_fetched_ahead:
            await self.close()

    async def take_one(self) -> None:
        """Stop after one message, so that the reader keeps others that it has fetched."""
        if self._reader is None or self._name not in self._record.present:
            return
        if self._era != self._partition.eras[-1] or not self._unread:
            return
        message = await anext(aiter(self._reader))
        self._last = bytes(message.body)
        if self._last != self._unread[0]:
            self._findings.report("reader skips", f"{self._last!r} comes in place of {self._unread[0]!r}")
        self._seen.add(self._last)
        self._position = self._reader.positions[self._number]
        self._has_fetched_ahead = True

    async def catch_up(self, client: AsyncClient) -> None:
        queue = self._record.present.get(self._name)
        if self._reader is not None and (queue is None or queue.serial != self._serial):
            await self._expect_no_queue(self._reader)
        if queue is None:
            return
        if self._reader is None:
            self._serial = queue.serial
            start: Start = "earliest" if self._position is None else self._position
            self._reader = client.reader(
                self._name, partition=self._number, start=start, follow=self._follows, reconnect=self._follows
            )
        reading = _Reading()
        await self._read(self._reader, reading, awaited=self._unread)
        self._check(reading)
        self._position = self._reader.positions[self._number]
        self._era = self._partition.eras[-1]
        self._has_fetched_ahead = self._follows
        if not self._keeps_reader:
            await self.close()

    async def _expect_no_queue(self, reader: Reader[Message]) -> None:
        self._findings.count("readers of a lost queue")
        with suppress(QueueNotFound):
            reading = _Reading()
            await self._read(reader, reading, awaited=[b"the error"])
            self._findings.report("wrong queue", f"a reader of the lost {self._name} goes on with {reading}")
        await self.close()

    async def _read(self, reader: Reader[Message], reading: _Reading, awaited: list[bytes]) -> None:
        """Read to the end. A reader that follows is there if it is idle, and has the last awaited body."""

        def seconds() -> float:
            is_complete = not awaited or awaited[-1] in reading.bodies
            return _IDLE_SECONDS if self._follows and is_complete else _PATIENCE_SECONDS

        aiter(reader)  # Begins a pass.
        while len(reading.errors) < _ERRORS_MAX:
            try:
                message = await asyncio.wait_for(anext(reader), seconds())
                reading.bodies.append(bytes(message.body))
            except OffsetOutOfRange as error:
                reading.errors.append(error)
            except StopAsyncIteration, TimeoutError:
                return

    def _check(self, reading: _Reading) -> None:
        where = f"a reader of {self._name}/{self._number} from {self._position}"
        # A reader that follows can still hand out what it had fetched before the loss.
        new = [body for body in reading.bodies if not (self._follows and self._is_lost(body))]
        has_read_lost = self._is_lost(self._last) or new != reading.bodies
        if new != self._unread:
            self._findings.report("reader skips", f"{where} gets {new} in place of {self._unread}")
        errors = [each.reason for each in reading.errors]
        if has_read_lost:
            self._findings.count("readers in a lost time")
            if errors != ["lost_history"]:
                self._findings.report("loss not raised once", f"{where} gets {reading.errors}")
        elif errors and not (self._is_in_lost_era and errors == ["lost_history"]):
            self._findings.report("needless error", f"{where} gets {reading.errors}")
        self._seen.update(self._surviving)
        if new or errors:
            self._last = new[-1] if new else None


async def read_from_cursor(client: AsyncClient, name: str, record: PositionRecord, findings: Findings) -> None:
    """Read all partitions of a log from its cursor, which goes back with the cluster, and commit."""
    async with client.reader(name, partition="all", cursor=_CURSOR, follow=False) as reader:
        messages = [each async for each in reader]
        await reader.commit()
    for number, partition in enumerate(record.present[name].partitions):
        found = _bodies(each for each in messages if each.partition == number)
        expected = [each.body for each in partition.messages[partition.cursor :]]
        if found != expected:
            findings.report("wrong cursor", f"{name}/{number} has {found} in place of {expected}")
        record.update(name, number, replace(partition, cursor=len(partition.messages)))


def _bodies(messages: Iterable[Message]) -> list[bytes]:
    return [bytes(each.body) for each in messages]
