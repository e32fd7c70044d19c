"""The client that all threads of a process share for one backend. It creates queues on first use.

Nothing here takes a lock: one could be held across a fork, and during an outage each caller would
wait for the timeouts of all before it. Threads that race only repeat idempotent requests.
"""

import logging
import math
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from django.apps import apps

from raftq.client.blocking import Client
from raftq.client.producing.receipts import Receipt
from raftq.client.results import QueueSummary
from raftq.contrib.django.declared import UnknownTask, find_task, import_tasks, tasks_of
from raftq.contrib.django.messages import Call, level_of
from raftq.contrib.django.options import Options
from raftq.errors import InvalidArgument, MessageTooLarge, QueueNotFound, RaftqError
from raftq.federation.blocking import FederatedClient
from raftq.limits import DEFAULT_MESSAGE_BYTES
from raftq.parsing import parse_duration, parse_size
from raftq.queue_options import OPTIONS

log: Final = logging.getLogger("raftq.django")

_INHERITED: Final = ("max_message_bytes", "encrypted", "clusters")
"""What a dead-letter queue needs to take the messages of its source."""

_LEVELS_SECONDS: Final = 10.0
"""A queue may be created again with other priorities, and the client follows it without an error."""


class TaskQueues:
    """Its methods take Django's queue names. It connects on first use, and again after a fork."""

    def __init__(self, alias: str, options: Options, *, timeout_max: float | None = None) -> None:
        self._alias, self._options = alias, options
        self._queues: dict[str, QueueSummary] = {}
        self._keyed: set[str] | None = None
        self._read_at: dict[str, float] = {}
        arguments = dict(options.client)
        if timeout_max is not None:
            timeout = parse_duration(arguments.get("timeout", timeout_max), "timeout")
            arguments["timeout"] = min(timeout, timeout_max)
        self.client: Client | FederatedClient
        if options.federation:
            members: Any = options.cluster_options
            self.client = FederatedClient(options.url, cluster_options=members, **arguments)
        else:
            self.client = Client(options.url, **arguments)

    def send(
        self,
        queue_name: str,
        call: Call,
        body: bytes,
        key: bytes | None,
        *,
        is_repeatable: bool = False,
    ) -> Receipt:
        """Return once the cluster has stored the task.

        A repeatable send always has a dedup id, so that sending the task again does not repeat it.

        Raises: RaftqError.
        """
        queue = self._options.queue(queue_name)

        dedup_id = call.dedup_id
        if is_repeatable and dedup_id is None:
            dedup_id = call.id

        def send() -> Receipt:
            if is_repeatable:
                self.check_deduplicates(queue_name)
            # Duplicates need one key, because it selects the partition.
            own = (call.dedup_id or call.id or "").encode()
            return self.client.send(
                queue,
                body,
                key=key or (own if self.needs_own_keys(queue_name) else None),
                priority=level_of(call.priority, self.levels(queue_name)),
                deliver_at=call.run_after,
                dedup_id=dedup_id,
            )

        try:
            receipt = send()
        except (QueueNotFound, InvalidArgument) as error:  # It may be gone, or have been replaced.
            self._queues.pop(queue_name, None)
            if error.outcome != "not_applied":
                raise
            receipt = send()
        self._refresh(queue_name)
        return receipt

    def check_deduplicates(self, queue_name: str) -> None:
        """Raises: InvalidArgument if the queue would deliver a task that the outbox sends twice."""
        queue = self.summary(queue_name)
        if not queue.config.get("dedup_window_us"):
            raise InvalidArgument(
                f"the outbox needs a dedup_window on the queue {queue.name!r}; "
                f"run `raftq queue update {queue.name} --dedup-window 2h`"
            )
        if getattr(queue, "prefer", None) == "availability":
            raise InvalidArgument(
                f"the outbox cannot use the queue {queue.name!r}, which prefers availability, "
                'because another cluster would store a task again; use one with "prefer": "order"'
            )

    def _refresh(self, queue_name: str) -> None:
        if time.monotonic() - self._read_at.get(queue_name, -math.inf) >= _LEVELS_SECONDS:
            self._read_at[queue_name], self._keyed = time.monotonic(), None
            with suppress(RaftqError):
                self._queues[queue_name] = self.client.get_queue(self._options.queue(queue_name))

    def _known(self, queue_name: str, option: str) -> Any:
        """The value that was last seen, or else that of the settings."""
        queue = self._queues.get(queue_name)
        values = queue.config if queue else self._options.given_for(queue_name)
        return values.get(option, OPTIONS[option].default)

    def delivery_limit(self, queue_name: str) -> int:
        """0 means none. An outage does not make it raise."""
        self._refresh(queue_name)
        return self._known(queue_name, "delivery_limit") or 0

    def check_size(self, queue_name: str, body: bytes) -> None:
        """It asks the cluster only about a body that seems too large. Raises: RaftqError."""

        def limit() -> int:
            size = self._known(queue_name, "max_message_bytes") or DEFAULT_MESSAGE_BYTES
            return parse_size(size, "max_message_bytes")

        if len(body) > limit():
            self._queues.pop(queue_name, None)
            self.summary(queue_name)
            if len(body) > limit():
                raise MessageTooLarge(
                    f"the task has {len(body)} bytes, and its queue's max_message_bytes is {limit()}"
                )

    def needs_own_keys(self, queue_name: str) -> bool:
        """Whether tasks without a key each get one, so that they do not wait for each other.

        A project that declares no key for a key-ordered queue uses it to run tasks one at a time.
        """
        if self.summary(queue_name).config.get("ordering") != "key":
            return False
        if (keyed := self._keyed) is None:
            keyed = self._keyed = keyed_queues(self._alias, self._options)
        return queue_name in keyed

    def levels(self, queue_name: str) -> int:
        """The queue's number of priorities."""
        return self.summary(queue_name).config.get("priorities", 1)

    def summary(self, queue_name: str) -> QueueSummary:
        """Create the queue if it is missing, and return it as it was last seen."""
        if (queue := self._queues.get(queue_name)) is None:
            wanted = self._options.new_queue(queue_name)
            queue = self._provide(self._options.queue(queue_name), wanted)
            self._read_at[queue_name] = time.monotonic()
            self._queues[queue_name] = queue
            if wanted.get("encrypted") and not queue.config.get("encrypted"):
                log.warning(
                    "the queue %r was created without encryption; use a new one", queue.name
                )
            if queue.config.get("priorities", 1) == 1 != wanted["priorities"]:
                log.warning(
                    "the queue %r was created without priorities, so those of its tasks have no "
                    'effect; use a new queue, or set "priorities": 1 in its options',
                    queue.name,
                )
        return queue

    def _provide(self, name: str, options: dict[str, Any]) -> QueueSummary:
        """It looks first, because a user may be allowed to use a queue and not to create it."""
        with suppress(QueueNotFound):
            return self.client.get_queue(name)
        if target := options.get("dead_letter_queue"):
            self._provide(target, {each: options[each] for each in _INHERITED if each in options})
        return self.client.create_queue(name, exist_ok=True, **options)


