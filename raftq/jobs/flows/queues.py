"""Stores a new flow, and creates the two queues that flows need on first use.

The queue of flows has one message per flow, its plan, which lists the calls (members). The journal is a keyed
log in which workers record each flow's progress and results.

Rules:

1. Both store arguments and results, so `raftq.jobs.calls.log_encryption` decides whether a new one is encrypted.
2. A new flow with a job in an encrypted queue is refused if either of them is not encrypted.
3. A sender without a key does not create the application's first encrypted log. Its flow is refused anyway, and
   all later logs would be encrypted, which stops the plain tasks' processes that have no key.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftq import QueueSummary, Receipt
from raftq.base import levels
from raftq.base.env import ambient
from raftq.base.limits import MAX_MESSAGE_BYTES
from raftq.base.single_flight import SingleFlight
from raftq.base.text.commands import queue_command
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import BaseClient, ControlRequests
from raftq.errors import AccessDenied, InvalidArgument, QueueNotFound, RaftqError
from raftq.jobs.calls.flows.plan import FlowPlan, encode_plan
from raftq.jobs.calls.format import FLOW_TASK, Call
from raftq.jobs.calls.job_logs import ApplicationInfo, lend_key
from raftq.jobs.calls.log_encryption import has_encrypted_log, has_encrypted_sibling, must_encrypt
from raftq.jobs.calls.log_names import CREATE_FLAGS, FLOWS_QUEUE, JOURNAL_LOG, create_command
from raftq.jobs.calls.ownership import by_name
from raftq.jobs.core.deduplication import DeduplicatedCall
from raftq.jobs.core.log_access import CachedPermission
from raftq.jobs.core.queues import NewLog, TaskQueues, deserves_second_try, provide_log
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.settings import DEDUP_SECONDS_MIN
from raftq.jobs.definitions import KEEP_RESULT, TaskRegistry
from raftq.jobs.flows.planning import lacks_window

_ASK_SECONDS: Final = 2.0
"""An outage must not hold up `Flow.add` for long."""

_JOURNAL_OPTIONS: Final = {
    "retain": "log",
    "index_keys": True,
    "forget_keys": True,
    "max_message_bytes": MAX_MESSAGE_BYTES,
}
"""The journal has no retention, because a flow or its dead letter can last for any time. Any result fits."""


class FlowSender:
    """Validates a flow against the cluster, and sends its plan. Its methods raise `RaftqError`."""

    def __init__(
        self,
        client: BaseClient[Any],
        application: ApplicationInfo,
        queues: TaskQueues,
        results: ResultLog,
        tasks: TaskRegistry,
    ) -> None:
        self._client = client
        self._application = application  # Its queues' prefix, and its encryption settings.
        self._queues = queues
        self._results = results
        self._tasks = tasks
        self._is_prepared_for: set[tuple[str, ...]] = set()
        """The sets of encrypted queues for which the journal and the log of results were checked."""
        self._grants: dict[tuple[str | None, str], CachedPermission] = {}
        self._lookups = SingleFlight[Mapping[str, Any] | None]()
        self._preparations = SingleFlight[None]()
        self._journal_id: int | None = None
        self._may_ask = False
        """Whether the cluster is known to tell the encryption of a queue on which the user has no grant."""

    async def recent_options(self, queue_name: str) -> Mapping[str, Any] | None:
        """Return a queue's options: cached if recent, else from the cluster. None if this process cannot learn them."""
        known = self._queues.known(queue_name)
        if known is not None and not self._queues.is_stale(queue_name):
            return known.config
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(_ASK_SECONDS):
                if await self._may_send(queue_name):
                    look_up = partial(self._queues.current_options, queue_name)
                    return await self._lookups.run(queue_name, look_up, seconds=_ASK_SECONDS)
        return None if known is None else known.config

    async def _may_send(self, queue_name: str) -> bool:
        """Return whether the user may send to the queue. A refusal for each flow would fill the audit trail."""
        return await self._grant("send", queue_name).is_given()

    def _grant(self, permission: str | None, queue_name: str) -> CachedPermission:
        grant = CachedPermission(self._client, permission, self._application.prefix + queue_name)
        return self._grants.setdefault((permission, queue_name), grant)

    async def send(self, plan: FlowPlan, dedup_id: str | None) -> tuple[Call, Receipt]:
        """Return once the cluster has stored the plan, or has an earlier one with this id."""
        call = Call(task=FLOW_TASK, id=ambient.random_hex(16), dedup_id=dedup_id, options={KEEP_RESULT: True})
        try:
            return call, await self._send_once(call, plan)
        except RaftqError as error:
            self._queues.forget(FLOWS_QUEUE)
            self._is_prepared_for.clear()
            if not deserves_second_try(error):
                raise
        return call, await self._send_once(call, plan)

    async def _send_once(self, call: Call, plan: FlowPlan) -> Receipt:
        encrypted = await self._check_members(plan)
        if encrypted not in self._is_prepared_for:
            prepare = partial(self._prepare, encrypted)
            await self._preparations.run(encrypted, prepare, seconds=self._client.timeout)
            self._is_prepared_for.add(encrypted)
        if encrypted:  # The client sends to whichever queue has the name now.
            self._queues.forget(FLOWS_QUEUE)
        flows = await self._queues.summary(FLOWS_QUEUE)
        if flows.config.get("encrypted"):
            # Without a key of its own, it uses that of the results or of the jobs' queues.
            lend_key(self._client, self._application, flows.name)
        elif encrypted:
            raise unencrypted(flows.name, self._application.prefix + encrypted[0])
        plan = replace(plan, encrypted_queues=encrypted, journal_id=self._journal_id)
        send = partial(self._client.send, flows.name, encode_plan(call, plan), acks="quorum")
        if call.dedup_id is None:
            return await send()
        await self._prepare_for_ids(flows)
        flow = DeduplicatedCall(self._client, flows.name, key=None, dedup_id=call.dedup_id)
        return await flow.send(lambda dedup_id: send(dedup_id=dedup_id))

    async def _prepare_for_ids(self, flows: QueueSummary) -> None:
        """Give the queue of flows a dedup window if it has none."""
        if flows.config.get("dead_letter_queue"):
            # The journal's key of such a flow depends on its position, and a retry from there gives it another.
            raise InvalidArgument(
                f"{flows.name!r} has a dead_letter_queue, from which a flow with a dedup_id would start over; "
                "remove that option, or the id"
            )
        if flows.config.get("dedup_window_us"):
            return
        self._queues.forget(FLOWS_QUEUE)
        if not await self._grant("manage", FLOWS_QUEUE).is_given():
            command = queue_command("update", flows.name, "--dedup-window", "1d")
            raise InvalidArgument(f"a flow's dedup_id needs a dedup_window on {flows.name!r}; run `{command}`")
        await self._client.update_queue(flows.name, dedup_window=DEDUP_SECONDS_MIN)

    async def _check_members(self, plan: FlowPlan) -> tuple[str, ...]:
        """Create the members' queues, and return the names of the encrypted ones."""
        calls = [*plan.calls, *filter(None, [plan.on_failure])]
        encrypted = set(plan.encrypted_queues)
        keyed = {each.queue: each for each in calls if each.checks_key}
        for name in dict.fromkeys(each.queue for each in calls):
            if self._queues.known(name) is None and not await self._may_send(name):
                # Only workers need rights on these queues.
                if self._queues.settings.wants_encryption(name) or await self._is_encrypted(name):
                    encrypted.add(name)
                continue
            with suppress(AccessDenied):  # It is missing, and a worker may create it.
                queue = await self._queues.summary(name)
                self._queues.require_encryption(queue)
                if not queue.config.get("dedup_window_us"):
                    self._queues.forget(name)  # An operator may give it one.
                    raise InvalidArgument(lacks_window(queue.name))
                if name in keyed:
                    self._queues.require_keys(queue, keyed[name].call.task)
                if queue.config.get("encrypted"):
                    encrypted.add(name)
        return tuple(sorted(encrypted))

    async def _is_encrypted(self, queue_name: str) -> bool:
        """Return whether a queue to which the user may not send is encrypted, if the cluster tells."""
        queue = self._application.prefix + queue_name
        if await self._grant(None, queue_name).is_given():
            with suppress(AccessDenied, QueueNotFound):
                return bool((await self._client.get_queue(queue)).config.get("encrypted"))
            return False
        requests = ControlRequests(self._client)
        self._may_ask = self._may_ask or await requests.applies(levels.MEMBER_ENCRYPTION)
        if not self._may_ask:
            return False
        request = ops.MEMBER_ENCRYPTION(name=self._application.prefix + FLOWS_QUEUE, member=queue)
        return (await requests.call(request))["encrypted"]

    async def _prepare(self, encrypted: Sequence[str]) -> None:
        """Create the journal first, because workers begin once the queue of flows exists."""
        application = self._application
        if encrypted:
            application = application._replace(is_encrypted=True)
        sources = [application.prefix + name for name in self._tasks.declared_queues()]
        await self._require_key_for_first_log(application, sources)
        with suppress(AccessDenied):  # A sender needs no right to the journal.
            journal = await provide_journal(self._client, application, sources)
            self._journal_id = journal.id
            if encrypted and not journal.config.get("encrypted"):
                raise unencrypted(journal.name, application.prefix + encrypted[0])
        new_log = self._queues.settings.new_flows_queue
        await _provide(self._client, application, FLOWS_QUEUE, new_log, sources)
        with suppress(AccessDenied):
            results = await self._results.provide([FLOWS_QUEUE])
            if encrypted and not results.config.get("encrypted"):
                self._results.forget()  # An operator may replace it.
                raise unencrypted(results.name, application.prefix + encrypted[0])

    async def _require_key_for_first_log(self, application: ApplicationInfo, sources: Collection[str]) -> None:
        """Refuse a sender without a key that would create the first encrypted log (rule 3). Raises: AccessDenied."""
        prefix = application.prefix
        key_names = self._queues.settings.key_names()
        has_key = any(name == "*" or name.startswith(prefix) for name in key_names)
        if has_key or self._queues.known(FLOWS_QUEUE) is not None:
            return
        queues = by_name(await self._client.list_queues())
        flows = prefix + FLOWS_QUEUE
        if flows in queues or has_encrypted_log(queues, prefix):
            return
        if application.is_encrypted or has_encrypted_sibling(
            queues.values(), prefix=prefix, log=FLOWS_QUEUE, sources=sources
        ):
            raise AccessDenied(
                f"the application has an encrypted queue, so {flows!r} must be encrypted too, also "
                f"for flows of plain tasks: give the client its key, encryption_keys={{{flows!r}: ...}}"
            )


