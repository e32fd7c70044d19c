"""Implements `unique=`: a call is coalesced into a waiting job with the same value, which *absorbs* the call.

The result log stores a *token* for each value: the dedup id of the latest job with that value, plus facts about its
call. A token's body is its text and the layout of its call's arguments, and all else is in headers. A call is sent with
the newest token as its dedup id, so the queue makes one job of all such calls. A sender that finds this job no longer
waiting adds a token, and sends again. Workers take no part. `coalescing_rules.py` decides whether a job's due time,
priority and key (its `terms`) suit a call.

Rules:
1. A token is not a lock. A token without a job, as after a sender's crash, is used by the next call.
   If the log forgets a token or the queue its id, there is one job more, and never one fewer.
2. A job absorbs a call only if it starts after the call has begun; otherwise it may have read old
   data. Either it is seen waiting, or its token is newer than the call.
3. A token is added on the condition that there is no newer one, so racing senders make one job.
4. Under a `message_ttl`, a job must have half the time to start that the call's own job would have.
   Otherwise it could absorb a call just before it expires.
5. A token records its call's arguments and their types, and is used only while the task accepts those.
   Otherwise a job from before a deploy, which no worker can run, would absorb the calls that fit.
6. If one message key can have several unique values, they share the key's tokens, which then show its newest job.
7. A sender may not have imported the other tasks with keys, so it looks for them in the messages behind the job.
   If it may not read those, or they are too many, the job absorbs nothing, and the call makes the key's newest job.
8. An aborted job can wait for a while, as after its worker's crash. It absorbs nothing.
9. The calls of a batch take each step together. A call that meets another sender's new token, or an unsuitable
   job, starts over by itself. That is safe after any step, as after a sender's crash (rule 1).
10. A token's key and headers are not encrypted. So the value of a call in an encrypted queue is hashed with the queue's
    key, or a reader without it could guess a short one. Senders with different first keys each make a job.
"""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raftq import MessageStatus, QueueSummary, Receipt
from raftq.base.call_errors import after_effect
from raftq.base.env import ambient
from raftq.base.jumps import Jumps
from raftq.base.limits import MIB, SECOND
from raftq.base.reserved_names import (
    UNIQUE_NAMES_HEADER,
    UNIQUE_PARAMETERS_HEADER,
    UNIQUE_TERMS_HEADER,
    UNIQUE_TYPES_HEADER,
)
from raftq.base.task_groups import together
from raftq.base.worker_errors import UNKNOWN_TASK
from raftq.client.internal.client_state import keyring_of
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.stored_messages import StoredBodies
from raftq.errors import AccessDenied, Conflict, InvalidArgument, QueueNotFound, RaftqError
from raftq.jobs.calls.aborts import abort_log
from raftq.jobs.calls.format import (
    Call,
    MalformedTask,
    argument_names,
    decode,
    encode,
    other_parameters,
    scoped_dedup_id,
)
from raftq.jobs.calls.job_summary import MessageLocation
from raftq.jobs.coalescing_rules import (
    JOBS_COMPARED_MAX,
    QueueRules,
    UniqueCallProperties,
    choose_job,
    has_been_run_early,
    is_in_time,
    may_be_overtaking,
)
from raftq.jobs.core.app_settings import application_with
from raftq.jobs.core.call_verdicts import judge_call
from raftq.jobs.core.log_access import CachedPermission, may_read
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.task_queues import OutgoingCall, TaskQueues, is_ordered_by_key
from raftq.jobs.definitions import TaskDefinition, TaskRegistry
from raftq.worker.grants import CheckedGrants, NeededGrant

_LAYOUT_BYTES_MAX: Final = 4_096

_RACES_MAX: Final = 3
"""After losing this often to calls with other terms, a sender adds its token without a condition."""

_SEARCHED_MESSAGES_MAX: Final = 10_000
_SEARCHED_BYTES_MAX: Final = 4 * MIB
"""How much of a partition one call may read in search of other tasks (rule 7)."""

_BLOCKED_SHARE: Final = 0.9
"""Replaces the half of rule 4 for a job that an earlier job of its key may block for any time."""

_TOLERANCE_SECONDS: Final = 0.1
"""The sender's clock and the cluster's can differ, and a queue rounds its times."""


