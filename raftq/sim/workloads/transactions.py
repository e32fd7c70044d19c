"""The worker that moves messages from one queue to another in transactions.

An output's payload name derives only from its input's. If a transaction were applied twice, or
despite an abort, the ledger would find that payload at two positions.
"""

from typing import Final

from raftq.client.message import Message
from raftq.errors import RaftqError, TransactionAborted
from raftq.sim.checks.ledger import ATTEMPT_SEPARATOR
from raftq.sim.workloads.consuming import WAIT_SECONDS
from raftq.sim.workloads.worker import WorkloadWorker
from raftq.sim.workloads.workload import SEPARATOR, payload_of

MOVED: Final = "/moved"
"""The suffix is not a number, so the ledger does not check the order of moved messages."""


class Mover(WorkloadWorker):
    """Moves messages from a queue to the one colocated with it."""

    name = "mover"
    share = 0.02
    produces = True

    async def work(self) -> None:
        to = next(plan for plan in self.workload.queues if plan.colocate_with is not None)
        assert to.colocate_with is not None
        bodies: list[bytes] = []
        messages: list[Message] = []
        count = self.choose.randint(1, 20)
        try:
            async with self.client.transaction() as tx:
                messages = await tx.receive(to.colocate_with, max_messages=count, wait=WAIT_SECONDS)
                self.workload.delivered(messages)
                for message in messages:
                    # The output has no dedup id, so remove the attempt separator.
                    payload = payload_of(message.body).replace(ATTEMPT_SEPARATOR, "/") + MOVED
                    self.workload.ledger.attempted(to.name, payload, again=True)
                    bodies.append(payload.encode() + SEPARATOR)
                    await tx.send(to.name, bodies[-1], key=message.key)
                await tx.ack(messages)
        except RaftqError as error:
            self.failed("transact", error, (TransactionAborted, *to.refusals))
            return
        self.workload.settled(messages)
        for body, receipt in zip(bodies, tx.receipts, strict=True):
            self.workload.acknowledged(to.name, receipt, body)
        self.succeeded("transact")
