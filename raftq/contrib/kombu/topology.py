"""Stores kombu's exchanges and bindings in a raftq log queue that all processes replay.

A record is a JSON list: an operation and its arguments. Every lookup first reads the log to its
end, so a binding applies to all later publishes. A checkpoint holds the tables as of an offset,
and a cursor (a stored read position) marks that offset, so a new connection never replays the whole log.

The log can lose records, as when its group is abandoned. Each connection then records again what it knew:
kombu does not repeat a declaration, so messages would be dropped as unroutable for good.

`DeferringTopology` lets a Celery worker start while the cluster's disks are full, since consuming the backlog is what
frees them.
"""

import asyncio
import json
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from raftq import AsyncClient, Message, Reader
from raftq.base.limits import MIB
from raftq.base.redaction import printable
from raftq.base.task_groups import finish_all
from raftq.contrib.kombu.logger import log
from raftq.contrib.kombu.mapping import is_generated, topic_matches
from raftq.errors import AccessDenied, OffsetOutOfRange, QueueExists, QueueNotFound, RaftqError

BUILT_IN: Final = {"amq.direct": "direct", "amq.topic": "topic", "amq.fanout": "fanout"}
"""The exchanges that need no declaration, and their types."""
CHECKPOINT_RECORDS: Final = 500
_RETAIN_BYTES: Final = 256 * MIB
_SLOW_WRITE_SECONDS: Final = 1.0
"""How long a write takes before a full disk is suspected."""

_POLL_SECONDS: Final = 1.0
"""How often a full disk is looked at."""


@dataclass
class RoutingTables:
    """The result of applying the records in order."""

    exchanges: dict[str, str] = field(default_factory=dict)
    """Name -> type."""
    bindings: dict[str, list[list[str]]] = field(default_factory=dict)
    """Exchange -> pairs of routing key and queue."""
    leases: dict[str, float] = field(default_factory=dict)
    """Temporary queue -> when it expires, in seconds since 1970. Only `last_release.py` writes these."""

    def apply(self, record: list[Any]) -> None:
        match record:
            case ["exchange", name, kind]:
                self.exchanges.setdefault(name, kind)
            case ["delete_exchange", name]:
                self.exchanges.pop(name, None)
                self.bindings.pop(name, None)
                self.bindings.pop(alternate_of(name), None)
            case ["bind", exchange, key, queue] if not self.is_bound(exchange, key, queue):
                self.bindings.setdefault(exchange, []).append([key, queue])
            case ["unbind", exchange, key, queue] if self.is_bound(exchange, key, queue):
                self.bindings[exchange].remove([key, queue])
            case ["lease", queue, None]:
                self.leases.pop(queue, None)
            case ["lease", queue, until]:
                self.leases[queue] = until
            case ["delete_queue", queue]:  # As stored by releases up to 0.9.0.
                self.leases.pop(queue, None)
                for pairs in self.bindings.values():
                    pairs[:] = [pair for pair in pairs if pair[1] != queue]

    def after(self, records: Iterable[list[Any]]) -> "RoutingTables":
        """Return a copy to which these records are applied."""
        bindings = {exchange: list(pairs) for exchange, pairs in self.bindings.items()}
        changed = RoutingTables(dict(self.exchanges), bindings, dict(self.leases))
        for record in records:
            changed.apply(record)
        return changed

    def is_changed_by(self, record: list[Any]) -> bool:
        return self.after([record]) != self

    def records(self, queues: Container[str] | None = None) -> Iterator[list[Any]]:
        """Yield the records that build these tables, or only what routes to `queues`."""
        for queue, until in self.leases.items():
            if queues is None or queue in queues:
                yield ["lease", queue, until]
        for exchange, kind in self.exchanges.items():
            pairs = [pair for pair in self.bindings.get(exchange, ()) if queues is None or pair[1] in queues]
            if pairs or queues is None:
                yield ["exchange", exchange, kind]
                yield from (["bind", exchange, *pair] for pair in pairs)
                if (alternate := self.alternate(exchange)) is not None:
                    yield ["bind", alternate_of(exchange), alternate, ""]

    def has_exchange(self, exchange: str) -> bool:
        return not exchange or exchange in self.exchanges or exchange in BUILT_IN or bool(self.bindings.get(exchange))

    def alternate(self, exchange: str) -> str | None:
        return next((name for name, _ in self.bindings.get(alternate_of(exchange), ())), None)

    def bindings_of(self, queue: str) -> list[tuple[str, str]]:
        """The exchanges and routing keys by which the queue is bound."""
        return [(exchange, key) for exchange, pairs in self.bindings.items() for key, each in pairs if each == queue]

    def is_bound(self, exchange: str, key: str, queue: str) -> bool:
        return [key, queue] in self.bindings.get(exchange, ())

    def route(self, exchange: str, key: str, deleted: Container[str] = ()) -> set[str]:
        """Return the matching queues of the exchange, or else of its alternate exchanges, apart from `deleted`."""
        tried = set()
        while exchange not in tried:
            if not exchange:
                return set() if key in deleted else {key}
            tried.add(exchange)
            kind = self.exchanges.get(exchange)
            if queues := {
                queue
                for pattern, queue in self.bindings.get(exchange, ())
                if queue not in deleted
                if pattern == key or kind == "fanout" or (kind == "topic" and topic_matches(pattern, key))
            }:
                return queues
            if (alternate := self.alternate(exchange)) is not None:
                exchange = alternate
        return set()