class UniqueToken(NamedTuple):
    """The dedup id of a unique job, and what is known of the call that has made the job."""

    text: str
    written_at: float
    layout: str
    """JSON with the number of positional arguments and the names of the others; "" if they are too many."""
    terms: UniqueCallProperties | None
    """None if the sender has not noted them."""
    types: str
    """A digest of the arguments' annotations; "" for plain JSON, or if the sender did not note them."""
    argument_names: tuple[str, ...]
    """The names of the first positional arguments, if the sender has noted them."""
    parameter_digests: tuple[str, ...]
    """The call's `other_parameters`. They are digests, because headers are not encrypted."""

    def fits(self, task: TaskDefinition, new_call: Call) -> bool:
        """Return whether this version of the task could run the token's job."""
        if task.is_remote:
            return not _has_classes(new_call) or self.types == _types_of(new_call, task)
        if not self.layout:
            return not _has_classes(new_call)
        positional, names = json.loads(self.layout)
        call = Call(
            task=task.name,
            args=[None] * positional,
            kwargs=dict.fromkeys(names),
            argument_names=list(self.argument_names),
            other_parameters=self._other_parameters(task),
        )
        if judge_call(task, call).wait_reason:
            return False
        if not self.types:
            return not _has_classes(new_call)
        return self.types == task.types_digest(call)

    def _other_parameters(self, task: TaskDefinition) -> list[str]:
        """Return the names behind the digests. One that this version has lost becomes "*", which it cannot match."""
        own = (*task.parameters.positional, *task.parameters.by_name)
        names = {_digest(self.text, name): name for name in own}
        return [names.get(digest, "*") for digest in self.parameter_digests]


def _digest(token_text: str, parameter: str) -> str:
    return hashlib.sha256(f"{token_text} {parameter}".encode()).hexdigest()[:8]


def new_token(call: Call, terms: UniqueCallProperties, task: TaskDefinition, now: float) -> UniqueToken:
    """Return the token for a job of this call."""
    assert call.id is not None
    layout = json.dumps([len(call.args), list(call.kwargs)])
    if len(layout) > _LAYOUT_BYTES_MAX:
        layout = ""
    others = tuple(_digest(call.id, name) for name in other_parameters(call))
    types = _types_of(call, task)
    return UniqueToken(call.id, now, layout, terms, types, tuple(argument_names(call)), others)


def _types_of(call: Call, task: TaskDefinition) -> str:
    """Return the `types` of a token. The sender of a remote task knows only its values' classes."""
    if not task.is_remote:
        return task.types_digest(call) if call.typed_arguments or call.hinted_arguments else ""
    if not _has_classes(call):
        return ""
    digests = [shape["digest"] for shape in call.shapes or ()]
    return hashlib.sha256(ascii(digests).encode()).hexdigest()[:16]


def _has_classes(call: Call) -> bool:
    """Whether an argument may be of a class that a deploy can change. A `UUID`, for one, is text."""
    places = [*(call.typed_arguments or ()), *(call.hinted_arguments or ())]
    values = [call.args[each] if isinstance(each, int) else call.kwargs[each] for each in places]
    return not all(isinstance(value, str) for value in values)


class TokenHistory(NamedTuple):
    """The latest tokens under one key of the log, and that key's version."""

    newest_first: list[UniqueToken]
    version: int | None


