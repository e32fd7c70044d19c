"""The client that all threads of a process share for one backend. It creates queues on first use.

Nothing here takes a lock: one could be held across a fork, and during an outage each caller would
wait for the timeouts of all before it. Threads that race only repeat idempotent requests.
"""

import logging
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from raftq.client.blocking import Client
from raftq.client.results import QueueSummary
from raftq.contrib.django.messages import Call, encode, level_of
from raftq.contrib.django.options import Options
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.federation.blocking import FederatedClient

log: Final = logging.getLogger("raftq.django")

_INHERITED: Final = ("max_message_bytes", "encrypted", "clusters")
"""What a dead-letter queue needs to take the messages of its source."""

_LEVELS_SECONDS: Final = 10.0
"""A queue may be created again with other priorities, and the client follows it without an error."""


class TaskQueues:
    """Its methods take Django's queue names. It connects on first use, and again after a fork."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._levels: dict[str, int] = {}
        self._read_at: dict[str, float] = {}
        self.client: Client | FederatedClient
        if options.federation:
            members: Any = options.cluster_options
            self.client = FederatedClient(options.url, cluster_options=members, **options.client)
        else:
            self.client = Client(options.url, **options.client)

    def send(self, queue_name: str, call: Call) -> None:
        """Return once the cluster has stored the task. Raises: RaftqError."""
        queue, body = self._options.queue(queue_name), encode(call)

        def send() -> None:
            level = level_of(call.priority, self.levels(queue_name))
            self.client.send(queue, body, priority=level, deliver_at=call.run_after)

        try:
            send()
        except (QueueNotFound, InvalidArgument) as error:  # It may be gone, or have been replaced.
            self._levels.pop(queue_name, None)
            if error.outcome != "not_applied":
                raise
            send()
        if time.monotonic() - self._read_at[queue_name] >= _LEVELS_SECONDS:
            self._read_at[queue_name] = time.monotonic()
            with suppress(RaftqError):  # The task is stored.
                self._levels[queue_name] = self.client.get_queue(queue).config.get("priorities", 1)

    def levels(self, queue_name: str) -> int:
        """Create the queue if it is missing, and return its number of priorities."""
        if (levels := self._levels.get(queue_name)) is None:
            wanted = self._options.new_queue(queue_name)
            queue = self._provide(self._options.queue(queue_name), wanted)
            self._read_at[queue_name] = time.monotonic()
            levels = self._levels[queue_name] = queue.config.get("priorities", 1)
            if wanted.get("encrypted") and not queue.config.get("encrypted"):
                log.warning(
                    "the queue %r was created without encryption; use a new one", queue.name
                )
            if levels == 1 != wanted["priorities"]:
                log.warning(
                    "the queue %r was created without priorities, so those of its tasks have no "
                    'effect; use a new queue, or set "priorities": 1 in its options',
                    queue.name,
                )
        return levels

    def _provide(self, name: str, options: dict[str, Any]) -> QueueSummary:
        """It looks first, because a user may be allowed to use a queue and not to create it."""
        with suppress(QueueNotFound):
            return self.client.get_queue(name)
        if target := options.get("dead_letter_queue"):
            self._provide(target, {each: options[each] for each in _INHERITED if each in options})
        return self.client.create_queue(name, exist_ok=True, **options)


_shared: dict[str, tuple[object, TaskQueues]] = {}


def shared_queues(alias: str, given: Mapping[str, Any]) -> TaskQueues:
    """Django makes a backend for each thread and request, so the client is kept here.

    It is replaced when a test changes the settings or `RAFTQ_URL`, and closes once it is unused.

    Raises: InvalidArgument.
    """
    source = given, os.environ.get("RAFTQ_URL")
    known = _shared.get(alias)
    if known is None:
        known = _shared.setdefault(alias, (source, TaskQueues(Options.read(given))))
    if known[0] != source:
        known = _shared[alias] = source, TaskQueues(Options.read(given))
    return known[1]
