"""Builds the copies that are sent when dead letters return from a dead-letter queue to a target queue.

A copy is a new message, which every subscription would get. So it can be *marked* with a header that names the
one subscription in which it had died. To all others it is then *foreign*, and they drop it
(`raftq.base.batch.returned`).

Rules:

1. A copy is marked if it returns to the queue in which it died, its subscription exists, and the queue has
   another. If the subscriptions cannot be listed, it is marked anyway, because receivers check too.
2. A foreign message that was dead-lettered gets no copy in the queue that it came from. The subscription
   that it was meant for has had its own.
3. A copy with a key is not marked in a log with retention by key (`keep_last`). It can supersede a message
   that another subscription still waits for, which would then get neither.
4. A copy is refused if its subscription has a filter that it does not match. A copy for any
   subscription is refused if it matches no filter. Sending it would lose the dead letter.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.batch import HeaderValue, encode_headers
from raftq.base.batch.returned import marker_for
from raftq.base.filters import Matcher, encode_filter
from raftq.base.limits import SECOND
from raftq.base.queue_options import FILTERS_KEY
from raftq.base.reserved_names import DEAD_HEADER_PREFIX, FOREIGN_HEADER, RETURNED_HEADER, is_copied
from raftq.client import legacy
from raftq.client.message import BaseMessage
from raftq.client.results import QueueDescription
from raftq.errors import RaftqError

_DESCRIBE_SECONDS: Final = 1.0
"""Describing a queue needs all of its Raft groups, and a return must not wait for one that it does not use."""

Describe = Callable[[str], Awaitable[QueueDescription]]


class DeadLetterCopy(NamedTuple):
    """The headers and timestamp to send with a dead letter's body and key.

    A marker header is valid only with this `timestamp`.
    """

    headers: dict[str, HeaderValue]
    timestamp: float | None
    receiver: str | None = None
    """The subscription that must have got the copy before the dead letter is removed."""
    refusal: str = ""
    """Why the copy must not be sent, or "" if it may be."""

    @property
    def header_bytes(self) -> int:
        return len(encode_headers(self.headers))


def filter_refusal(queue: str, subscription: str) -> str:
    return f"the filter of subscription {subscription} of {queue} no longer matches"


def missing_refusal(queue: str, subscription: str) -> str:
    return f"subscription {subscription} of {queue} no longer exists"


class _SubscriptionFilters:
    """A queue's subscriptions with their filters."""

    def __init__(self, queue: QueueDescription) -> None:
        self._queue = queue
        self.names = list(queue.subscriptions)
        texts = {name: encode_filter(wanted) for name, wanted in queue.filters.items()}
        self._matcher = Matcher(texts.get(name, "") for name in self.names)

    def check_filters(self, copy: DeadLetterCopy, *, is_exclusive: bool) -> DeadLetterCopy:
        """Return the copy with a refusal if no subscription would get it, or with its receiver."""
        queue = self._queue.name
        mask = self._matcher.match(copy.headers)
        matching = [name for bit, name in enumerate(self.names) if mask >> bit & 1]
        if copy.receiver in matching:
            return copy
        if copy.receiver in self.names:
            return copy._replace(refusal=filter_refusal(queue, copy.receiver))
        if copy.receiver and is_exclusive:
            return copy._replace(refusal=missing_refusal(queue, copy.receiver))
        if not self._queue.filters:
            return copy._replace(receiver=None)
        if not matching:
            return copy._replace(refusal=f"no filter of {queue} matches")
        return copy._replace(receiver=matching[0])


async def copies_of(
    letters: Sequence[BaseMessage],
    *,
    queue: str,
    config: Mapping[str, object],
    describe: Describe,
    clock: Callable[[], int],
    is_exclusive: bool = False,
) -> dict[BaseMessage, DeadLetterCopy]:
    """Return the copies to send to `queue`, by dead letter and in order. One without a copy is only removed.

    The dead letter of a deleted subscription goes to all others, or is refused with `is_exclusive`.

    Raises: RaftqError.
    """
    subscriptions = [_subscription_of(letter, queue) for letter in letters]
    filters = None
    if FILTERS_KEY in config and not all(subscriptions):
        # Only the description tells in which subscription such a copy has to arrive.
        filters = _SubscriptionFilters(await describe(queue))
    elif any(subscriptions):
        filters = await _filters_if_available(describe, queue)
    # A time from before that wait could be late in a queue that is ordered by timestamp.
    now_us = clock()
    return _build_copies(letters, queue, config, filters, now_us=now_us, is_exclusive=is_exclusive)


def _build_copies(
    letters: Sequence[BaseMessage],
    queue: str,
    config: Mapping[str, object],
    filters: _SubscriptionFilters | None,
    *,
    now_us: int,
    is_exclusive: bool,
) -> dict[BaseMessage, DeadLetterCopy]:
    """Apply the rules of `copies_of` without any I/O. `filters` is None if the subscriptions are unknown."""
    existing = None if filters is None else filters.names
    copies = {}
    for letter in letters:
        subscription = _subscription_of(letter, queue)
        if subscription and _died_as_foreign(letter, queue, subscription, existing or ()):
            continue
        headers = {name: value for name, value in letter.headers.items() if is_copied("header", name)}
        is_one_of_several = existing is None or (subscription in existing and len(existing) > 1)
        may_supersede = letter.key and config.get("keep_last")
        if subscription and is_one_of_several and not may_supersede:
            headers[RETURNED_HEADER] = marker_for(subscription, queue=queue, time_us=now_us)
            copy = DeadLetterCopy(headers, now_us / SECOND, subscription)
        else:
            copy = DeadLetterCopy(headers, None, subscription)
        copies[letter] = filters.check_filters(copy, is_exclusive=is_exclusive) if filters else copy
    return copies


def _subscription_of(letter: BaseMessage, queue: str) -> str | None:
    """Return the subscription in which the message died, if that was in this queue."""
    subscription = letter.headers.get(DEAD_HEADER_PREFIX + "subscription")
    is_from_queue = letter.headers.get(DEAD_HEADER_PREFIX + "queue") == queue
    return subscription if is_from_queue and isinstance(subscription, str) else None


def _died_as_foreign(letter: BaseMessage, queue: str, subscription: str, existing: Collection[str]) -> bool:
    if letter.headers.get(FOREIGN_HEADER) is True:
        return True
    time_us = letter.source.time_us(letter.offset)
    return legacy.died_as_foreign(letter.headers, queue, subscription, existing, time_us=time_us)


async def _filters_if_available(describe: Describe, queue: str) -> _SubscriptionFilters | None:
    try:
        async with asyncio.timeout(_DESCRIBE_SECONDS):
            return _SubscriptionFilters(await describe(queue))
    except RaftqError, TimeoutError:
        return None