class TokenLog:
    """Reads and appends tokens. Its methods raise `RaftqError`."""

    def __init__(self, client: BaseClient[Any], name: str) -> None:
        self._client = client
        self._name = name

    async def read(self, key: bytes, limit: int) -> TokenHistory:
        found = await self._client.read_key(self._name, key, limit=limit, reverse=True)
        return TokenHistory([_token_in(message) for message in found.messages], found.version)

    async def append(self, key: bytes, token: UniqueToken, *, after: TokenHistory | None) -> None:
        """Append a token. Raises: Conflict if the key has a token that is newer than `after`."""
        await self._append({key: token}, None if after is None else {key: after.version})

    async def append_many(
        self, tokens: Mapping[bytes, UniqueToken], *, after: Mapping[bytes, TokenHistory], partitions: int
    ) -> set[bytes]:
        """Append each token whose key has none that is newer than its history, and return those keys."""
        if partitions == 1:
            groups = [dict(tokens)]
        else:  # An append goes to one partition. The client lets those of a partition share a commit.
            groups = [{key: token} for key, token in tokens.items()]
        appends = (self._append_unraced(each, after) for each in groups)
        return {key for keys in await together(appends) for key in keys}

    async def _append_unraced(
        self, tokens: dict[bytes, UniqueToken], after: Mapping[bytes, TokenHistory]
    ) -> list[bytes]:
        """Append the tokens, drop those whose keys another sender has changed, and return the stored keys.

        A conflict stores nothing, and gives every key's version. So each try leaves out at least one key.
        """
        while tokens:
            expected = {key: after[key].version for key in tokens}
            try:
                await self._append(tokens, expected)
            except Conflict as conflict:
                versions = conflict.versions
                tokens = {key: tokens[key] for key in tokens if versions[key] == expected[key]}
            else:
                break
        return list(tokens)

    async def _append(self, tokens: Mapping[bytes, UniqueToken], expected: Mapping[bytes, int | None] | None) -> None:
        await self._client.append(
            self._name,
            [f"{token.text} {token.layout}".encode() for token in tokens.values()],
            keys=list(tokens),
            headers=[_headers_of(token) for token in tokens.values()],
            expected_versions=expected,
        )


def _headers_of(token: UniqueToken) -> dict[str, str]:
    return {
        UNIQUE_TERMS_HEADER: msgspec.json.encode(token.terms).decode(),
        UNIQUE_TYPES_HEADER: token.types,
        UNIQUE_NAMES_HEADER: " ".join(token.argument_names),
        UNIQUE_PARAMETERS_HEADER: " ".join(token.parameter_digests),
    }


def _token_in(message: BaseMessage) -> UniqueToken:
    text, _, layout = message.body.decode().partition(" ")
    header = message.headers.get(UNIQUE_TERMS_HEADER)
    terms = msgspec.json.decode(header, type=UniqueCallProperties) if isinstance(header, str) else None
    types = str(message.headers.get(UNIQUE_TYPES_HEADER, ""))
    names = str(message.headers.get(UNIQUE_NAMES_HEADER, "")).split()
    others = str(message.headers.get(UNIQUE_PARAMETERS_HEADER, "")).split()
    return UniqueToken(text, message.timestamp, layout, terms, types, tuple(names), tuple(others))


class SentCall(NamedTuple):
    """A confirmed call, as it was sent."""

    outgoing: OutgoingCall
    receipt: Receipt


_Result = SentCall | RaftqError


class _UniqueCall(NamedTuple):
    """A unique call that is being sent, with the key of its tokens in the result log."""

    outgoing: OutgoingCall
    task: TaskDefinition
    terms: UniqueCallProperties
    queue: QueueRules
    log_key: bytes


def rules_of(queue: QueueSummary) -> QueueRules:
    return QueueRules(
        is_ordered=is_ordered_by_key(queue),
        delay=(queue.config.get("delay_us") or 0) / SECOND,
        message_ttl=(queue.config.get("message_ttl_us") or 0) / SECOND,
        is_encrypted=bool(queue.config.get("encrypted")),
    )


class _OtherJob(NamedTuple):
    """A message that is not a call of the unique task."""

    offset: int
    task: str | None
    """None if this sender cannot decrypt the message."""


