"""Removes the journal records of ended flows, as a background task of each worker.

A flow is a workflow of jobs, and the journal is the log that records its progress. A flow's records are deleted
once its message can no longer run, not even after a redrive, and `results_ttl` has passed since the last one.
The queue is asked about the message, because no worker sees a flow being cancelled or purged.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final

from raftq.base.endings import FORMER_DEAD_LETTERS
from raftq.base.task_groups import at_most
from raftq.base.text.display import escape
from raftq.client.internal.requests import BaseClient
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.jobs.calls.flows.journal import decode_record, now, records_key, stored_at
from raftq.jobs.calls.log_names import FLOWS_QUEUE, JOURNAL_LOG
from raftq.jobs.core.settings import Settings
from raftq.jobs.outcomes import UNFINISHED
from raftq.worker.logs import describe, log

_PASS_SECONDS_MAX: Final = 3_600.0
_PASSES_PER_RETENTION: Final = 4
_KEYS_PER_PAGE: Final = 1_000
_KEYS_AT_ONCE: Final = 16


class JournalCleanup:
    """Periodically deletes the records of ended flows. Several workers may do so at once without harm."""

    def __init__(self, client: BaseClient[Any], settings: Settings) -> None:
        self._client = client
        self._journal = settings.queue(JOURNAL_LOG)
        self._flows = settings.queue(FLOWS_QUEUE)
        self._seconds = settings.results_ttl

    async def run(self) -> None:
        """Make a pass now and then, until it is cancelled."""
        while True:
            try:
                await self.remove_ended()
            except RaftqError as error:
                if not error.retriable and not isinstance(error, QueueNotFound):
                    log.warning("cannot remove old journals of flows: %s", escape(describe(error)))
            await asyncio.sleep(min(self._seconds / _PASSES_PER_RETENTION, _PASS_SECONDS_MAX))

    async def remove_ended(self) -> None:
        """Scan the records that are old enough, and delete the keys of ended flows. Raises: RaftqError."""
        user = await self._client.whoami()
        if not user.may("receive", self._journal) or not user.may("send", self._flows):
            return
        if not user.may("manage", self._journal):
            log.warning(
                "this worker cannot remove the journals of ended flows; unless another does, grant it manage on %r",
                self._journal,
            )
            return
        newest = now(self._client) - self._seconds
        keys: dict[bytes, None] = {}
        reader = self._client.reader(self._journal, start="earliest", follow=False)
        try:
            async for message in reader:
                if stored_at(message) > newest:
                    break
                if message.key:
                    keys[message.key] = None
                if len(keys) >= _KEYS_PER_PAGE:
                    await self._remove_page(keys, newest)
        finally:
            await reader.close()
        await self._remove_page(keys, newest)

    async def _remove_page(self, keys: dict[bytes, None], newest: float) -> None:
        await at_most(_KEYS_AT_ONCE, (self._remove_if_ended(key, newest) for key in keys))
        keys.clear()

    async def _remove_if_ended(self, key: bytes, newest: float) -> None:
        with suppress(InvalidArgument):  # Another program or a later release has written it.
            history = await self._client.read_key(self._journal, records_key(key), limit=1, reverse=True)
            for last in history.messages:
                if stored_at(last) > newest or await self._can_run(decode_record(last).plan_at):
                    return
            await self._client.delete_key(self._journal, key)

    async def _can_run(self, position: tuple[int, int]) -> bool:
        """Return whether the flow at this position can still run. A missing queue raises: it may be restored."""
        [status] = await self._client.message_status(self._flows, [position])
        is_dead_letter = status.state == "dead" and status.reason not in FORMER_DEAD_LETTERS
        return is_dead_letter or status.state in UNFINISHED
