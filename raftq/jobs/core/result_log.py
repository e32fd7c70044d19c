"""Writes and reads the log that stores an application's job results, for `Jobs` and the Django backend.

The log is indexed by key. Each job has one key, under which every write adds a record.

Rules:
1. A worker repeats the write of a result until it succeeds, whatever the error, and only then settles the job.
   Giving up would lose the result, and failing the job would repeat work that is done.
2. Nothing of a job in an encrypted queue is written in the clear. An older, plain log gets its records under the
   queue's key, so that a stored job can finish.
3. An encrypted log without a key of its own takes that of the queues, but only if they all have the same.
   A choice among several could differ between processes, and leave a reader without the key.
4. A write counts only in a log that has been checked. The client follows a name to a new queue without an
   error, and an operator may have created one in which no reader can find a result.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from raftq import QueueSummary, Receipt
from raftq.base.backoff import Backoff
from raftq.base.coalescing import SingleFlight
from raftq.base.env import ambient
from raftq.base.text.display import escape
from raftq.base.text.shell_commands import queue_command
from raftq.client import tracing
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import Busy, InvalidArgument, MessageTooLarge, QueueNotFound, RaftqError
from raftq.jobs.calls.log_names import FLOWS_QUEUE
from raftq.jobs.calls.log_setup import accept_as_it_is, borrow_key, may_exist, opened, sealed_for
from raftq.jobs.core.app_settings import RESULTS_LOG
from raftq.jobs.core.log_access import CachedPermission
from raftq.jobs.core.task_queues import TaskQueues, provide_log
from raftq.worker.grants import check_may_send
from raftq.worker.worker_log import describe, log

_RETRY_SECONDS: Final = Backoff(first=0.05, limit=5.0)
_LOG_EVERY_SECONDS: Final = 60.0

Shorten = Callable[[MessageTooLarge], bytes]
"""Makes a small record in place of one that is too large."""


class ResultLog:
    """Creates, writes and reads the result log. A `queue_name` is that of the job's queue."""

    def __init__(
        self, client: BaseClient[Any], queues: TaskQueues, declared_sources: Callable[[], Iterable[str]] = tuple
    ) -> None:
        """`declared_sources` returns the names of all queues whose tasks are known to use the log."""
        self._declared_sources = declared_sources
        self._client = client
        self._queues = queues
        self._log: QueueSummary | None = None
        self._lookups = SingleFlight[QueueSummary]()
        self._logged_at = -math.inf
        self._permissions: dict[str, CachedPermission] = {}

    @property
    def name(self) -> str:
        return self._queues.settings.queue(RESULTS_LOG)

    async def provide(self, queue_names: Iterable[str]) -> QueueSummary:
        """Create the log if it is missing, and return it as it was last seen.

        Raises: RaftqError if it cannot take results.
        """
        return await self._provide(await self._encrypted_among(queue_names))

    async def encryption_problem(self, queue_names: Iterable[str]) -> str | None:
        """Like `provide`, but return what is wrong if the log is plain and one of these queues is not."""
        encrypted = await self._encrypted_among(queue_names)
        found = await self._provide(encrypted)
        if problem := result_log_problem(found, encrypted):
            self._log = None  # An operator may replace it.
            return f"the log of results, {found.name!r}, {problem}"
        return None

    async def _encrypted_among(self, queue_names: Iterable[str]) -> list[str]:
        # `summary` creates a missing queue, and caches it.
        queues = [await self._queues.summary(name) for name in queue_names if name != FLOWS_QUEUE]
        return [queue.name for queue in queues if queue.config.get("encrypted")]

    async def _provide(self, encrypted: list[str]) -> QueueSummary:
        settings = self._queues.settings
        found = self._log
        if found is None:
            look_up = partial(self._look_up, encrypted)
            found = await self._lookups.run(bool(encrypted), look_up, seconds=self._client.timeout)
        problem = result_log_problem(found, [])
        self._log = None if problem else found  # An operator may replace a log that is refused.
        if problem:
            raise InvalidArgument(f"the log of results, {found.name!r}, {problem}")
        if found.config.get("encrypted"):
            borrow_key(self._client, found.name, settings.queues_with_keys)  # Rule 3.
        accept_as_it_is(self._client, found)
        return found

    async def _look_up(self, encrypted_queues: list[str]) -> QueueSummary:
        settings = self._queues.settings
        prefix = settings.queue_prefix
        sources = [*encrypted_queues, *(prefix + name for name in self._declared_sources())]
        return await provide_log(self._client, prefix, RESULTS_LOG, settings.new_results_log, sources)

    def forget(self) -> None:
        """Drop the cached log, so that the next `provide` looks it up again."""
        self._log = None

    async def check_access(self) -> None:
        """Check that this client may write to the log. Raises: AccessDenied."""
        await check_may_send(self._client, self.name)

    async def write(self, queue_name: str, key: str, record: bytes, shorten: Shorten, *further: Shorten) -> None:
        """Return once a majority has stored the record, or its first short form that fits. Raises: RaftqError."""
        encrypted = await self._encrypted_among([queue_name])
        await self.write_as(encrypted[0] if encrypted else None, key, record, shorten, *further)

    async def write_as(
        self, secret_of: str | None, key: str, record: bytes, shorten: Shorten, *further: Shorten
    ) -> None:
        """Like `write`. `secret_of` names the encrypted queue whose data the record has, if there is one."""
        try:
            await self._append(secret_of, key, record)
        except MessageTooLarge as error:
            if further:
                await self.write_as(secret_of, key, shorten(error), *further)
            else:
                await self._append(secret_of, key, shorten(error))

    async def write_until_stored(self, queue_name: str, key: str, record: bytes, *shorten: Shorten) -> None:
        """Retry `write` with backoff until it succeeds, whatever the error (rule 1)."""
        for pause in _RETRY_SECONDS.pauses():
            try:
                await self.write(queue_name, key, record, *shorten)
            except RaftqError as error:
                self._log_failure(error)
                await asyncio.sleep(pause)
            else:
                return

    async def is_usable(self) -> bool:
        """Return whether the user may write to the log, and may create it if it is missing. Raises: RaftqError."""
        if not await self._permission("send").is_given():
            return False
        if self._log is not None or await self._permission("manage").is_given():
            return True
        return await may_exist(self._client, self.name)

    def _permission(self, name: str) -> CachedPermission:
        if name not in self._permissions:
            self._permissions[name] = CachedPermission(self._client, name, self.name)
        return self._permissions[name]

    async def write_if_possible(self, queue_name: str, key: str, record: bytes) -> None:
        """Try once to write a record that no task has asked for, so that it must not hold up its job for long."""
        try:
            if await self.is_usable():
                await self.write(queue_name, key, record, lambda _: record)
        except RaftqError as error:
            if self._is_log_due():
                log.warning("the outcomes of late jobs are not stored: %s", escape(describe(error)))

    async def _append(self, secret_of: str | None, key: str, record: bytes) -> None:
        try:
            await self._append_once(secret_of, key, record)
        except QueueNotFound:  # The second try creates the log again.
            await self._append_once(secret_of, key, record)

    async def _append_once(self, secret_of: str | None, key: str, record: bytes) -> None:
        encrypted = [secret_of] if secret_of else []
        checked = await self._provide(encrypted)
        if secret_of and not checked.config.get("encrypted"):  # Rule 2.
            record = sealed_for(self._client, secret_of, record)
        send = partial(self._send, checked.name, _key_bytes(key), record)
        try:
            receipt = await tracing.nested(send)  # Its span would belong to no trace.
        except RaftqError:
            self._log = None  # It may have been deleted.
            raise
        if receipt.queue_id != checked.id:  # Rule 4.
            self._log = None
            replacement = await self._provide(encrypted)
            if receipt.queue_id != replacement.id:
                raise Busy(f"the log of results, {checked.name!r}, was replaced during the write")

    async def _send(self, name: str, key: bytes, record: bytes) -> Receipt:
        try:
            return await self._client.send(name, record, key=key, acks="quorum")
        except MessageTooLarge:
            # The client remembers the limit, which may have been raised. A new producer looks it up.
            async with self._client.producer(name) as producer:
                return await producer.send(record, key=key, acks="quorum")

    def _log_failure(self, error: RaftqError) -> None:
        if self._is_log_due():
            report = log.warning if error.retriable else log.error
            report("finished jobs wait until their results are stored: %s", escape(describe(error)))

    def _is_log_due(self) -> bool:
        if ambient.monotonic_seconds() - self._logged_at < _LOG_EVERY_SECONDS:
            return False
        self._logged_at = ambient.monotonic_seconds()
        return True

    async def read(self, key: str) -> list[bytes]:
        """Return the key's records, oldest first. Raises: RaftqError."""
        try:
            history = await self._client.read_key(self.name, _key_bytes(key))
        except QueueNotFound:  # No result has been stored yet.
            return []
        return [opened(self._client, message.body) for message in history.messages]


def result_log_problem(results: QueueSummary, encrypted_queues: list[str]) -> str | None:
    """Return why the log cannot store results and what to do, or None if it can."""
    if not results.config.get("index_keys"):
        return "lacks index_keys; delete it, or use another queue_prefix"
    if results.config.get("keep_last"):  # A job's records can arrive in any order.
        return (
            "has keep_last, which would remove results; remove that with "
            f"`{queue_command('update', results.name, '--keep-last', '0')}`"
        )
    if encrypted_queues and not results.config.get("encrypted"):
        return (
            f"was created without encryption, but the queue {encrypted_queues[0]!r} is encrypted; "
            "delete that log, or use another queue_prefix"
        )
    return None


def _key_bytes(key: str) -> bytes:
    """Encode a key. It comes from a message's JSON, which can contain lone surrogates."""
    return key.encode(errors="backslashreplace")