def alternate_of(exchange: str) -> str:
    """The entry in `bindings` that names an alternate exchange."""
    return f"\0alternate:{exchange}"


class Topology:
    """One connection's copy of the tables in the log queue. `declared` has the connection's queues."""

    def __init__(self, client: AsyncClient, stored_name: Callable[[str], str], declared: Container[str]) -> None:
        self._client = client
        self._stored_name = stored_name
        self._name = stored_name("kombu.topology")
        self._declared = declared
        self._lock = asyncio.Lock()
        self._reader: Reader[Message] | None = None
        self._tables = RoutingTables()
        self._checkpoint: int | None = None
        self._first_offset: int | None = None
        self._unapplied: dict[int, Any] = {}
        """By offset, the records of a read that has not reached the end."""
        self._maybe_lost: RoutingTables | None = None
        """The tables from before a gap in the log, with the later records applied, until they are recorded again."""

    async def read(self) -> RoutingTables:
        """Return the tables with every change that was acknowledged before this call."""
        async with self._lock:
            await self._refresh()
            return self._tables

    async def write(self, *record: object) -> None:
        """Append a record, unless it would leave the tables as they are."""
        await self._write(record)

    async def write_unless_full(self, *record: object) -> bool:
        """Return whether the record is written. The client itself would wait for space until its timeout."""
        writing = asyncio.create_task(self._write(record))
        try:
            await asyncio.wait([writing], timeout=_SLOW_WRITE_SECONDS)
            if not writing.done() and await self.is_disk_full():
                return False
            await writing
        finally:
            writing.cancel()
        return True

    async def _write(self, record: tuple[object, ...]) -> None:
        async with self._lock:
            reader = await self._refresh()
            if not self._tables.is_changed_by(list(record)):
                return
            end = reader.next_offset or 0
            if end - (self._checkpoint or self._first_offset or 0) >= CHECKPOINT_RECORDS:
                await self._append("checkpoint", end, vars(self._tables))
                await reader.commit()
                bound = {queue for pairs in self._tables.bindings.values() for _, queue in pairs}
                # The cluster knows no bindings, so those of each crashed process would stay for good.
                generated = filter(is_generated, bound)
                await finish_all(self._unbind_if_gone(each, self._tables, self._append) for each in generated)
        await self._append(*record)

    async def unbind_deleted(self, queue: str) -> bool:
        """Remove the bindings of a deleted queue, unless it has been declared again. Return whether it is gone."""
        return await self._unbind_if_gone(queue, await self.read(), self.write)

    async def _unbind_if_gone(self, queue: str, tables: RoutingTables, write: Callable[..., Awaitable[None]]) -> bool:
        if await self._exists(queue):
            return False
        if not (bindings := tables.bindings_of(queue)):
            return True
        await finish_all(write("unbind", exchange, key, queue) for exchange, key in bindings)
        if not await self._exists(queue):
            return True
        # Whoever has declared it meanwhile may have found its bindings in place, and recorded none.
        await finish_all(write("bind", exchange, key, queue) for exchange, key in bindings)
        return False

    async def _exists(self, queue: str) -> bool:
        try:
            with suppress(AccessDenied):
                await self._client.get_queue(self._stored_name(queue))
        except QueueNotFound:
            return False
        return True

    async def is_disk_full(self) -> bool:
        """Whether a full disk refuses the log's records."""
        with suppress(QueueNotFound, AccessDenied):
            return any(reason.code == "disk_full" for reason in await self._client.why(self._name))
        return False

    async def _append(self, *record: object) -> None:
        await self._client.send(self._name, json.dumps(record).encode())

    async def _refresh(self) -> Reader[Message]:
        try:
            reader = await self._read_to_end()
        except (OffsetOutOfRange, QueueNotFound) as error:
            self._maybe_lost = self._maybe_lost or self._tables
            self._start_over()
            if isinstance(error, QueueNotFound):
                await self._create()
            reader = await self._read_to_end()
        if self._maybe_lost is not None:
            await self._record_again(self._maybe_lost)
            self._maybe_lost = None
            await self._read_to_end()
        return reader

    async def _record_again(self, earlier: RoutingTables) -> None:
        # With a checkpoint, the gap may be mere retention, in which others have removed their bindings.
        records = earlier.records(None if self._checkpoint is None else self._declared)
        if missing := [json.dumps(record).encode() for record in records if self._tables.is_changed_by(record)]:
            await self._client.send_many(self._name, missing)

    def _start_over(self) -> None:
        self._reader = None
        self._tables = RoutingTables()
        self._checkpoint = None
        self._first_offset = None
        self._unapplied = {}

    async def _create(self) -> None:
        with suppress(QueueExists):
            await self._client.create_queue(
                self._name, retain_bytes=_RETAIN_BYTES, max_message_bytes=16 * MIB, protected=True
            )

    async def _read_to_end(self) -> Reader[Message]:
        # The reader outlasts an outage. A new one would not notice that the log has lost records meanwhile.
        reader = self._reader = self._reader or self._client.reader(
            self._name, partition=0, cursor="checkpoint", follow=False
        )
        async for each in reader:
            self._unapplied[each.offset] = _parse(each.body)
        records, self._unapplied = self._unapplied, {}
        start = min(records, default=0)
        if self._first_offset is None:  # After an abandoned group, an empty log can begin at a high offset.
            self._first_offset = min(records, default=reader.next_offset)
        for record in records.values():
            match record:
                case ["checkpoint", offset, tables]:
                    self._checkpoint = max(self._checkpoint or 0, offset)
                    if offset >= start:
                        start, self._tables = offset, RoutingTables(**tables)
        for offset, record in records.items():
            if offset >= start:
                self._tables.apply(record)
                if self._maybe_lost is not None:
                    self._maybe_lost.apply(record)
        return reader