def keyed_queues(alias: str, options: Options) -> set[str]:
    """The queues for which a task or a schedule declares a key. It imports tasks as a worker does."""
    try:
        if apps.ready:
            import_tasks(options.imports)
    except Exception as error:  # A module may need what only the workers have.
        log.warning("cannot import all tasks to look for their keys: %r", error)
    found = {task.queue_name for task in tasks_of(alias) if options.of(task).key}
    named = [(each.task, each.key, each.queue_name) for each in options.schedules.values()]
    for path, key, queue_name in (*named, *((path, None, None) for path in options.tasks)):
        with suppress(UnknownTask, ImportError):
            if key or options.of(find_task(path)).key:
                found.add(queue_name or find_task(path).queue_name)
    return found


_shared: dict[tuple[str, float | None], tuple[object, TaskQueues]] = {}


def shared_queues(
    alias: str, given: Mapping[str, Any], *, timeout_max: float | None = None
) -> TaskQueues:
    """Django makes a backend for each thread and request, so the client is kept here.

    It is replaced when a test changes the settings or `RAFTQ_URL`, and closes once it is unused.
    Each `timeout_max`, in seconds, has a client of its own.

    Raises: InvalidArgument.
    """
    source = given, os.environ.get("RAFTQ_URL")
    name = alias, timeout_max

    def create() -> TaskQueues:
        return TaskQueues(alias, Options.read(given), timeout_max=timeout_max)

    known = _shared.get(name)
    if known is None:
        known = _shared.setdefault(name, (source, create()))
    if known[0] != source:
        known = _shared[name] = source, create()
    return known[1]
