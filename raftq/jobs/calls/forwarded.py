"""Sends chosen dead letters from a dead-letter queue back to their source, without receiving any.

`raftq dead return`, `raftq job retry` and SQS move tasks use this. It selects and removes the dead letters,
and `returns.DeadLetterReturner` sends their copies. `holder` is always the name of the dead-letter queue.

Rules:
1. Dead letters are read from the log, and cancelled once their copies are stored. So the others keep their
   delivery counts and their order, however many they are.
2. A pass stops at the offsets at which the queue ended when it began, because copies can die again at once.
3. A pass keeps no record. What it has not yet returned is still in the queue, where the next pass finds it.
4. Reading ignores the order of keys. So a pass leaves the dead letters behind one that can return later (`KeyOrder`).
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from raftq import AsyncClient, PartitionDescription
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.jumps import Jumps
from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.client.internal.message_walk import MessageWalker, WalkedMessage, WalkStep
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.state import keyring_of, next_timestamp
from raftq.federation.internal.requests import clusters_with
from raftq.jobs.calls.names import sqs_id_at
from raftq.jobs.calls.progress import first_job_header
from raftq.jobs.calls.reading import flows_in, level_in
from raftq.jobs.calls.returns import (
    SHOWN_DEDUP_ID,
    DeadLetterReturner,
    KeyOrder,
    Sent,
    check_removal,
    return_from_log,
    sole_subscription,
)
from raftq.jobs.calls.seen import DeadLetterOrigin
from raftq.worker.grants import NeededGrant

_RETURNED_TOGETHER: Final = 100
"""A crash between the send and the removal can duplicate this many dead letters."""


async def open_return(client: AsyncClient, *, holder: str, queue: str) -> DeadLetterReturner:
    """Prepare to return dead letters from the queue `holder` to `queue`. Raises: RaftqError."""
    keyring = keyring_of(client)
    return DeadLetterReturner(
        client=client,
        source=await client.get_queue(holder),
        target=await client.get_queue(queue),
        keyring=keyring if keyring.has("*") or keyring.names() else None,
        clock=partial(next_timestamp, client),
        publish=partial(client.send_many, queue, acks="quorum"),
        shown_id=_shown_id,
        clusters=partial(clusters_with, client, queue),
        added_headers=first_job_header,
        priority_in=level_in,
    )


async def _shown_id(letter: BaseMessage) -> str | None:
    """Return the first SQS message id of a dead letter that was sent to an SQS FIFO queue, or else None."""
    match str(letter.headers.get(DEAD_HEADER_PREFIX + "first-position", "")).rsplit(" ", 2):
        case [identity, partition, offset] if SHOWN_DEDUP_ID in letter.headers:
            return sqs_id_at(identity, partition, offset)
    return None


def grants_to_return(*, holder: str, queue: str) -> list[NeededGrant]:
    """Return the grants that move dead letters from the default subscription of `holder` back to `queue`."""
    return [
        NeededGrant("receive", holder),
        NeededGrant("send", holder),
        NeededGrant("manage", holder, DEFAULT_SUBSCRIPTION),
        NeededGrant("send", queue),
    ]


@dataclass(slots=True)
class SubscriptionReturn:
    """Returns the dead letters of one subscription for `raftq dead return`, and counts the outcomes."""

    client: AsyncClient
    origin: DeadLetterOrigin
    holder: str
    dry_run: bool = False
    returned: int = 0
    kept: Counter[str] = field(default_factory=Counter)
    """The dead letters that were not returned, by reason."""
    in_flight: int = 0
    """Dead letters that were left, because they are in flight to a consumer of the dead-letter queue."""
    unreadable: int = 0
    flows: dict[str, str] = field(default_factory=dict)
    """The flows of the returned jobs: by id, the queue of those jobs."""

    async def run(self, on_progress: Callable[[int, int], None]) -> None:
        """Make one pass over the dead-letter queue. Raises: RaftqError.

        `on_progress` gets the number of offsets searched, and their total.
        """
        returner = await open_return(self.client, holder=self.holder, queue=self.origin.queue)
        returner = replace(returner, is_exclusive=True)
        subscription = await sole_subscription(self.client, self.holder)
        messages = await MessageWalker.open(self.client, self.holder, only=self.origin.has, subscription=subscription)
        rows = (await self.client.describe_queue(self.holder)).partitions
        total = sum(_stored_below(row, row.next_offset) for row in rows)
        if not self.dry_run:
            await check_removal(self.client, self.holder)
        order = KeyOrder(returner.source)
        searched = 0
        for row in rows:
            offsets = range(row.next_offset)
            steps = messages.walk(row.partition, offsets, tried=None, keeps=lambda each: each.state != "dead")
            async for step in steps:
                await self._return(returner, self._returnable(step, order))
                on_progress(searched + _stored_below(row, step.stop), total)
            searched += _stored_below(row, row.next_offset)

    def _returnable(self, step: WalkStep, order: KeyOrder) -> list[WalkedMessage]:
        """Return the dead letters of a step that this pass can return, and count the others."""
        in_flight = [each for each in step.found if each.detail.state == "in_flight"]
        order.leave([*in_flight, *step.locked])
        free, behind = order.split(each for each in step.found if each.detail.state != "in_flight")
        self.in_flight += len(in_flight)
        self.unreadable += step.unreadable
        self.kept.update(behind.values())
        return free

    async def _return(self, returner: DeadLetterReturner, waiting: list[WalkedMessage]) -> None:
        for start in range(0, len(waiting), _RETURNED_TOGETHER):
            part = waiting[start : start + _RETURNED_TOGETHER]
            if self.dry_run:
                kept = await returner.would_keep([each.message for each in part])
                self.returned += len(part) - len(kept)
            else:
                kept = await return_from_log(self.client, returner, part, self._count)
            self.kept.update(kept.values())

    def _count(self, sent: Sent) -> None:
        self.returned += len(sent)
        self.flows |= dict.fromkeys(flows_in(each.body for each in sent), self.origin.queue)


def _stored_below(row: PartitionDescription, stop: int) -> int:
    """Count the partition's messages from its first offset up to `stop`."""
    stop = min(max(stop, row.first_offset), row.next_offset)
    return Jumps.of(row.jumps).messages_between(row.first_offset, stop)