class _OtherJobSearch:
    """Finds the jobs of other tasks in one partition, for one unique task (rule 7).

    It remembers what it has read, or each absorbed call would read the whole backlog behind its job.
    """

    def __init__(self, stored: StoredBodies, task_name: str) -> None:
        self._stored = stored
        self._task_name = task_name
        self._searched = range(0)
        self._newest_by_key: dict[bytes, _OtherJob] = {}
        self._reading = asyncio.Lock()

    async def behind(self, offset: int, key: bytes) -> tuple[bool, _OtherJob | None]:
        """Return whether all messages after `offset` were searched, and the key's newest other job among them.

        Raises: RaftqError.
        """
        known_stop = self._searched.stop
        retained, jumps = await self._stored.extent()
        wanted = range(offset + 1, retained.stop)
        async with self._reading:
            has_gone_back = retained.stop < known_stop
            is_apart = self._searched.stop < wanted.start
            if has_gone_back or is_apart or len(self._newest_by_key) > _SEARCHED_MESSAGES_MAX:
                self._searched = range(wanted.start, wanted.start)
                self._newest_by_key = {}
            is_complete = await self._extend_to(wanted, jumps)
            newest = self._newest_by_key.get(key)
        return is_complete, newest if newest is not None and newest.offset > offset else None

    async def _extend_to(self, wanted: range, jumps: Jumps) -> bool:
        """Read the wanted messages on either side of the searched ones, and return False if they are too many."""
        earlier = range(wanted.start, self._searched.start)
        later = range(self._searched.stop, wanted.stop)
        parts = [part for part in (earlier, later) if part]
        if sum(jumps.messages_between(part.start, part.stop) for part in parts) > _SEARCHED_MESSAGES_MAX:
            return False
        for part in parts:
            messages = await self._stored.with_keys(part, jumps, bytes_max=_SEARCHED_BYTES_MAX)
            if messages is None:
                return False
            for message in messages:
                self._note(message.offset, key=message.key, body=message.body)
            self._searched = range(min(part.start, self._searched.start), max(part.stop, self._searched.stop))
        return True

    def _note(self, offset: int, *, key: bytes, body: bytes | None) -> None:
        try:
            task_name = None if body is None else decode(body).task
        except MalformedTask:
            return
        known = self._newest_by_key.get(key)
        if task_name != self._task_name and (known is None or known.offset < offset):
            self._newest_by_key[key] = _OtherJob(offset, task_name)


