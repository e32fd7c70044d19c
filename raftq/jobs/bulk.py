"""Sends the calls of a batch with few requests, and gives each its receipt or its error.

Rules:
1. Calls with one key are stored in their order. A unique call takes several requests, so it is not
   in the same round as another call of its key.
2. After an error, no more is sent to that queue. A later call could overtake the failed one, and
   during an outage each request would wait for its own timeout.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftq.errors import RaftqError
from raftq.jobs.core.queues import Outgoing, TaskQueues
from raftq.jobs.unique import Sent, UniqueSender
from raftq.task_groups import at_most, together

_CALLS_AT_ONCE: Final = 5_000
"""Each such part has the client's timeout to itself, and holds up the client's thread only briefly."""

_UNIQUE_AT_ONCE: Final = 128


class BulkSend:
    """The sending of one batch. `prepare` gets each call before any of its queue is sent."""

    def __init__(
        self,
        calls: Sequence[Outgoing],
        queues: TaskQueues,
        unique: UniqueSender,
        prepare: Callable[[Outgoing], Awaitable[None]],
    ) -> None:
        self._calls = calls
        self._queues = queues
        self._unique = unique
        self._prepare = prepare
        self._results: dict[int, Sent | RaftqError] = {}
        """By position in `calls`."""
        self._errors: dict[str, RaftqError] = {}
        """The first error of each queue."""

    async def run(self) -> list[Sent | RaftqError]:
        """Calls with the same unique value share the result of the first."""
        first_with: dict[str, int] = {}
        originals = [
            position if call.unique is None else first_with.setdefault(call.unique, position)
            for position, call in enumerate(self._calls)
        ]
        by_queue: dict[str, list[int]] = defaultdict(list)
        for position in dict.fromkeys(originals):
            by_queue[self._calls[position].queue_name].append(position)
        await together(self._send_to(name, positions) for name, positions in by_queue.items())
        return [
            self._results.get(position) or self._errors[self._calls[position].queue_name]
            for position in originals
        ]

    async def _send_to(self, queue_name: str, positions: list[int]) -> None:
        try:
            for position in positions:
                await self._prepare(self._calls[position])
        except RaftqError as error:
            self._errors[queue_name] = error
            return
        for members in self._rounds(positions):
            if self._calls[members[0]].unique is None:
                for start in range(0, len(members), _CALLS_AT_ONCE):
                    await self._send_plain(queue_name, members[start : start + _CALLS_AT_ONCE])
            else:
                sends = (self._send_unique(queue_name, position) for position in members)
                await at_most(min(_UNIQUE_AT_ONCE, len(members)), sends)

    def _rounds(self, positions: list[int]) -> list[list[int]]:
        """Apply rule 1. Even rounds have plain calls, and odd rounds have unique ones."""
        rounds: dict[int, list[int]] = defaultdict(list)
        plain_round_of: dict[bytes | None, int] = {}
        for position in positions:
            call = self._calls[position]
            number = plain_round_of.get(call.key, 0)
            if call.unique is not None:
                number += 1
                if call.key is not None:
                    plain_round_of[call.key] = number + 1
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
                self._results[position] = Sent(call, result)

    async def _send_unique(self, queue_name: str, position: int) -> None:
        if queue_name in self._errors:
            return
        try:
            self._results[position] = await self._unique.send(self._calls[position])
        except RaftqError as error:
            self._fail(position, error)

    def _fail(self, position: int, error: RaftqError) -> None:
        self._results[position] = error
        self._errors.setdefault(self._calls[position].queue_name, error)
