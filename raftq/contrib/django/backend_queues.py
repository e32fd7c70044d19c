"""The connection of a Django task backend: one client per process, shared by all threads, with blocking sends.

It creates each queue from what the project declares for it, as `Jobs` does with its own tasks. It also checks, before
a transaction commits, that a queue will take a task.

The queue's key also encrypts what the backend keeps of a task outside the cluster (`RecordEncryption`): its row in the
outbox, and its cached result. Both have the arguments, so they are as secret as the task's queue.
1. While the cluster is at the last release's feature level, they stay plain: its processes could not read them.
2. If the cluster cannot be asked, they are encrypted whenever a key fits. An outage is what an outbox is for.
"""

import asyncio
import math
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from django.apps import apps

from raftq import BlockingFederatedMessage, QueueSummary, Receipt
from raftq.base.connection_variables import KEYS_VARIABLE
from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.queue_options import OPTIONS
from raftq.base.retry_defaults import limit_of
from raftq.base.text.parsing import parse_duration
from raftq.base.text.shell_commands import queue_command
from raftq.client.internal.client_thread import ClientThread
from raftq.client.internal.setting_checks import Keyring
from raftq.contrib.django.backend_options import BackendOptions, outbox_obstacle
from raftq.contrib.django.declared import UnknownTask, find_task, import_tasks, imported_task, tasks_on
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError
from raftq.federation.internal.worker_client import BaseFederatedClient, home_of
from raftq.jobs.calls.format import Call
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.task_queues import (
    REFRESH_SECONDS,
    OutgoingCall,
    TaskQueues,
    application_of,
    check_size,
    deserves_second_try,
    ignored_key,
    is_ordered_by_key,
    uses_keys,
)
from raftq.jobs.core.workload import QueueUse, new_queue
from raftq.worker.worker_log import describe

_ASK_SECONDS: Final = 1.5
"""Less than `current_options` waits, which would hide the outage."""

_KEYED_SECONDS: Final = 10.0
"""How long `_needs_own_keys` remembers its answer. A later import can add a task with a key."""


class ProjectTasks:
    """The tasks and schedules of one backend. It knows them all only after `import_all`."""

    def __init__(self, alias: str, options: BackendOptions) -> None:
        self._alias = alias
        self._options = options
        self.is_imported = False

    def import_all(self) -> None:
        """Import the tasks as a worker does. Not on the client's thread: a module may use the client."""
        if self.is_imported:
            return
        options = self._options
        import_tasks(options.imports)
        for path in [*options.tasks, *(each.task for each in options.schedules.values())]:
            with suppress(UnknownTask):  # The system checks report it.
                find_task(path)
        self.is_imported = True

    def import_to_create(self, queue_name: str) -> None:
        """Import the tasks before a queue is created, since its order cannot change. Raises: InvalidArgument."""
        try:
            self.import_all()
        except Exception as error:
            raise InvalidArgument(
                f"the queue {queue_name!r} does not exist, and this process cannot import all tasks to learn its "
                f"options; start a worker, which creates it. {describe(error)}"
            ) from error

    def use_of(self, queue_name: str) -> QueueUse:
        options = self._options
        tasks = {task.module_path: options.declaration(task) for task in tasks_on(self._alias, queue_name)}
        keyed = set()
        windows = [0]
        for name, entry in options.schedules.items():
            task = imported_task(entry.task)
            if task is not None and (entry.queue_name or task.queue_name) == queue_name:
                tasks.setdefault(task.module_path, options.declaration(task))
                windows.append(entry.schedule(name, queue=options.queue(queue_name)).min_dedup_window)
                if entry.key:
                    keyed.add(task.module_path)
        keyed.update(path for path, task in tasks.items() if task.options.key)
        has_outbox = apps.is_installed("raftq.contrib.django.outbox") and not outbox_obstacle(options)
        return QueueUse(list(tasks.values()), sorted(keyed), max(windows), sends_dedup_ids=has_outbox)

    def new_queue(self, queue_name: str) -> dict[str, Any]:
        return new_queue(self._options, queue_name, self.use_of(queue_name))

    def may_get_own_key(self, queue: QueueSummary) -> bool:
        """Whether tasks without a key each get one in this key-ordered queue, so that they run in parallel.

        A project that asks for that order and declares no key wants its tasks to run one at a time.
        """
        name = self._options.queue_name(queue.name)
        is_asked_for = "ordering" in self._options.given_for(name) or application_of(queue) is None
        return not is_asked_for or bool(self.use_of(name).keyed)


class RecordEncryption:
    """Decides whether a task's records are encrypted, and encrypts them. Any thread may use it."""

    def __init__(self, thread: ClientThread, queues: TaskQueues, options: BackendOptions) -> None:
        self._thread = thread
        self._queues = queues
        self._options = options
        self._level: int | None = None
        self._asked_at = self._failed_at = -math.inf

    def stored(self, queue_name: str, record: bytes) -> bytes:
        """Return a record of a task in this queue as it is to be stored."""
        if not self._options.has_key_for(queue_name):
            return record
        self.look_up(queue_name)
        queue = self._queues.known(queue_name)
        is_secret = queue.config.get("encrypted") if queue else self._options.wants_encryption(queue_name)
        if not is_secret or self._level == LOWEST_LIVE_LEVEL:
            return record
        return _keyring(self._options).seal_marked(self._options.queue(queue_name), record)

    def look_up(self, queue_name: str) -> None:
        """Ask for the queue and the feature level, so seldom and briefly that an outage holds up few callers."""
        now = time.monotonic()
        has_level = (self._level or 0) > LOWEST_LIVE_LEVEL or now - self._asked_at < REFRESH_SECONDS
        is_known = has_level and self._queues.known(queue_name) is not None
        if is_known or now - self._failed_at < REFRESH_SECONDS:
            return
        try:
            self._thread.run(self._ask(queue_name))
        except RaftqError, TimeoutError:
            self._failed_at = time.monotonic()
        self._asked_at = time.monotonic()

    async def _ask(self, queue_name: str) -> None:
        async with asyncio.timeout(_ASK_SECONDS):
            client = self._thread.client
            status = await (home_of(client) if self._options.federation else client).status()
            self._level = status["feature_level"]
            await self._queues.current_options(queue_name)


def opened(options: BackendOptions, stored: bytes) -> bytes:
    """Return a stored record, decrypted if need be. Raises: AccessDenied without its key, ProtocolError."""
    return _keyring(options).open_marked(stored) if Keyring.is_marked(stored) else stored


def _keyring(options: BackendOptions) -> Keyring:
    """Return a new keyring, because its ciphers belong to one thread."""
    return Keyring(options.client["encryption_keys"], RealEntropy())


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
