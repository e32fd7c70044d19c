"""Reads and appends one flow's records in the journal, the log where workflows record their progress.

The key of a flow's records is its token, the last part of its job id. `TOKEN/STEP` is the key of a step's
results, so that following a flow reads none of them.

Rules:
1. An append names the key's version that the worker has read. Of two workers that both believe that they run
   a flow, one gets a `Conflict`, and so does a worker that has yet to see an abort.
2. An append names the id of the log that was checked. A later log of that name may lack the encryption.
3. A record that another worker could derive again is deferred: it shares the commit of the next append. Nothing
   may be sent or settled on the strength of a deferred record, because a crash or a `Conflict` drops it.
"""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

import msgspec

from raftq import QueueSummary
from raftq.base.limits import KIB, SECOND
from raftq.client import tracing
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.client.internal.state import outside_of
from raftq.errors import Conflict, InvalidArgument
from raftq.jobs.calls.borrowed_keys import opened, sealed_for
from raftq.jobs.calls.decoding import check_value_count
from raftq.jobs.calls.flows.plan import CALLS_MAX
from raftq.jobs.calls.flows.state import FlowState, JournalRecord, Sent, Succeeded
from raftq.jobs.calls.ids import JobId
from raftq.jobs.calls.job_logs import ApplicationInfo, find_application, lend_key
from raftq.jobs.calls.log_names import JOURNAL_LOG
from raftq.jobs.calls.own_queues import OwnQueues

_DEFERRED_BYTES_MAX: Final = 64 * KIB
"""More would take up the memory of a worker with many flows, and could make an append too large."""

_RECORD_VALUES_MAX: Final = 30 * CALLS_MAX
"""A record has the receipts of all calls at most, each with fewer values than this allows."""
_DECODER: Final[msgspec.json.Decoder[JournalRecord]] = msgspec.json.Decoder(JournalRecord)


class _Row(NamedTuple):
    key: bytes
    body: bytes


class FlowJournal:
    """One flow's journal. `state` includes the deferred records. Its methods raise `RaftqError`."""

    def __init__(self, client: BaseClient[Any], application: ApplicationInfo, log: QueueSummary, flow: JobId) -> None:
        self.client = client
        self.application = application  # Decides the names and the encryption of its logs.
        self.log = log
        self.flow = flow
        self.state = FlowState()
        self.queues = OwnQueues(client, application)  # Checks those that the flow's records name.
        self._key = _key(flow.token)
        self._version: int | None = None
        self._deferred: list[_Row] = []
        self.deferred_at: float | None = None
        """When the oldest of the deferred records was added, by the event loop's clock."""

    @classmethod
    async def open(cls, client: BaseClient[Any], flow: JobId, application: ApplicationInfo | None = None) -> Self:
        """Find the journal of a flow, and read it."""
        if application is None:
            application = await find_application(client, flow.queue)
        log = await client.get_queue(application.prefix + JOURNAL_LOG)
        journal = cls(client, application, log, flow)
        await journal.read()
        return journal

    async def read(self) -> None:
        with suppress(Conflict):
            await self.flush()
        self._deferred, self.deferred_at = [], None
        history = await self.client.read_key(self.log.name, self._key)
        state = FlowState()
        for message in history.messages:
            state.apply(decode_record(message), stored_at(message))
        self.state = state
        self._version = history.version

    async def is_outdated(self) -> bool:
        """Return whether another process has added a record. That costs less than a `read` of a long flow."""
        history = await self.client.read_key(self.log.name, self._key, limit=1, reverse=True)
        return history.version != self._version

    async def append(self, record: JournalRecord) -> None:
        """Add a record. Raises: Conflict if another was added since the last read."""
        await self._write([self._row_of(record)])
        self.state.apply(record, now(self.client))

    async def defer(
        self,
        record: Sent | Succeeded,
        *,
        step: int = 0,
        results: Mapping[int, bytes] | None = None,
        secret_of: Mapping[int, str | None] | None = None,
    ) -> None:
        """Add a record to the next append (rule 3), with the results of a step's jobs by member number.

        `secret_of` names, by member, an encrypted queue. A plain journal gets the result under that queue's key.
        """
        key = _results_key(self.flow.token, step)
        rows = []
        for member, result in (results or {}).items():
            body = b"%d\n%s" % (member, result)
            if secret_of and (queue := secret_of[member]):
                body = sealed_for(self.client, queue, body)
            rows.append(_Row(key, body))
        rows.append(self._row_of(record))
        if sum(len(row.body) for row in self._deferred + rows) > _DEFERRED_BYTES_MAX:
            await self.flush()
            await self._write(rows)
        else:
            if self.deferred_at is None:
                self.deferred_at = asyncio.get_running_loop().time()
            self._deferred += rows
        self.state.apply(record, now(self.client))

    async def flush(self) -> None:
        """Append the deferred records, if there are any. Raises: Conflict, as `append` does."""
        if self._deferred:
            await self._write([])

    def _row_of(self, record: JournalRecord) -> _Row:
        # The cleanup removes the records once the flow's message at this position is gone.
        plan_at = (self.flow.partition, self.flow.offset)
        return _Row(self._key, _encode(msgspec.structs.replace(record, plan_at=plan_at)))

    async def _write(self, rows: list[_Row]) -> None:
        """Append the deferred rows and these. After an error, rule 1 makes a second try safe."""
        if self.log.config.get("encrypted"):
            # Without a key of its own, the log uses another of the application's.
            lend_key(self.client, self.application, self.log.name)
        rows = self._deferred + rows
        receipts = await tracing.nested(  # The append gets no span of its own.
            lambda: self.client.append(
                self.log.name,
                [row.body for row in rows],
                keys=[row.key for row in rows],
                expected_versions={self._key: self._version},
                expected_queue_id=self.log.id,
            )
        )
        self._version = receipts[-1].version
        self._deferred, self.deferred_at = [], None


