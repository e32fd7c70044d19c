"""Runs a search for removable messages or keys on a partition's leader, and proposes their removal.

`delete_key`, `keep_last` and `forget_keys` each use a `KeyRemoval` for one piece of work. That of `keep_last`
is a window: a range of new offsets that is examined at once.

Rules:

1. A `KeyRemoval` ends with its leader's term, and when its partition is moved, deleted or loaded from a
   snapshot. Its offsets and its index may then be those of other messages.
2. Removals are proposed in ascending order, and none follows one that has failed. Otherwise an interrupted
   deletion could bring a key's old value back.
3. The progress of `keep_last` is recorded only once all other commands of its window are applied. Otherwise a
   message that a failed command has left would stay for ever.
4. An entry has few commands unless a writer is busy, because its apply delays the sends behind it. With a busy
   writer it has more, or removal would be limited by the time of a commit, and fall ever further behind.
5. Each entry of `keep_last` uses up a time slice for background work (`time_slices.py`). Otherwise a send would
   wait for the sync of one such entry, and for the applies of two.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, starmap
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.endings import KEY_DELETED, SUPERSEDED
from raftq.broker.queue.administration import removal
from raftq.broker.queue.administration.cancelling import waiting_everywhere
from raftq.broker.queue.administration.withholding import withholding_command
from raftq.broker.queue.commands.offsets import Cancel, encode_cancel
from raftq.broker.queue.commands.origin import SESSIONLESS
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.commands.removal import encode_forget_keys, encode_remove_messages
from raftq.broker.queue.commands.sweep import CLOSE, POLL, PURGE_DEAD, Sweep, encode_sweep
from raftq.broker.queue.replies import Removed, Swept
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.keys.indexer import KeyIndexer
from raftq.broker.server.keys.lookup import KeyLookup
from raftq.broker.server.keys.superseded import ExaminedWindow
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.subscriptions.cancels import with_matches
from raftq.broker.server.time_slices import Result, Search, reserve_turn, run_in_turns
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument
from raftq.log.host import Group
from raftq.log.host.background import BackgroundAllowance

_WRITES_PER_RANGE: Final = 4
"""Removing one range costs about as much as appending this many small messages."""
_WRITES_PER_COMMAND: Final = 256
_ENTRY_COMMANDS_MAX: Final = 64
_ENTRY_US_MIN: Final = 1_500
_ENTRY_US_MAX: Final = 5_000
"""An entry counts as long as the previous one took, within these bounds. Any more was spent waiting."""
_CREDIT_US_PER_WRITE: Final = 50
"""A message that is appended during a removal earns the time to examine it, however small it is."""
_POLLING: Final = Backoff(first=0.002, limit=0.1)


class KeyRemoval:
    """One search of a partition, and the commands that follow from it.

    Its coroutines raise Busy once it has ended by rule 1, and pass on the errors of searches and proposals.
    """

    def __init__(self, context: NodeContext, allowance: BackgroundAllowance, group: Group, lookup: KeyLookup) -> None:
        self.lookup = lookup
        self._context = context
        self._allowance = allowance  # Its time budget, which it gets in turns.
        self._group = group
        self._term = group.raft.term
        partition = self._partition = lookup.partition
        self._keep_last = partition.config.keep_last
        self._examined_from = partition.examined_to  # `keep_last` is done below this offset.
        self._credited_to = partition.next_offset
        # `arrival` rises each time that the partition moves into this group.
        self._partition_key = (partition.queue, partition.number, partition.arrival)

    def _check(self) -> None:
        group = self._group
        partition = self._partition
        if group.stopped or not group.leading or group.raft.term != self._term:
            raise group.redirect()
        current = machine_of(group).partition_state(partition.queue, partition.number)
        has_same_option = partition.config.keep_last == self._keep_last
        if current is not partition or not has_same_option:
            raise Busy("the partition has changed; retry", retry_after=RETRY_SOON_SECONDS)

    def _before_turn(self) -> None:
        self._check()
        end = self._partition.next_offset
        self._allowance.earn(self._partition.messages_from(self._credited_to) * _CREDIT_US_PER_WRITE)
        self._credited_to = end

    async def run(self, search: Search[Result]) -> Result:
        return await run_in_turns(self._allowance, search, self._before_turn)

    async def _propose(self, commands: Sequence[bytes]) -> list[object]:
        """Propose the commands together, and return their replies."""
        self._check()
        outcomes = []
        for command in commands:
            outcome = EagerSignal[object](loop=self._context.loop)
            outcomes.append(outcome)
            # These commands lead to free space, so a full disk must not refuse them.
            self._group.propose(command, b"", partial(_set_reply, outcome), reserve=True)
            if outcome.done():
                break  # It was refused at once (rule 2).
        replies = [await outcome for outcome in outcomes]
        for reply in replies:
            if isinstance(reply, Exception):
                raise reply.with_traceback(None)  # Several proposals may share one error.
        return replies

    async def delete(self, offsets: Iterable[int]) -> int:
        """Remove these ascending offsets for `delete_key`, and return how many were not removed before."""
        count = 0
        for ranges in removal.in_steps(self._partition, offsets):
            command = encode_remove_messages(*self._partition_key, KEY_DELETED, ranges=ranges)
            (reply,) = await self._propose([command])
            assert isinstance(reply, Removed)
            count += reply.messages
        return count

    async def withhold_settled(self, below: int) -> None:
        """Keep the settled messages below an offset from readers, on every replica."""
        command = withholding_command(self._partition, below)
        if command is None:
            return
        try:
            await self._propose([command])
        except InvalidArgument as error:
            raise InvalidArgument(
                f"this deletion needs a cursor, but {error}; drop an unused one, and try again"
            ) from error

    async def purge_dead(self, offsets: Sequence[int]) -> None:
        """Purge the dead letters at these offsets in every subscription, unless they are being forwarded."""
        partition = self._partition
        for name, subscription in list(partition.subscriptions.items()):
            dead = [offset for offset in offsets if subscription.dead.any_in(offset, offset + 1)]
            if not dead:
                continue
            # A sweep is a purge that the group carries out in small steps.
            sweep = Sweep(
                queue=partition.queue,
                partition=partition.number,
                subscription=name,
                request=self._context.environment.entropy.bits(64) or 1,
                action=PURGE_DEAD,
                ranges=tuple(union((offset, offset + 1) for offset in dead)),
            )
            with suppress(InvalidArgument):  # The subscription was deleted meanwhile.
                await self._run_sweep(sweep)

    async def _run_sweep(self, sweep: Sweep) -> None:
        for pause in _POLLING.pauses():
            (reply,) = await self._propose([encode_sweep(sweep)])
            assert isinstance(reply, Swept)
            if reply.is_done:
                break
            sweep = sweep._replace(phase=POLL, ranges=())
            await asyncio.sleep(pause)
        await self._propose([encode_sweep(sweep._replace(phase=CLOSE, ranges=()))])

    async def cancel(self, offsets: Sequence[int]) -> None:
        """Discard those of the messages that wait in every subscription."""
        partition = self._partition
        header = encode_cancel(
            SESSIONLESS, queue=partition.queue, partition=partition.number, offsets=offsets, ready=True
        )
        self._check()
        header = await with_matches(self._group, header)  # Adds which filters the messages matched.
        command = decode(header)
        assert isinstance(command, Cancel)
        if waiting_everywhere(partition, command):
            await self._propose([header])

    async def supersede(self, window: ExaminedWindow) -> None:
        """Remove the superseded messages of a window, and record the progress."""
        partition = self._partition
        encode = partial(encode_remove_messages, *self._partition_key, SUPERSEDED, self._keep_last, self._examined_from)
        offsets = chain.from_iterable(starmap(range, window.superseded))
        steps = removal.in_steps(partition, offsets)
        ranges = next(steps, [])
        following = next(steps, None)
        written = 0
        while following is not None:
            commands_max = min(1 + written // _WRITES_PER_COMMAND, _ENTRY_COMMANDS_MAX)  # Rule 4.
            room = 1 + written // _WRITES_PER_RANGE
            commands: list[bytes] = []
            while following is not None and len(commands) < commands_max and room > 0:
                commands.append(encode(self._examined_from, ranges))
                room -= len(ranges)
                ranges = following
                following = next(steps, None)
            end_before = partition.next_offset
            began_at = self._context.now()
            await self._propose(commands)
            took_us = self._context.now() - began_at
            entry_us = min(max(took_us, _ENTRY_US_MIN), _ENTRY_US_MAX)
            self._before_turn()
            await reserve_turn(self._allowance, entry_us)  # Rule 5.
            written = partition.messages_from(end_before)
        await self._propose([encode(window.stop, ranges)])  # Rule 3.

    async def forget(self, versions: Sequence[tuple[int, int]]) -> None:
        """Forget these pairs of a hash and its version."""
        for first in range(0, len(versions), removal.FORGOTTEN_KEYS_MAX):
            rows = versions[first : first + removal.FORGOTTEN_KEYS_MAX]
            await self._propose([encode_forget_keys(*self._partition_key, rows)])


class KeyRemovalFactory:
    """Creates a node's `KeyRemoval` objects, each with the right budget of time."""

    def __init__(
        self, context: NodeContext, indexer: KeyIndexer, skipped: Callable[[Group, Partition], RangeSet]
    ) -> None:
        self._context = context
        self._indexer = indexer
        self._skipped = skipped
        self._request_allowance = context.host.background.new_sibling()

    def begin(self, group: Group, partition: Partition, *, is_request: bool = False) -> KeyRemoval:
        """Begin a removal. Requests have their own time budget, so that none waits behind background jobs.

        Raises: OSError.
        """
        allowance = self._request_allowance if is_request else self._context.host.background
        lookup = KeyLookup(self._indexer.of(group), partition, self._skipped(group, partition))
        return KeyRemoval(self._context, allowance, group, lookup)


def _set_reply(outcome: EagerSignal[object], reply: object, _position: object) -> None:
    outcome.set(reply)