def _new_journal(*, has_encrypted_sibling: bool) -> dict[str, Any]:
    return {**_JOURNAL_OPTIONS, "encrypted": has_encrypted_sibling}


async def provide_journal(
    client: BaseClient[Any], application: ApplicationInfo, sources: Collection[str] = ()
) -> QueueSummary:
    """Create the journal if it is missing, and return it. `sources` are the declared queues. Raises: RaftqError."""
    journal = await _provide(client, application, JOURNAL_LOG, _new_journal, sources)
    if problem := journal_problem(journal):
        raise InvalidArgument(f"the journal of flows, {journal.name!r}, {problem}")
    return journal


def journal_problem(journal: QueueSummary) -> str | None:
    """Say why a log cannot be the journal. A flow that loses its records would begin again."""
    is_keyed_log = journal.config.get("index_keys") and journal.config.get("retain") == "log"
    if not is_keyed_log or journal.partitions > 1:
        return f"must be created with one partition and `{CREATE_FLAGS[JOURNAL_LOG]}`"
    for option in "retain_seconds", "retain_bytes", "keep_last":
        if journal.options.get(option):
            flag = "--" + option.replace("_", "-")
            return (
                f"has {option}, which would make flows repeat their steps; remove that with "
                f"`{queue_command('update', journal.name, flag, '0')}`"
            )
    return None


