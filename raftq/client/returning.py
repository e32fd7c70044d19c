"""Builds the copies in which letters leave a dead-letter queue. `raftq.batch.returned` has the terms.

Rules:

1. A copy is marked if it returns to its origin, its subscription exists, and the queue has another.
   If the subscriptions cannot be listed, it is marked anyway, because receivers check too.
2. A letter that died as a foreign one has no copy in its origin. Its addressee has had its own.
3. A copy with a key is not marked in a log with `keep_last`. It can supersede a message that another
   subscription still waits for, which would then get neither.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.batch import HeaderValue
from raftq.batch.returned import FOREIGN, MARKER, addressee_of, marker_for
from raftq.client.message import BaseMessage
from raftq.client.ports import SECOND_US
from raftq.client.results import QueueDescription
from raftq.errors import RaftqError

_ORIGIN: Final = "raftq-dead-"
_DESCRIBE_SECONDS: Final = 1.0
"""A description needs all of a queue's groups, and a move must not wait for one that it does not use."""

Describe = Callable[[str], Awaitable[QueueDescription]]


class Copy(NamedTuple):
    """What to send with a letter's body and key. A marker is void with any other `timestamp`."""

    headers: dict[str, HeaderValue]
    timestamp: float | None


async def copies_of(
    letters: Sequence[BaseMessage],
    *,
    queue: str,
    config: Mapping[str, object],
    describe: Describe,
    clock: Callable[[], int],
) -> dict[BaseMessage, Copy]:
    """The copies to send to `queue`, by letter and in order. Letters without one are only removed."""
    existing = None
    if any(_subscription_of(letter, queue) for letter in letters):
        existing = await _subscriptions(describe, queue)
    # A time from before that wait could be late in a queue that is ordered by timestamp.
    now_us = clock()
    copies = {}
    for letter in letters:
        subscription = _subscription_of(letter, queue)
        if subscription and _died_as_foreign(letter, queue, subscription, existing or ()):
            continue
        headers = {
            name: value for name, value in letter.headers.items() if not name.startswith(_ORIGIN)
        }
        is_one_of_several = existing is None or (subscription in existing and len(existing) > 1)
        may_supersede = letter.key and config.get("keep_last")
        if subscription and is_one_of_several and not may_supersede:
            headers[MARKER] = marker_for(subscription, queue=queue, time_us=now_us)
            copies[letter] = Copy(headers, now_us / SECOND_US)
        else:
            copies[letter] = Copy(headers, None)
    return copies


def _subscription_of(letter: BaseMessage, queue: str) -> str | None:
    """The subscription in which the letter died, if that was in this queue."""
    subscription = letter.headers.get(_ORIGIN + "subscription")
    is_from_queue = letter.headers.get(_ORIGIN + "queue") == queue
    return subscription if is_from_queue and isinstance(subscription, str) else None


def _died_as_foreign(
    letter: BaseMessage, queue: str, subscription: str, existing: Collection[str]
) -> bool:
    if letter.headers.get(FOREIGN) is True:
        return True
    # A node of 0.6.0 sets no flag, but forwards the marker.
    time_us = letter.source.time_us(letter.offset)
    addressee = addressee_of(letter.headers, queue=queue, time_us=time_us)
    return addressee != subscription and addressee in existing


async def _subscriptions(describe: Describe, queue: str) -> Collection[str] | None:
    try:
        async with asyncio.timeout(_DESCRIBE_SECONDS):
            return (await describe(queue)).subscriptions
    except (RaftqError, TimeoutError):
        return None
