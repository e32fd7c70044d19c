"""Reads and appends one flow's records in the journal, the log where workflows record their progress.

The key of a flow's records is its token, the last part of its job id. `TOKEN/STEP` is the key of a step's
results, so that following a flow reads none of them.

Rules:
1. An append names the key's version that the worker has read. Of two workers that both believe that they run
   a flow, one gets a `Conflict`, and so does a worker that has yet to see an abort.
2. An append names the id of the log that was checked. A later log of that name may lack the encryption.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, Self

import msgspec

from raftq.calls.decoding import check_value_count
from raftq.calls.flows.plan import CALLS_MAX
from raftq.calls.flows.state import FlowState, JournalRecord
from raftq.calls.ids import JobId
from raftq.calls.job_logs import ApplicationInfo, find_application, lend_key
from raftq.calls.log_names import JOURNAL_LOG
from raftq.calls.ownership import OwnerLookup
from raftq.client import tracing
from raftq.client.client import BaseClient
from raftq.client.message import BaseMessage
from raftq.client.ports import SECOND_US
from raftq.client.results import QueueSummary
from raftq.errors import InvalidArgument

_RECORD_VALUES_MAX: Final = 30 * CALLS_MAX
"""A record has the receipts of all calls at most, each with fewer values than this allows."""
_DECODER: Final[msgspec.json.Decoder[JournalRecord]] = msgspec.json.Decoder(JournalRecord)


class FlowJournal:
    """One flow's journal, with the `state` as it was last read or written. Its methods raise `RaftqError`."""

    def __init__(
        self, client: BaseClient[Any], application: ApplicationInfo, log: QueueSummary, flow: JobId
    ) -> None:
        self.client = client
        self.application = application  # Decides the names and the encryption of its logs.
        self.log = log
        self.flow = flow
        self.state = FlowState()
        self.owners = OwnerLookup(client)  # Checks the queues that the flow's records name.
        self._key = _key(flow.token)
        self._version: int | None = None

    @classmethod
    async def open(
        cls, client: BaseClient[Any], flow: JobId, application: ApplicationInfo | None = None
    ) -> Self:
        """Find the journal of a flow, and read it."""
        if application is None:
            application = await find_application(client, flow.queue)
        log = await client.get_queue(application.prefix + JOURNAL_LOG)
        journal = cls(client, application, log, flow)
        await journal.read()
        return journal

    async def read(self) -> None:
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
        await self.append_results(record, step=0, results={})

    async def append_results(
        self, record: JournalRecord, *, step: int, results: Mapping[int, bytes]
    ) -> None:
        """Add a record, and with it the results of some of a step's jobs, by member number."""
        if self.log.config.get("encrypted"):
            # Without a key of its own, the log uses another of the application's.
            lend_key(self.client, self.application, self.log.name)
        # The cleanup removes the records once the flow's message at this position is gone.
        plan_at = (self.flow.partition, self.flow.offset)
        record = msgspec.structs.replace(record, plan_at=plan_at)
        bodies = [b"%d\n%s" % pair for pair in results.items()]
        keys = [_results_key(self.flow.token, step)] * len(bodies)
        receipts = await tracing.nested(  # The append gets no span of its own.
            lambda: self.client.append(
                self.log.name,
                [*bodies, _encode(record)],
                keys=[*keys, self._key],
                expected_versions={self._key: self._version},
                expected_queue_id=self.log.id,
            )
        )
        self._version = receipts[-1].version
        self.state.apply(record, now(self.client))


async def read_results(client: BaseClient[Any], log: str, token: str, step: int) -> list[bytes]:
    """Return the stored results of a step, in the order of its members. Raises: RaftqError."""
    history = await client.read_key(log, _results_key(token, step))
    results = {}
    for message in history.messages:
        member, _, result = message.body.partition(b"\n")
        with suppress(ValueError):  # Another program has written it.
            results[int(member)] = result
    return [results[member] for member in sorted(results)]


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
    return client._router.outside.clock.wall() / SECOND_US  # noqa: SLF001 - the simulator replaces it.


def stored_at(message: BaseMessage) -> float:
    """Return when a record was appended, by the cluster's clock."""
    return message.source.log_time_us(message.offset) / SECOND_US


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
