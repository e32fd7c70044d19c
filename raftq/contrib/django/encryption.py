"""Encrypts what a Django backend keeps of a task outside the cluster: its row in the outbox, and its cached result.

Both have the arguments, so they are as secret as the task's queue, and use its key.

Rules:
1. While the cluster is at the last release's feature level, they stay plain: its processes could not read them.
2. If the cluster cannot be asked, they are encrypted whenever a key fits. An outage is what an outbox is for.
"""

import asyncio
import math
import time
from typing import Final

from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.client.internal.settings import Keyring
from raftq.client.internal.threads import ClientThread
from raftq.contrib.django.options import BackendOptions
from raftq.errors import RaftqError
from raftq.federation.internal.workers import home_of
from raftq.jobs.core.queues import REFRESH_SECONDS, TaskQueues

_ASK_SECONDS: Final = 1.5
"""Less than `current_options` waits, which would hide the outage."""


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
