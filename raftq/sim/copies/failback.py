"""Goes back after a failover: resends several times from an old primary whose messages go on dying.

Every message that the old primary would still deliver or forward must reach the promoted queues exactly once.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.base.limits import SECOND
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.copies.standby import resending
from raftq.copies.standby.mirror import StandbyMirror
from raftq.federation.member import ClusterClient
from raftq.sim.backups.sites import OPERATOR, OperatorCommand, during
from raftq.sim.copies.record import Findings
from raftq.sim.operators.site import SimSite

_DEAD_LETTERS: Final = "failback-failed"
_FORWARDING: Final = "failback-orders"
_KEEPING: Final = "failback-mails"
"""It has no dead-letter queue, so its dead letters can be redriven."""
_QUEUES: Final = (_FORWARDING, _KEEPING, _DEAD_LETTERS)
_PATTERN: Final = "failback-*"
_ROUNDS: Final = 3
_RECEIVE_SECONDS: Final = 0.2
_EXPIRING_MESSAGES: Final = 20
_LIFETIME_SECONDS_MAX: Final = 0.15
"""About as long as a resend takes, so that messages die during one."""
_FORWARDING_SECONDS: Final = 1.0


class Failback:
    """One failover and its resends, with queues of their own."""

    def __init__(self, *, primary: SimSite, standby: SimSite, findings: Findings, choose: random.Random) -> None:
        self._loop = primary.loop
        self._process = OperatorCommand(OPERATOR, primary, standby, client_type=ClusterClient)
        self._findings = findings
        self._choose = choose
        self._numbers = itertools.count(1)
        self._due: set[bytes] = set()
        """The bodies that the next complete resend must have brought to the target."""
        self._dead: set[bytes] = set()
        """The dead letters of `_KEEPING`."""
        self._arrivals: Counter[bytes] = Counter()

    async def play(self) -> None:
        """Fail over, resend, and delete the queues. Raises: ViolationError if a call fails."""
        await self._run(self._fail_over)
        for _ in range(_ROUNDS):
            await self._run(self._use_old_primary)
            if self._choose.randrange(3) == 0:
                await self._interrupt_resend()
            if self._choose.randrange(3) == 0:
                await self._run(self._resend_dead_letters)
            await self._run(self._resend)
        await self._run(self._delete_queues)

    async def _run(self, work: Callable[[ClusterClient, ClusterClient], Awaitable[None]]) -> None:
        async def main(old: ClusterClient, new: ClusterClient) -> None:
            async with old, new:
                await work(old, new)

        with during("a failback"):
            await self._process.run(main)

    async def _fail_over(self, old: ClusterClient, new: ClusterClient) -> None:
        await old.create_queue(_DEAD_LETTERS)
        await old.create_queue(_FORWARDING, dead_letter_queue=_DEAD_LETTERS)
        await old.create_queue(_KEEPING)
        await self._send(old, _FORWARDING)
        await StandbyMirror(old, new, _PATTERN).run(once=True)
        await new.cluster.promote(_PATTERN)

    async def _send(self, client: AsyncClient, queue: str) -> None:
        bodies = [self._new_body() for _ in range(self._choose.randint(1, 5))]
        await client.send_many(queue, bodies)

    def _new_body(self) -> bytes:
        body = b"<resent %d>" % next(self._numbers)
        self._due.add(body)
        return body

    async def _use_old_primary(self, old: ClusterClient, _new: ClusterClient) -> None:
        if self._choose.randrange(2):
            await old.redrive(_KEEPING)
            self._due |= self._dead
            self._dead.clear()
        for queue in (_FORWARDING, _KEEPING):
            await self._send(old, queue)
            messages = await _receive_all(old, queue)
            rejected = [each for each in messages if self._choose.randrange(3) == 0]
            await old.nack(rejected, reject=True)
            await old.nack([each for each in messages if each not in rejected], count=False, delay=0)
            if queue == _KEEPING:
                self._dead.update(bytes(each.body) for each in rejected)
                self._due -= self._dead
        async with old.producer(_FORWARDING) as producer:
            for _ in range(_EXPIRING_MESSAGES):
                await producer.submit(self._new_body(), ttl=self._choose.uniform(0.001, _LIFETIME_SECONDS_MAX))

    async def _interrupt_resend(self) -> None:
        self._findings.count("interrupted resends")
        until = self._loop.now + self._choose.uniform(0, _LIFETIME_SECONDS_MAX) * SECOND

        async def work(old: ClusterClient, new: ClusterClient) -> None:
            await resending.resend(old, new, _PATTERN)

        await self._process.interrupt(work, lambda: self._loop.now >= until)

    async def _resend_dead_letters(self, old: ClusterClient, new: ClusterClient) -> None:
        """Leave out the queue that they come from, as does a run for another queue that forwards there."""
        await resending.resend(old, new, _DEAD_LETTERS)

    async def _resend(self, old: ClusterClient, new: ClusterClient) -> None:
        self._findings.count("resends")
        results = {each.name: each for each in await resending.resend(old, new, _PATTERN)}
        await asyncio.sleep(_FORWARDING_SECONDS)
        if results[_FORWARDING].dead:  # They were on their way, and the command has asked for a repetition.
            await resending.resend(old, new, _PATTERN)
        for queue in _QUEUES:
            messages = await _receive_all(new, queue)
            await new.ack(messages)
            self._arrivals.update(bytes(each.body) for each in messages)
        if missing := self._due - self._arrivals.keys():
            self._findings.report("not resent", f"{min(missing)!r}, after {list(results.values())}")
        if repeated := [body for body, count in self._arrivals.items() if count > 1]:
            self._findings.report("resent twice", repr(repeated[0]))

    async def _delete_queues(self, old: ClusterClient, new: ClusterClient) -> None:
        for client, queue in itertools.product((old, new), _QUEUES):
            await client.delete_queue(queue, force=True)


async def _receive_all(client: AsyncClient, queue: str) -> list[Message]:
    received: list[Message] = []
    while messages := await client.receive(queue, max_messages=1_000, wait=_RECEIVE_SECONDS):
        received += messages
    return received
