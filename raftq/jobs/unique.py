"""Lets a waiting job absorb later calls with the same `unique` value.

The log of results holds a token for each value. A call is sent with the newest token as its dedup
id, so the queue makes one job of all such calls. A sender that finds this job no longer waiting
replaces the token, and sends again. Workers take no part.

Rules:
1. A token locks nothing. One without a job, as after a sender's crash, is used by the next call.
   If the log forgets a token or the queue its id, there is one job more, and never one fewer.
2. A job absorbs a call only if it starts after the call has begun; otherwise it may have read old
   data. Either it is seen waiting, or its token is newer than the call. So two sends always suffice.
3. A token is replaced on the condition that it is still the newest, so racing senders make one job.
4. A token serves for half of the queue's `message_ttl`. Otherwise a job could absorb a call just before
   it expires.
5. A token notes which arguments its first call had, and serves only while the task takes those. Otherwise a
   job from before a deploy, which no worker can run, would absorb the calls that fit.
"""

import json
import time
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftq.calls.format import Call, encode
from raftq.client.client import BaseClient
from raftq.client.ports import SECOND_US
from raftq.client.producing.receipts import Receipt
from raftq.errors import Conflict, QueueNotFound
from raftq.failures import UNKNOWN_TASK
from raftq.jobs.core.arguments import misfit_before_call
from raftq.jobs.core.queues import Outgoing, TaskQueues
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.definitions import Registry

_SHAPE_BYTES_MAX: Final = 4_096


class Sent(NamedTuple):
    """A confirmed call, as it was sent."""

    outgoing: Outgoing
    receipt: Receipt


class _Token(NamedTuple):
    """A value's newest token, if it has one, and the version of its key in the log."""

    text: str | None
    version: int | None
    written_at: float = 0.0
    shape: str = ""


def _shape_of(call: Call) -> str:
    """The number of its positional arguments and the names of the others, or "" if they are too many."""
    shape = json.dumps([len(call.args), list(call.kwargs)])
    return shape if len(shape) <= _SHAPE_BYTES_MAX else ""


class UniqueSender:
    """Sends calls that have a `unique` value."""

    def __init__(
        self, client: BaseClient[Any], queues: TaskQueues, results: ResultLog, tasks: Registry
    ) -> None:
        self._tasks = tasks
        self._client = client
        self._queues = queues
        self._results = results

    async def send(self, outgoing: Outgoing) -> Sent:
        """Raises: RaftqError."""
        try:
            return await self._send(outgoing)
        except QueueNotFound:  # The second try creates the log again.
            self._results.forget()
        return await self._send(outgoing)

    async def _send(self, outgoing: Outgoing) -> Sent:
        await self._results.provide([outgoing.queue_name])
        key = f"unique:{outgoing.unique}".encode()
        token = await self._read(key)
        if (
            token.text is not None
            and self._still_fits(token, outgoing.call.task)
            and not await self._is_too_old(token, outgoing.queue_name)
        ):
            sent = await self._send_with(outgoing, token.text)
            if not sent.receipt.duplicate or await self._will_start(sent):
                return sent
        return await self._send_with(outgoing, await self._replace(key, token, outgoing.call))

    async def _read(self, key: bytes) -> _Token:
        history = await self._client.read_key(self._results.name, key, limit=1, reverse=True)
        if not history.messages:
            return _Token(None, history.version)
        newest = history.messages[0]
        text, _, shape = newest.body.decode().partition(" ")
        return _Token(text, history.version, newest.timestamp, shape)

    def _still_fits(self, token: _Token, task_name: str) -> bool:
        """Apply rule 5. The sender of a remote task cannot tell."""
        task = self._tasks.get(task_name)
        if task is None or not token.shape:
            return True
        positional, names = json.loads(token.shape)
        call = Call(task=task_name, args=[None] * positional, kwargs=dict.fromkeys(names))
        return misfit_before_call(task, call, may_lack_arguments=False) is None

    async def _is_too_old(self, token: _Token, queue_name: str) -> bool:
        """Apply rule 4."""
        queue = await self._queues.summary(queue_name)
        ttl: float = (queue.config.get("message_ttl_us") or 0) / SECOND_US
        return ttl > 0 and time.time() - token.written_at > ttl / 2

    async def _replace(self, key: bytes, old: _Token, call: Call) -> str:
        """Return a token that was written after `old` was read: the call's id, or another sender's."""
        proposal = call.id
        assert proposal is not None
        newest = old
        while newest.text is None or newest.text == old.text:
            try:
                await self._client.append(
                    self._results.name,
                    [f"{proposal} {_shape_of(call)}".encode()],
                    keys=key,
                    expected_versions={key: newest.version},
                )
            except Conflict:
                newest = await self._read(key)
            else:
                return proposal
        return newest.text

    async def _send_with(self, outgoing: Outgoing, token: str) -> Sent:
        call = replace(outgoing.call, dedup_id=token)
        outgoing = outgoing._replace(call=call, body=encode(call), dedup_id=token)
        return Sent(outgoing, await self._queues.send(outgoing))

    async def _will_start(self, sent: Sent) -> bool:
        """Whether the job waits, and has an attempt left.

        A job whose last attempt has died with its worker waits only to be dead-lettered. It has more
        deliveries than its task's limit. A remote task's limit is unknown, and counts as 1.
        A job that waits for a newer worker may be a call of an older version, which never runs.
        """
        queue = self._queues.settings.queue(sent.outgoing.queue_name)
        [status] = await self._client.message_status(queue, sent.receipt)
        if status.error.startswith(UNKNOWN_TASK):
            return False
        task = self._tasks.get(sent.outgoing.call.task)
        limit = 1 if task is None else task.options.delivery_limit
        may_be_spent = limit is not None and status.delivery_count > limit
        return status.state in {"ready", "delayed"} and not may_be_spent
