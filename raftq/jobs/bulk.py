"""Sends the calls of a `Batch` to the cluster with few requests, and returns a receipt or an error for each.

Rules:

1. Calls with one key are stored in their order. The calls go out in consecutive rounds. A call of a task
   with `unique=` takes several requests, so it shares no round with another call of its key or unique value.
   A call that replaces a cancelled job of its `dedup_id` is stored at the end of its round, so it ends that round.
2. After an error, no more is sent to that queue. A later call could overtake the failed one, and
   during an outage each request would wait for its own timeout.
3. A call that its queue cannot take, as for its size, holds back only the later calls of its key. After such
   a refusal the calls are checked against the queue's current options, and the others are sent again.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from itertools import dropwhile
from typing import Final

from raftq import QueueSummary
from raftq.base.env import ambient
from raftq.base.limits import SECOND
from raftq.base.task_groups import at_most, together
from raftq.client.internal.own_sends import check_send
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError
from raftq.jobs.coalescing_rules import originals_in_batch
from raftq.jobs.core.task_queues import OutgoingCall, TaskQueues, check_delay
from raftq.jobs.on_failure import check_call_size
from raftq.jobs.unique import SentCall, UniqueSender, rules_of

_CALLS_AT_ONCE: Final = 5_000
"""Each chunk of this size gets the client's whole timeout, and blocks the client's thread only briefly."""

_UNIQUE_AT_ONCE: Final = 256
"""One request can look up this many keys. The records of their unique values (`unique.py`) also fit one append."""

_UNIQUE_PARTS_AT_ONCE: Final = 3
"""The client prepares one part while the cluster works on another."""


class BulkSend:
    """Sends one batch. `prepare` is awaited for each call before any call to the same queue is sent."""

    def __init__(
        self,
        calls: Sequence[OutgoingCall],
        queues: TaskQueues,
        unique: UniqueSender,
        prepare: Callable[[OutgoingCall], Awaitable[None]],
    ) -> None:
        self._calls = calls
        self._queues = queues
        self._unique = unique
        self._prepare = prepare
        self._results: dict[int, SentCall | RaftqError] = {}
        """By position in `calls`."""
        self._errors: dict[str, RaftqError] = {}
        """The first error of each queue."""

    async def run(self) -> list[SentCall | RaftqError]:
        """Return the result of each call. A unique call that duplicates an earlier one shares its result."""
        by_queue: dict[str, list[int]] = defaultdict(list)
        for position, call in enumerate(self._calls):
            by_queue[call.queue_name].append(position)
        await together(self._send_to(name, positions) for name, positions in by_queue.items())
        return [
            self._results.get(position) or self._errors[call.queue_name] for position, call in enumerate(self._calls)
        ]

    async def _send_to(self, queue_name: str, positions: list[int]) -> None:
        await self._send_until_error(queue_name, positions)
        if not _is_refusal(self._errors.get(queue_name)):
            return
        await self._queues.refresh(queue_name)
        queue = self._queues.known(queue_name)
        if queue is None:
            return
        refused = self._refused_in_order(positions)
        faults = self._faults(queue, refused)
        if not faults:
            return
        error = self._errors.pop(queue_name)
        for position in positions:
            self._results.setdefault(position, error)
        for position in refused:
            del self._results[position]
        self._results.update(faults)
        await self._send_until_error(queue_name, [each for each in refused if each not in faults])

    def _refused_in_order(self, positions: list[int]) -> list[int]:
        """Return the refused and unsent calls that can still be stored in the order of their keys."""
        by_key: dict[bytes | int, list[int]] = defaultdict(list)
        for position in positions:
            by_key[self._calls[position].key or position].append(position)
        refused: list[int] = []
        for of_key in by_key.values():
            rest = list(dropwhile(self._is_stored, of_key))
            if all(_is_refusal(self._results[each]) for each in rest if each in self._results):
                refused += rest
        return sorted(refused)

    def _is_stored(self, position: int) -> bool:
        return isinstance(self._results.get(position), SentCall)

    def _faults(self, queue: QueueSummary, positions: list[int]) -> dict[int, RaftqError]:
        """Return the errors of the calls that the queue cannot take, and of the later calls of their keys."""
        faults: dict[int, RaftqError] = {}
        by_key: dict[bytes | int, RaftqError] = {}
        for position in positions:
            call = self._calls[position]
            key = call.key or position
            if fault := by_key.get(key) or self._fault(queue, call):
                faults[position] = by_key[key] = fault
        return faults

    def _fault(self, queue: QueueSummary, call: OutgoingCall) -> RaftqError | None:
        try:
            check_call_size(call, queue.config)
            check_delay(call, queue.name, queue.config)
            options = self._queues.message_in(queue, call).options
            check_send(options=options, now_us=int(ambient.wall_seconds() * SECOND))
        except (InvalidArgument, MessageTooLarge) as error:
            return error
        return None

    async def _send_until_error(self, queue_name: str, positions: list[int]) -> None:
        try:
            for position in positions:
                await self._prepare(self._calls[position])
            queue = rules_of(await self._queues.summary(queue_name))
            replacing = await self._replacing(positions) if queue.is_ordered else set()
        except RaftqError as error:
            self._errors[queue_name] = error
            return
        calls = {position: self._calls[position] for position in positions}
        originals = originals_in_batch(calls, queue, ambient.wall_seconds())
        distinct = list(dict.fromkeys(originals.values()))
        unique = {each for each in distinct if self._unique.needs_token(self._calls[each], queue)}
        for members in self._rounds(distinct, unique, replacing):
            if members[0] not in unique:
                for start in range(0, len(members), _CALLS_AT_ONCE):
                    await self._send_plain(queue_name, members[start : start + _CALLS_AT_ONCE])
            else:
                starts = range(0, len(members), _UNIQUE_AT_ONCE)
                parts = (members[start : start + _UNIQUE_AT_ONCE] for start in starts)
                sends = (self._send_unique(queue_name, part) for part in parts)
                await at_most(_UNIQUE_PARTS_AT_ONCE, sends)
        for position, original in originals.items():
            if original in self._results:
                self._results[position] = self._results[original]

    async def _replacing(self, positions: list[int]) -> set[int]:
        """Return the calls that will replace a job of their `dedup_id`, and have later calls of their key."""
        last_of_key = {self._calls[position].key: position for position in positions}
        replacing: set[int] = set()

        async def look_up(position: int) -> None:
            call = self._calls[position]
            is_followed = call.key is not None and position != last_of_key[call.key]
            if is_followed and call.has_task_id and await self._queues.would_replace(call):
                replacing.add(position)

        await at_most(_UNIQUE_AT_ONCE, map(look_up, positions))
        return replacing

    def _rounds(self, positions: list[int], unique: set[int], replacing: set[int]) -> list[list[int]]:
        """Split the calls into rounds that keep each key's order: even ones of plain calls, odd of unique calls."""
        rounds: dict[int, list[int]] = defaultdict(list)
        plain_round_of: dict[bytes | str | None, int] = {}
        for position in positions:
            call = self._calls[position]
            group = call.key or call.unique
            number = plain_round_of.get(group, 0)
            if position in unique:
                number += 1
                plain_round_of[group] = number + 1
            elif position in replacing:
                plain_round_of[group] = number + 2
            rounds[number].append(position)
        return [rounds[number] for number in sorted(rounds)]

    async def _send_plain(self, queue_name: str, positions: list[int]) -> None:
        if queue_name in self._errors:
            return
        calls = [self._calls[position] for position in positions]
        results = await self._queues.send_many(queue_name, calls)
        for position, call, result in zip(positions, calls, results, strict=True):
            if isinstance(result, RaftqError):
                self._fail(position, result)
            else:
                self._results[position] = SentCall(call, result)

    async def _send_unique(self, queue_name: str, positions: list[int]) -> None:
        if queue_name in self._errors:
            return
        calls = [self._calls[position] for position in positions]
        results = await self._unique.send_many(queue_name, calls)
        for position, result in zip(positions, results, strict=True):
            if isinstance(result, RaftqError):
                self._fail(position, result)
            else:
                self._results[position] = result

    def _fail(self, position: int, error: RaftqError) -> None:
        self._results[position] = error
        self._errors.setdefault(self._calls[position].queue_name, error)


def _is_refusal(result: SentCall | RaftqError | None) -> bool:
    """Whether nothing was stored, for a reason that may be the fault of a single call."""
    return isinstance(result, (InvalidArgument, MessageTooLarge)) and result.outcome == "not_applied"