def _parse(body: bytes) -> Any:
    with suppress(ValueError):  # A stray message must not break every connection.
        return json.loads(body)
    return []


class DeferringTopology(Topology):
    """A topology that keeps the records which a full disk refuses, and writes them in order once there is space.

    A starting worker records its control queue in the topology log, and a full disk refuses that like any message.
    The records wait here instead, and apply to this connection alone until they are written.
    """

    def __init__(self, client: AsyncClient, stored_name: Callable[[str], str], declared: Container[str]) -> None:
        super().__init__(client, stored_name, declared)
        self._deferred: deque[list[Any]] = deque()
        self._catching_up: asyncio.Task[None] | None = None

    async def read(self) -> RoutingTables:
        deferred = list(self._deferred)  # One that is written during the read may not be part of it.
        tables = await super().read()
        return tables.after(deferred) if deferred else tables

    async def write(self, *record: object) -> None:
        if not self._deferred and await self.write_unless_full(*record):
            return
        if (await self.read()).is_changed_by(list(record)):
            self._deferred.append(list(record))
            if self._catching_up is None or self._catching_up.done():
                log.warning("the cluster's disk is full; new bindings and remote control wait until it has space")
                self._catching_up = asyncio.create_task(self._write_deferred())

    async def _write_deferred(self) -> None:
        while self._deferred:
            try:
                if await self.is_disk_full() or not await self.write_unless_full(*self._deferred[0]):
                    await asyncio.sleep(_POLL_SECONDS)
                    continue
            except RaftqError as error:
                if error.retriable:
                    await asyncio.sleep(_POLL_SECONDS)
                    continue
                log.warning("cannot record a declaration: %s", printable(error))
            self._deferred.popleft()
