"""The connection of a Django task backend: one client per process, shared by all threads, with blocking sends.

It also checks, before a transaction commits, that a queue will take a task.
"""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq import BlockingFederatedMessage, QueueSummary, Receipt
from raftq.base.connection_variables import KEYS_VARIABLE
from raftq.base.queue_options import OPTIONS
from raftq.base.retry_defaults import limit_of
from raftq.base.text.commands import queue_command
from raftq.base.text.parsing import parse_duration
from raftq.client.internal.threads import ClientThread
from raftq.contrib.django.encryption import RecordEncryption
from raftq.contrib.django.options import BackendOptions
from raftq.contrib.django.project import ProjectTasks
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError
from raftq.federation.internal.workers import BaseFederatedClient
from raftq.jobs.calls.format import Call
from raftq.jobs.core.queues import (
    OutgoingCall,
    TaskQueues,
    check_size,
    deserves_second_try,
    ignored_key,
    is_ordered_by_key,
    uses_keys,
)
from raftq.jobs.core.result_log import ResultLog

_KEYED_SECONDS: Final = 10.0
"""How long `_needs_own_keys` remembers its answer. A later import can add a task with a key."""


class BackendQueues:
    """The blocking side of a backend's `TaskQueues`. It connects on first use, and again after a fork."""

    def __init__(self, alias: str, options: BackendOptions, *, timeout_max: float | None = None) -> None:
        self.options = options
        self.project = ProjectTasks(alias, options)
        self._own_keys: dict[str, tuple[float, bool]] = {}
        """By queue, the expiry and the answer of `_needs_own_keys`."""
        arguments = dict(options.client)
        if timeout_max is not None:
            timeout = parse_duration(arguments.get("timeout", timeout_max), "timeout")
            arguments["timeout"] = min(timeout, timeout_max)
        federated = None
        if options.federation:
            arguments["cluster_options"] = options.cluster_options or {}
            federated = partial(BaseFederatedClient, options.url, BlockingFederatedMessage)
        self.thread = ClientThread(options.url, arguments, federated)
        # Creates queues on first use, caches their options, and sends; all async.
        self.queues = TaskQueues(self.thread.client, options, self.project.new_queue)
        self.results = ResultLog(self.thread.client, self.queues)
        self.encryption = RecordEncryption(self.thread, self.queues, options)

    def send(
        self,
        queue_name: str,
        call: Call,
        body: bytes,
        key: bytes | None,
        *,
        is_repeatable: bool = False,
        is_stored_work: bool = False,
        checks_key: bool = False,
        headers: dict[str, str] | None = None,
    ) -> Receipt:
        """Return once the cluster has stored the task.

        A repeatable send always has a dedup id, so that sending the task again does not repeat it.
        It waits for a quorum whatever the queue's `acks`, because the outbox then deletes its row.

        Raises: RaftqError.
        """
        dedup_id = call.dedup_id or (call.id if is_repeatable else None)
        acks = "quorum" if is_repeatable else None

        def send_once() -> Receipt:
            if is_repeatable:
                self.check_deduplicates(queue_name)
            queue = self.summary(queue_name)
            may_get_own_key = key is None and is_ordered_by_key(queue) and self._needs_own_keys(queue)
            outgoing = OutgoingCall(
                queue_name,
                call,
                body,
                key,
                may_get_own_key,
                dedup_id,
                acks=acks,
                headers=headers,
                is_stored_work=is_stored_work,
                is_repeatable=is_repeatable,
                checks_key=checks_key,
            )
            return self.thread.run(self.queues.send_once(outgoing))

        try:
            return send_once()
        except RaftqError as error:
            if not deserves_second_try(error):  # It does if the cached queue may be outdated.
                raise
        return send_once()

    def check_encryption(self, queue_name: str) -> None:
        """Refuse a plain queue that should be encrypted, if the cluster can be asked. Raises: InvalidArgument."""
        if self.options.wants_encryption(queue_name):
            self.encryption.look_up(queue_name)
            if (queue := self.queues.known(queue_name)) is not None:
                self.queues.require_encryption(queue)

    def check_key(self, queue_name: str, task_name: str) -> None:
        """Refuse a key that the queue would ignore. In an outage, judge by the settings. Raises: InvalidArgument."""
        self.encryption.look_up(queue_name)
        if (queue := self.queues.known(queue_name)) is not None:
            self.queues.require_keys(queue, task_name)
        elif not uses_keys(self.project.new_queue(queue_name)):
            raise ignored_key(task_name, queue_name)

    def summary(self, queue_name: str) -> QueueSummary:
        """Create the queue if it is missing, and return it as it was last seen."""
        if (queue := self.queues.known(queue_name)) is not None:
            return queue
        if not self.project.is_imported and not self.thread.run(self.queues.exists(queue_name)):
            self.project.import_to_create(queue_name)
        return self.thread.run(self.queues.summary(queue_name))

    def may_order_by_key(self, queue_name: str) -> bool:
        """Return whether the queue may be ordered by key. It makes no request, so an unseen queue counts as such."""
        queue = self.queues.known(queue_name)
        return queue is None or is_ordered_by_key(queue)

    def check_deduplicates(self, queue_name: str) -> None:
        """Refuse a queue that would deliver twice a task that the outbox sends twice. Raises: InvalidArgument."""
        if outbox_problem(self.summary(queue_name)):
            self.queues.forget(queue_name)  # An operator may have changed it since.
            if problem := outbox_problem(self.summary(queue_name)):
                raise InvalidArgument(problem)

    def _known(self, queue_name: str, option: str) -> Any:
        """Return a queue option as it was last seen, or else as the settings give it."""
        queue = self.queues.known(queue_name)
        values = queue.config if queue else self.options.given_for(queue_name)
        return values.get(option, OPTIONS[option].default)

    def delivery_limit(self, queue_name: str) -> int:
        """Return the queue's delivery limit, or 0 for none. During an outage it is the last known one."""
        if self.queues.is_stale(queue_name):
            self.thread.run(self.queues.refresh(queue_name))
        queue = self.queues.known(queue_name)
        values = queue.config if queue else self.project.new_queue(queue_name)
        return limit_of(values, has_key=False) or 0

    def check_size(self, queue_name: str, body: bytes) -> None:
        """Refuse a body that is too large, after confirming the limit with the cluster. Raises: RaftqError."""
        with suppress(MessageTooLarge):
            check_size(body, self._known(queue_name, "max_message_bytes"))
            return
        self.queues.forget(queue_name)
        check_size(body, self.summary(queue_name).config.get("max_message_bytes"))

    def _needs_own_keys(self, queue: QueueSummary) -> bool:
        until, is_needed = self._own_keys.get(queue.name, (0.0, False))
        if time.monotonic() >= until:
            if not self.project.may_get_own_key(queue):
                with suppress(Exception):  # A module may need what only workers have. One at a time is safe.
                    self.project.import_all()
            is_needed = self.project.may_get_own_key(queue)
            self._own_keys[queue.name] = time.monotonic() + _KEYED_SECONDS, is_needed
        return is_needed


