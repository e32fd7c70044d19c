"""Sends batches of jobs of which a few fail, as part of the simulator's removal workload (`removing.py`).

Each batch leaves a dead letter or two between acknowledged messages. Replicas then split the batch into single
messages, to delete the others. This module checks that the dead letters survive unchanged.
"""

import random
from typing import Final

from raftq.base.wire.control import LETTERS_MAX
from raftq.client.client import AsyncClient
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.marked import MarkedMessages

FAILURES: Final = "failures"
_BATCH_MESSAGES: Final = (8, 24)
_FAILURES_MAX: Final = 2
_REDRIVES_ONE_IN: Final = 3
"""After a redrive the queue model no longer knows which dead letters must stay, so most runs have none."""
_REDRIVE_TURN_ONE_IN: Final = 6


class FailingJobs:
    """Makes the calls of one client. Errors that faults explain are left to the caller."""

    def __init__(self, messages: MarkedMessages, choose: random.Random) -> None:
        self._messages = messages
        self._choose = choose
        self._redrives = not choose.randrange(_REDRIVES_ONE_IN)
        self._dead: dict[int, object] = {}
        """The unique mark (see `marked.py`) of each confirmed dead letter, by offset."""

    async def take_turn(self, client: AsyncClient) -> None:
        """Send a batch and handle it. Then list the dead letters, or redrive one."""
        choose = self._choose
        count = choose.randint(*_BATCH_MESSAGES)
        await client.send_many(FAILURES, **self._messages.draw([None] * count))
        await self._handle(client)
        if self._redrives and self._dead and not choose.randrange(_REDRIVE_TURN_ONE_IN):
            offset = choose.choice(list(self._dead))
            del self._dead[offset]
            await client.redrive(FAILURES, offsets=[(0, offset)])
        elif choose.randrange(2):
            await self.check_dead_letters(client)

    async def _handle(self, client: AsyncClient) -> None:
        jobs = await client.receive(FAILURES, max_messages=100, wait=0)
        marks = {job.offset: self._messages.check(job) for job in jobs}
        self._choose.shuffle(jobs)
        failures = self._choose.randint(1, _FAILURES_MAX)
        if succeeded := jobs[failures:]:
            await client.ack(succeeded)
        if failed := jobs[:failures]:
            await client.nack(failed, reject=True)
            self._dead |= {job.offset: marks[job.offset] for job in failed}

    async def check_dead_letters(self, client: AsyncClient) -> None:
        letters = await client.dead_letters(FAILURES, limit=LETTERS_MAX)
        marks = {letter.offset: self._messages.check(letter) for letter in letters}
        wrong = [offset for offset, mark in self._dead.items() if marks.get(offset) != mark]
        if wrong or len(marks) < len(letters):
            listed = [letter.offset for letter in letters]
            raise ViolationError(f"the dead letters {listed} lack or repeat some of {self._dead}")