class UniqueSender:
    """Sends calls that have a `unique` value."""

    def __init__(self, client: BaseClient[Any], queues: TaskQueues, results: ResultLog, tasks: TaskRegistry) -> None:
        self._tasks = tasks
        self._client = client
        self._queues = queues
        self._results = results  # The log queue that stores jobs' results.
        self._tokens = TokenLog(client, results.name)
        self._grants = CheckedGrants(client, "enqueueing a unique task")
        self._may_receive: dict[str, CachedPermission] = {}
        self._searches: dict[tuple[int | None, int, str], _OtherJobSearch] = {}
        """By the queue's id, the partition and the unique task."""
        # The log of requests to abort running jobs.
        self._aborts = abort_log(client, application_with(queues.settings))
        self._may_read_aborts: bool | None = None

    def needs_token(self, outgoing: OutgoingCall, queue: QueueRules) -> bool:
        """Whether a waiting job may absorb the call. Any other call is sent as a plain one."""
        # Absorption must not move the call ahead of another task's job with the same key.
        return outgoing.unique is not None and not may_be_overtaking(self._tasks, outgoing, queue)

    async def send(self, outgoing: OutgoingCall) -> SentCall:
        """Send a call, or return the receipt of the waiting job that absorbs it. Raises: RaftqError."""
        try:
            return await self._send(outgoing)
        except AccessDenied:
            self._grants.forget()
            raise
        except QueueNotFound as error:  # The second try creates the log again.
            self._results.forget()
            may_be_stored = error.outcome == "unknown"
        with after_effect(has_effect=may_be_stored):
            return await self._send(outgoing)

    async def _send(self, outgoing: OutgoingCall) -> SentCall:
        queue = rules_of(await self._queues.summary(outgoing.queue_name))
        if not self.needs_token(outgoing, queue):
            return SentCall(outgoing, await self._queues.send(outgoing))
        await self._require_send(outgoing.queue_name)
        await self._results.provide([outgoing.queue_name])  # Creates the log if it is missing.
        request = self._request(outgoing, queue)
        return await self._keep_order(request, await self._join_or_create(request))

    async def _require_send(self, queue_name: str) -> None:
        """Refuse a sender who could add a token, and not its job. Raises: RaftqError."""
        await self._grants.require(NeededGrant("send", self._queues.settings.queue(queue_name)))

    def _request(self, outgoing: OutgoingCall, queue: QueueRules) -> _UniqueCall:
        queue_name, task_name = outgoing.queue_name, outgoing.call.task
        terms = UniqueCallProperties.of(outgoing, queue, ambient.wall_seconds())
        if queue.is_encrypted and terms.value is not None:  # Rule 10.
            value = keyring_of(self._client).digest(self._queues.settings.queue(queue_name), terms.value)
            terms = replace(terms, value=value)
        key = outgoing.key if queue.is_ordered else None
        if key is None or self._tasks.has_one_value_per_key(queue_name, task_name):
            log_key = f"unique:{terms.value}"
        else:
            digest = scoped_dedup_id(key, queue_name=queue_name, task_name=task_name)
            log_key = f"unique-key:{digest}"
        task = self._tasks.sender_of(queue_name, task_name)
        return _UniqueCall(outgoing, task, terms, queue, log_key.encode())

    async def _keep_order(self, request: _UniqueCall, sent: SentCall) -> SentCall:
        """Make sure that absorption does not reorder the jobs of a key, after a call was sent (rules 6, 7)."""
        outgoing = request.outgoing
        if outgoing.key is None or not request.queue.is_ordered:
            return sent
        if not sent.receipt.duplicate:
            with after_effect():
                await self._retire_overtaken(request, sent)
            return sent
        is_newest = await self._is_newest_of_key(sent, outgoing.key)
        if not self.needs_token(outgoing, request.queue):
            return SentCall(outgoing, await self._queues.send(outgoing))
        if is_newest:
            return sent
        # With a new token, the call's job absorbs the later calls.
        history = await self._tokens.read(request.log_key, 1)
        token = await self._add_token(request, history)
        return await self._keep_order(request, await self._send_with(outgoing, token))

    async def send_many(self, queue_name: str, calls: Sequence[OutgoingCall]) -> list[_Result]:
        """Send calls with different keys to one queue (rule 9), and return each one's receipt or error."""
        results: dict[int, _Result] = {}
        requests: dict[int, _UniqueCall] = {}
        try:
            requests = await self._distinct_requests(queue_name, calls)
            await self._join_or_create_many(queue_name, requests, results)
        except QueueNotFound, InvalidArgument:
            # The log may have been deleted or replaced. A call that is sent by itself finds out.
            self._results.forget()
        except RaftqError as error:
            results = dict.fromkeys(range(len(calls)), error) | results
        if any(isinstance(each, AccessDenied) for each in results.values()):
            self._grants.forget()
        remaining: dict[int, Callable[[], Awaitable[SentCall]]] = {}
        for position, call in enumerate(calls):
            result = results.get(position)
            if result is None:
                remaining[position] = partial(self.send, call)
            elif isinstance(result, SentCall) and call.key is not None:
                remaining[position] = partial(self._keep_order, requests[position], result)
        results.update(zip(remaining, await together(map(_result_of, remaining.values())), strict=True))
        return [results[position] for position in range(len(calls))]

    async def _distinct_requests(self, queue_name: str, calls: Sequence[OutgoingCall]) -> dict[int, _UniqueCall]:
        """Return the first request for each key of the log, by its call's position."""
        queue = rules_of(await self._queues.summary(queue_name))
        await self._require_send(queue_name)
        await self._results.provide([queue_name])
        firsts: dict[bytes, tuple[int, _UniqueCall]] = {}
        for position, call in enumerate(calls):
            if self.needs_token(call, queue):
                request = self._request(call, queue)
                firsts.setdefault(request.log_key, (position, request))
        return dict(firsts.values())

    async def _join_or_create_many(
        self, queue_name: str, requests: dict[int, _UniqueCall], results: dict[int, _Result]
    ) -> None:
        """Do `_join_or_create` in bulk. Fill in `results`, except for the calls that must start over."""
        log_keys = [request.log_key for request in requests.values()]
        found = await together(self._tokens.read(key, 1) for key in log_keys)
        histories = dict(zip(log_keys, found, strict=True))
        chosen: dict[int, UniqueToken] = {}
        unserved: list[int] = []
        for position, request in requests.items():
            newest_first = histories[request.log_key].newest_first
            if not newest_first:
                unserved.append(position)
            elif (token := self._choose(request, newest_first)) is not None:
                chosen[position] = token
        duplicates: dict[int, SentCall] = {}
        for position, result in (await self._send_each_with(queue_name, requests, chosen)).items():
            if isinstance(result, SentCall) and result.receipt.duplicate:
                duplicates[position] = result
            else:
                results[position] = result
        statuses = await self._statuses(queue_name, list(duplicates.values()))
        for (position, sent), status in zip(duplicates.items(), statuses, strict=True):
            if await self._serves(requests[position], chosen[position], sent, status):
                results[position] = sent
            else:
                unserved.append(position)
        unserved_requests = {each: requests[each] for each in sorted(unserved)}
        created = await self._add_tokens(queue_name, unserved_requests, histories)
        results.update(await self._send_each_with(queue_name, requests, created))

    async def _add_tokens(
        self, queue_name: str, requests: dict[int, _UniqueCall], histories: dict[bytes, TokenHistory]
    ) -> dict[int, UniqueToken]:
        """Return the own token of each call that no other sender has raced."""
        now = ambient.wall_seconds()
        tokens = {each.log_key: new_token(each.outgoing.call, each.terms, each.task, now) for each in requests.values()}
        log = await self._results.provide([queue_name])
        added = await self._tokens.append_many(tokens, after=histories, partitions=log.partitions)
        return {position: tokens[request.log_key] for position, request in requests.items() if request.log_key in added}

    async def _send_each_with(
        self, queue_name: str, requests: dict[int, _UniqueCall], tokens: dict[int, UniqueToken]
    ) -> dict[int, _Result]:
        calls = [_with_token(requests[each].outgoing, token) for each, token in tokens.items()]
        receipts = await self._queues.send_many(queue_name, calls) if calls else []
        return {
            position: receipt if isinstance(receipt, RaftqError) else SentCall(call, receipt)
            for position, call, receipt in zip(tokens, calls, receipts, strict=True)
        }

    async def _statuses(self, queue_name: str, duplicates: list[SentCall]) -> list[MessageStatus]:
        if not duplicates:
            return []
        queue = self._queues.settings.queue(queue_name)
        return await self._client.message_status(queue, [each.receipt for each in duplicates])

    async def _is_newest_of_key(self, absorbed: SentCall, key: bytes) -> bool:
        """Return False if another task may have a job of this key behind the one that absorbed a call (rule 7).

        It registers such a task, so that no further call is absorbed.
        """
        outgoing, receipt = absorbed
        queue = self._queues.settings.queue(outgoing.queue_name)
        if queue not in self._may_receive:
            self._may_receive[queue] = CachedPermission(self._client, "receive", queue)
        if not await self._may_receive[queue].is_given():
            return False
        place = receipt.queue_id, receipt.partition, outgoing.call.task
        if place not in self._searches:
            stored = StoredBodies(self._client, queue, receipt.partition)
            self._searches[place] = _OtherJobSearch(stored, outgoing.call.task)
        try:
            is_complete, other = await self._searches[place].behind(receipt.offset, key)
        except AccessDenied:  # The grant has just been revoked.
            return False
        if other is not None and other.task is not None:
            self._tasks.add_given_key(other.task, outgoing.queue_name)
        return is_complete and other is None

    async def _join_or_create(self, request: _UniqueCall) -> SentCall:
        history = await self._tokens.read(request.log_key, 1)
        token = self._choose(request, history.newest_first)
        if token is None and history.newest_first:
            history = await self._tokens.read(request.log_key, JOBS_COMPARED_MAX)
            token = self._choose(request, history.newest_first)
        if token is not None:
            sent = await self._send_with(request.outgoing, token)
            if not sent.receipt.duplicate or await self._will_serve(request, token, sent):
                return sent
        return await self._send_with(request.outgoing, await self._add_token(request, history))

    def _choose(self, request: _UniqueCall, newest_first: list[UniqueToken]) -> UniqueToken | None:
        """Return the token whose job may absorb the call. If a token lacks `terms`, the job's status decides."""
        assumed = replace(request.terms, priority=request.task.priority)
        jobs = [token.terms or assumed for token in newest_first]
        position = choose_job(jobs, request.terms, request.queue)
        if position is None:
            return None
        token = newest_first[position]
        return token if token.fits(request.task, request.outgoing.call) else None

    async def _add_token(self, request: _UniqueCall, seen: TokenHistory) -> UniqueToken:
        """Return a token that was written after `seen` was read: the call's own, or another sender's."""
        call = request.outgoing.call
        own = new_token(call, request.terms, request.task, ambient.wall_seconds())
        for _ in range(_RACES_MAX):
            with suppress(Conflict):
                await self._tokens.append(request.log_key, own, after=seen)
                return own
            known = seen.newest_first
            seen = await self._tokens.read(request.log_key, 1)
            rival = self._choose(request, seen.newest_first)
            if rival is not None and rival.terms is not None and rival not in known:
                return rival
        await self._tokens.append(request.log_key, own, after=None)
        return own

    async def _retire_overtaken(self, request: _UniqueCall, sent: SentCall) -> None:
        """Keep the job of a newer token from absorbing calls, since it may be stored before this one.

        A token without a job replaces it as the key's newest.
        """
        history = await self._tokens.read(request.log_key, 1)
        if any(each.text != sent.outgoing.dedup_id for each in history.newest_first):
            call = replace(request.outgoing.call, id=ambient.random_hex(16))
            token = new_token(call, request.terms, request.task, ambient.wall_seconds())
            await self._tokens.append(request.log_key, token, after=None)

    async def _send_with(self, outgoing: OutgoingCall, token: UniqueToken) -> SentCall:
        outgoing = _with_token(outgoing, token)
        return SentCall(outgoing, await self._queues.send(outgoing))

    async def _will_serve(self, request: _UniqueCall, token: UniqueToken, sent: SentCall) -> bool:
        [status] = await self._statuses(sent.outgoing.queue_name, [sent])
        return await self._serves(request, token, sent, status)

    async def _serves(self, request: _UniqueCall, token: UniqueToken, sent: SentCall, status: MessageStatus) -> bool:
        """Whether the token's job will start, and at a time that suits the call."""
        queue = self._queues.settings.queue(sent.outgoing.queue_name)
        if not self._will_start(status, sent.outgoing.call.task):
            return False
        if _expires_too_soon(request, token, status) or has_been_run_early(status, request.terms):
            return False
        if status.delivery_count and await self._is_aborted(queue, sent.receipt):
            return False
        if token.terms is not None and request.terms.delay != 0:
            return True
        # The token lacks the time, or a later call than its own may have made the job.
        return is_in_time(status, request.terms, sent_at=token.written_at, tolerance=_TOLERANCE_SECONDS)

    async def _is_aborted(self, queue: str, receipt: Receipt) -> bool:
        """Return whether the job is aborted (rule 8). A stale record for its offset costs only one job more."""
        if self._may_read_aborts is None:
            self._may_read_aborts = await may_read(self._client, self._aborts.name)
        if not self._may_read_aborts:
            return False
        try:
            record, _ = await self._aborts.read(MessageLocation(queue, receipt.partition, receipt.offset))
        except RaftqError:
            return True
        return record is not None

    def _will_start(self, status: MessageStatus, task_name: str) -> bool:
        """Whether the job waits, and has an attempt left.

        A job whose last attempt has died with its worker waits only to be dead-lettered. It has more
        deliveries than its task's limit. A remote task's limit is unknown, and counts as 1.
        A job that waits for a newer worker may be a call of an older version, which never runs.
        """
        if status.error.startswith(UNKNOWN_TASK):
            return False
        task = self._tasks.get(task_name)
        limit = 1 if task is None else task.options.delivery_limit
        may_be_spent = limit is not None and status.delivery_count > limit
        return status.state in {"ready", "delayed"} and not may_be_spent


def _with_token(outgoing: OutgoingCall, token: UniqueToken) -> OutgoingCall:
    """Give the call the token's dedup id, and its priority, on which others rely if this call makes the job."""
    priority = outgoing.call.priority if token.terms is None else token.terms.priority
    call = replace(outgoing.call, dedup_id=token.text, priority=priority)
    return outgoing._replace(call=call, body=encode(call), dedup_id=token.text)


async def _result_of(send: Callable[[], Awaitable[SentCall]]) -> _Result:
    try:
        return await send()
    except RaftqError as error:
        return error


def _expires_too_soon(request: _UniqueCall, token: UniqueToken, status: MessageStatus) -> bool:
    """Return whether the token's job is too close to the queue's `message_ttl` to absorb the call (rule 4)."""
    ttl = request.queue.message_ttl
    if not ttl:
        return False
    now = ambient.wall_seconds()
    jobs_seconds = token.written_at + ttl - max(status.until or now, now)
    calls_seconds = now + ttl - request.terms.due
    may_be_blocked = request.queue.is_ordered and request.terms.key and not status.delivery_count
    return jobs_seconds < calls_seconds * (_BLOCKED_SHARE if may_be_blocked else 0.5)