class StepResults(NamedTuple):
    """The stored results of a step, in the order of its members."""

    results: list[bytes]
    last_stored: tuple[int, float] | None
    """The offset and time of the newest. They differ if the step has run again, as after a restore."""


async def read_results(
    client: BaseClient[Any], log: str, token: str, step: int, *, only_last: bool = False
) -> StepResults:
    """Return the results of a step, or only the one that was stored last. Raises: RaftqError."""
    key = _results_key(token, step)
    history = await client.read_key(log, key, limit=1 if only_last else None, reverse=only_last)
    last = history.messages[-1] if history.messages else None
    results = {}
    for message in history.messages:
        member, _, result = opened(client, message.body).partition(b"\n")
        with suppress(ValueError):  # Another program has written it.
            results[int(member)] = result
    last_stored = None if last is None else (last.offset, stored_at(last))
    return StepResults([results[member] for member in sorted(results)], last_stored)


def decode_record(message: BaseMessage) -> JournalRecord:
    """Decode a record. Raises: InvalidArgument, because skipping one could repeat a step."""
    try:
        check_value_count(message.body, _RECORD_VALUES_MAX)
        return _DECODER.decode(message.body)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(
            f"the flow's journal has a record of a later release, or of another program: {error}"
        ) from None


def now(client: BaseClient[Any]) -> float:
    """Return this machine's time, in seconds since 1970."""
    return outside_of(client).clock.wall() / SECOND


def stored_at(message: BaseMessage) -> float:
    """Return when a record was appended, by the cluster's clock."""
    return message.source.log_time_us(message.offset) / SECOND


def records_key(key: bytes) -> bytes:
    """Return the key of the records of the flow to which any key of a journal belongs."""
    return key.partition(b"/")[0]


def _encode(record: JournalRecord) -> bytes:
    try:
        return msgspec.json.encode(record)
    # A name or an error has a lone surrogate, which no reader would take.
    except UnicodeEncodeError:
        text = json.dumps(msgspec.to_builtins(record), ensure_ascii=False)
        return text.encode(errors="replace")


def _key(token: str) -> bytes:
    return token.encode(errors="backslashreplace")


def _results_key(token: str, step: int) -> bytes:
    return b"%s/%d" % (_key(token), step)
