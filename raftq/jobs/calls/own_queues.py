"""Tells whether a queue that a record or an id names is the application's, by its code or by `ownership`."""

from typing import Any

from raftq.client.internal.requests import BaseClient
from raftq.jobs.calls.job_logs import ApplicationInfo
from raftq.jobs.calls.ownership import OwnerLookup


class OwnQueues:
    """The queues of one application."""

    def __init__(self, client: BaseClient[Any], application: ApplicationInfo) -> None:
        self._declares = application.declares
        self._prefix = application.prefix
        self._owners = OwnerLookup(client)

    async def has(self, queue: str) -> bool:
        """Return whether the application's records may name this queue. Raises: RaftqError."""
        return self._declares(queue) or await self._owners.belongs_to(self._prefix, queue)

    def surely_has(self, queue: str) -> bool:
        """Return whether the queue is declared, or `has` has found the application's label on it."""
        return self._declares(queue) or self._owners.is_labeled(self._prefix, queue)