async def _provide(
    client: BaseClient[Any], application: ApplicationInfo, name: str, new_log: NewLog, sources: Collection[str]
) -> QueueSummary:
    prefix = application.prefix
    queue = prefix + name

    def options(*, has_encrypted_sibling: bool) -> dict[str, Any]:
        return new_log(has_encrypted_sibling=has_encrypted_sibling or application.is_encrypted)

    try:
        return await provide_log(client, prefix, name, options, sources)
    except AccessDenied as error:
        is_needed = await must_encrypt(client, prefix=prefix, log=name, sources=sources)
        is_encrypted = is_needed or application.is_encrypted
        command = create_command(prefix, name, is_encrypted=is_encrypted)
        # This user may be unable to see the encrypted queue.
        caution = "" if is_encrypted else ", with --encrypted if any queue of the application is"
        raise AccessDenied(
            f"this user may not use or create {queue!r}; an administrator can grant that, and run `{command}`{caution}"
        ) from error


def unencrypted(holder: str, queue: str) -> InvalidArgument:
    """Return the error for an unencrypted queue of flows or log that would get encrypted data (rule 2)."""
    return InvalidArgument(
        f"{holder!r} was created without encryption, but the queue {queue!r} is encrypted; "
        "`raftq worker --check` says how to replace it, or use another queue_prefix"
    )
