"""Finds the stored results that the new code could not read, for the pre-deploy check (`--check`).

Nothing says whether a program will still ask for a result, so such a result is only a note. `plans` makes it a
problem if a flow has yet to hand it to its next step.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from raftq.base.env.offload import offload
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage
from raftq.client.internal.requests import BaseClient
from raftq.jobs.checking.backlog import OptionalBacklog
from raftq.jobs.checking.deployment import Deployment, Incompatibility


@dataclass
class ResultBacklog(OptionalBacklog):
    """The tally of the result log, or of the journal of flows, which has copies of their members' results."""

    noun = "result"

    by_call: dict[str | None, Incompatibility] = field(default_factory=dict)
    """By a call's id, why its result cannot be read. The results of one task share the first one's reason."""

    async def read_from(self, client: BaseClient[Any], deployment: Deployment) -> None:
        """Read the whole log. Raises: RaftqError."""
        records = await MessageWalker.open(client, self.queue)
        for partition in range(records.partitions):
            offsets = await records.retained(partition)
            rows = [MessageStateRange(offsets.start, offsets.stop, "unknown")] if offsets else []
            async for step in records.read(partition, rows):
                self.unreadable += step.unreadable
                # Validators and imports are the application's code, which may block or use this client.
                await offload(self._add_records, step.found, deployment)

    def _add_records(self, found: Iterable[WalkedMessage], deployment: Deployment) -> None:
        for held in found:
            # In the journal, a line with the member's number comes first.
            record = held.message.body.rpartition(b"\n")[2]
            if result := deployment.unreadable_result(record, is_encrypted=self.is_encrypted):
                group = self._count(result.task, result.misfit, result.job_id)
                self.by_call[result.call_id] = group.misfit