def outbox_problem(queue: QueueSummary) -> str | None:
    if not queue.config.get("dedup_window_us"):
        return (
            f"the outbox needs a dedup_window on the queue {queue.name!r}; "
            f"run `{queue_command('update', queue.name, '--dedup-window', '2h')}`"
        )
    if getattr(queue, "prefer", None) == "availability":
        return (
            f"the outbox cannot use the queue {queue.name!r}, which prefers availability, "
            'because another cluster would store a task again; use one with "prefer": "order"'
        )
    return None


_shared: dict[tuple[str, float | None], tuple[object, BackendQueues]] = {}


def shared_queues(alias: str, given: Mapping[str, Any], *, timeout_max: float | None = None) -> BackendQueues:
    """Return the process's client for a backend. Django itself makes a backend for each thread and request.

    It is replaced when a test changes the settings, `RAFTQ_URL` or the keys, and closes once it is unused.
    Each `timeout_max`, in seconds, has a client of its own.

    Raises: InvalidArgument.
    """
    source = given, os.environ.get("RAFTQ_URL"), os.environ.get(KEYS_VARIABLE)
    name = alias, timeout_max

    def create() -> BackendQueues:
        return BackendQueues(alias, BackendOptions.read(given), timeout_max=timeout_max)

    known = _shared.get(name)
    if known is None:
        known = _shared.setdefault(name, (source, create()))
    if known[0] != source:
        known = _shared[name] = source, create()
    return known[1]
