"""The simulator's workload of deep queues, whose backlogs exceed the shrunken bounds of `raftq.sim.small_bounds`.

A reminder is a message that is delayed by a year. `DeliveryProgress` checks each delivery, and `CopyCheck`
the backlog that is left. This module adds the rules that only a client can check:

1. A new subscription is never refused.
2. After the faults, a receive that is already waiting gets a message that is sent behind many reminders.
"""

import asyncio
import itertools
import random
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.errors import InvalidArgument
from raftq.sim.checks.feature_coverage import DEEP
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.small_bounds import BEYOND_BOUNDS
from raftq.sim.workloads.side_load import SideLoad

_JOBS: Final = "deep.jobs"
_RANKED: Final = "deep.ranked"
"""The queue with priorities."""
_LATE: Final = "late"
_PRIORITIES: Final = 3
_OPTIONS: Final[Mapping[str, Any]] = {
    "partitions": 1,
    "ordering": "key",
    "visibility_timeout": 3,
    "delivery_limit": None,
}
_FAIR_ONE_IN: Final = 4
_REMINDER_SECONDS: Final = 365 * 86_400.0
_RETRY_SECONDS: Final = (0.0, 0.5, 6.0)
_RECEIVE_COUNTS: Final = (1, 3, 3, 12, BEYOND_BOUNDS)
_WAIT_SECONDS: Final = 10.0
_SEND_PAUSE_SECONDS: Final = 2.0
_RECEIVE_PAUSE_SECONDS: Final = 0.4
_MANAGE_PAUSE_SECONDS: Final = 2.0


