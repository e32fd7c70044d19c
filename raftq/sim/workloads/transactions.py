"""The task of the simulator's main workload that moves messages between two queues in transactions.

An output's payload name derives only from its input's. If a transaction were applied twice, or
despite an abort, the checker (`checks/ledger.py`) would find that payload at two positions.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.transactions.transaction import Transaction
from raftq.errors import RaftqError, TransactionAborted
from raftq.sim.checks.ledger import ATTEMPT_SEPARATOR
from raftq.sim.workloads.consuming import WAIT_SECONDS
from raftq.sim.workloads.queues import QueuePlan
from raftq.sim.workloads.worker import WorkloadWorker
from raftq.sim.workloads.workload import SEPARATOR, payload_of

MOVED: Final = "/moved"
"""The suffix is not a number, so the ledger does not check the order of moved messages."""
CONCURRENT_ONE_IN: Final = 2
"""How often each message gets a transaction of its own. These run concurrently, and share commits."""

_Receive = Callable[[Transaction[Message]], Awaitable[list[Message]]]


class TransactionalMover(WorkloadWorker):
    """Moves messages from a queue to the one colocated with it."""

    name = "mover"
    share = 0.02  # Of all the run's operations.
    produces = True  # It stops when the queues begin to be drained.

    async def work(self) -> None:
        to = next(plan for plan in self.workload.queues if plan.colocate_with is not None)
        assert to.colocate_with is not None
        count = self.choose.randint(1, 20)
        receive = partial(self._receive, to.colocate_with, count)
        if self.choose.randrange(CONCURRENT_ONE_IN):
            await self._move(to, receive)
            return
        messages = await self.call("receive", receive(self.client))
        await together(self._move(to, [message]) for message in messages or ())

    async def _receive(self, queue: str, count: int, through: AsyncClient | Transaction[Message]) -> list[Message]:
        messages = await through.receive(queue, max_messages=count, wait=WAIT_SECONDS)
        self.workload.delivered(messages)
        return messages

    async def _move(self, to: QueuePlan, source: list[Message] | _Receive) -> None:
        """One transaction moves the given messages, or those that it receives itself."""
        bodies: list[bytes] = []
        try:
            async with self.client.transaction() as tx:
                messages = source if isinstance(source, list) else await source(tx)
                for message in messages:
                    # The output has no dedup id, so remove the attempt separator.
                    payload = payload_of(message.body).replace(ATTEMPT_SEPARATOR, "/") + MOVED
                    self.workload.ledger.attempted(to.name, payload, again=True)
                    bodies.append(payload.encode() + SEPARATOR)
                    await tx.send(to.name, bodies[-1], key=message.key, headers=message.headers or None)
                await tx.ack(messages)
        except RaftqError as error:
            self.failed("transact", error, (TransactionAborted, *to.refusals))
            return
        self.workload.settled(messages)
        for body, receipt in zip(bodies, tx.receipts, strict=True):
            self.workload.acknowledged(to.name, receipt, body)
        self.succeeded("transact")