class DeepLoad(SideLoad):
    """Fills two ordered queues in bursts, and fails much of what it receives. `pace` stretches the pauses."""

    name = DEEP
    queues = (_JOBS, _RANKED)

    def __init__(self, cluster: SimCluster, choose: random.Random, *, pace: float) -> None:
        super().__init__(cluster, choose)
        self._pace = pace
        self._numbers = itertools.count()
        self._subscriptions = {queue: [DEFAULT_SUBSCRIPTION] for queue in self.queues}
        kinds = [self._send_reminders, self._send_scattered, self._send_hot_key, self._send_expiring, self._send_jobs]
        self._bursts = {queue: itertools.cycle(choose.sample(kinds, len(kinds))) for queue in self.queues}

    async def start(self) -> None:
        self._process, self._client = self._connect()
        await self._process.spawn(self._create())
        pauses = {
            self._send_burst: _SEND_PAUSE_SECONDS,
            self._consume: _RECEIVE_PAUSE_SECONDS,
            self._manage: _MANAGE_PAUSE_SECONDS,
        }
        for queue in self.queues:
            for turn, pause in pauses.items():
                self._spawn(self._process, self._repeat(partial(turn, queue), pause * self._pace))

    async def _create(self) -> None:
        is_fair = not self._choose.randrange(_FAIR_ONE_IN)
        await self._client.create_queue(_JOBS, fair=is_fair, on_expiry="discard", **_OPTIONS)
        await self._client.create_queue(_RANKED, priorities=_PRIORITIES, **_OPTIONS)

    # --- Sending -------------------------------------------------------------------------------

    def _new_keys(self, count: int) -> list[bytes]:
        return [b"key %d" % next(self._numbers) for _ in range(count)]

    async def _send(self, queue: str, keys: list[bytes], **options: Any) -> None:
        """Send a message for each key. By default they get random priorities, of which most are low."""
        if queue == _RANKED:
            priorities = self._choose.choices(range(_PRIORITIES), weights=(6, 2, 1), k=len(keys))
            options.setdefault("priority", priorities)
        bodies = [b"%d" % next(self._numbers) for _ in keys]
        await self._client.send_many(queue, bodies, keys=keys, **options)
        self.counters["deep messages sent"] += len(keys)

    async def _send_burst(self, queue: str) -> None:
        """Send the next kind of backlog, and behind it some messages that it must not hold up."""
        await next(self._bursts[queue])(queue)
        priority = _PRIORITIES - 1 if queue == _RANKED else 0
        await self._send(queue, self._new_keys(3), priority=priority)

    async def _send_reminders(self, queue: str) -> None:
        keys = self._new_keys(self._choose.choice((1, BEYOND_BOUNDS)))
        await self._send(queue, self._choose.choices(keys, k=BEYOND_BOUNDS), delay=_REMINDER_SECONDS)

    async def _send_scattered(self, queue: str) -> None:
        """Send reminders that alternate with messages that are due now or soon."""
        delays = [_REMINDER_SECONDS, self._choose.choice((0.0, 1.0))] * (BEYOND_BOUNDS // 2)
        await self._send(queue, self._new_keys(len(delays)), delay=delays)

    async def _send_hot_key(self, queue: str) -> None:
        await self._send(queue, [b"hot"] * BEYOND_BOUNDS)

    async def _send_expiring(self, queue: str) -> None:
        """Send messages with distinct expiries, in random order, and so close that one tick finds them all due."""
        seconds = self._choose.choice((0.05, 1.0))
        lifetimes = [seconds + number * 2e-6 for number in range(BEYOND_BOUNDS)]
        self._choose.shuffle(lifetimes)
        await self._send(queue, self._new_keys(BEYOND_BOUNDS), ttl=lifetimes)

    async def _send_jobs(self, queue: str) -> None:
        keys = self._new_keys(BEYOND_BOUNDS)
        await self._send(queue, self._choose.choices(keys, k=BEYOND_BOUNDS))

    # --- Consuming -----------------------------------------------------------------------------

    async def _consume(self, queue: str) -> None:
        messages = await self._client.receive(
            queue,
            subscription=self._choose.choice(self._subscriptions[queue]),
            max_messages=self._choose.choice(_RECEIVE_COUNTS),
            wait=self._choose.choice((0.0, 0.5)),
        )
        if not messages:
            return
        self.counters["deep messages received"] += len(messages)
        fate = self._choose.choice(("ack", "ack", "retry", "retry", "reject", "reject", "abandon"))
        if fate == "ack":
            await self._client.ack(messages)
        elif fate == "retry":
            await self._client.nack(messages, delay=self._choose.choice(_RETRY_SECONDS))
        elif fate == "reject":
            await self._client.nack(messages, reject=True)

    async def _manage(self, queue: str) -> None:
        """Redrive dead letters, or add the late subscription."""
        if _LATE not in self._subscriptions[queue] and not self._choose.randrange(3):
            await self._subscribe(queue)
            return
        subscription = self._choose.choice(self._subscriptions[queue])
        await self._client.redrive(queue, subscription=subscription)

    async def _subscribe(self, queue: str) -> None:
        try:
            await self._client.subscribe(queue, _LATE, start="earliest")
        except InvalidArgument as error:
            raise ViolationError(f"a late subscription was refused: {error}") from error
        self._subscriptions[queue].append(_LATE)
        self.counters["late subscriptions"] += 1

    # --- The final check -----------------------------------------------------------------------

    async def _check_end(self) -> None:
        await self._process.spawn(self._check_wake_up(self._choose.choice(self.queues)))

    async def _check_wake_up(self, queue: str) -> None:
        """Check that a waiting receive gets a message from behind many reminders (rule 2).

        It uses a new subscription, where no older message can wake the receive.
        """
        name = "waiting"
        await self._client.subscribe(queue, name, start="latest")
        receiving = asyncio.ensure_future(self._client.receive(queue, subscription=name, wait=_WAIT_SECONDS))
        await self._send_reminders(queue)
        await self._send(queue, self._new_keys(1))
        if not await receiving:
            raise ViolationError(f"a receive from {queue} got nothing from behind the reminders")
