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

`delete_key` is served here too. Each of its requests removes one page of a key's messages, oldest first.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, starmap
from typing import Final

from raftq.base import levels
from raftq.base.backoff import Backoff
from raftq.base.batch import key_digest
from raftq.base.endings import KEY_DELETED, SUPERSEDED
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration import removal
from raftq.broker.queue.administration.chosen_messages import waiting_everywhere
from raftq.broker.queue.administration.removal import (
    LeftoverOffsets,
    has_dead_letter,
    is_spared,
    may_die,
    next_leftovers,
    withholding_command,
)
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.layout import SESSIONLESS
from raftq.broker.queue.commands.offset_commands import Cancel, encode_cancel
from raftq.broker.queue.commands.retention_commands import (
    NoteDeletedKey,
    encode_forget_keys,
    encode_note_deleted_key,
    encode_remove_messages,
)
from raftq.broker.queue.commands.subscription_commands import CLOSE, POLL, PURGE_DEAD, Sweep, encode_sweep
from raftq.broker.queue.replies import Removed, Swept
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.keys.indexer import KeyIndexer
from raftq.broker.server.keys.key_search import ExaminedWindow, KeyLookup, KeyScanResult
from raftq.broker.server.keys.read_key import indexed_partition
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import check_in_service
from raftq.broker.server.subscriptions.stored_matches import with_matches
from raftq.broker.server.time_slices import Result, Search, reserve_turn, run_in_turns
from raftq.errors import RETRY_SOON_SECONDS, Busy, Corrupted, InvalidArgument, ReplicaDamaged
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

_SEARCH_US: Final = SECOND
"""Each search for a page ends after this time, so that the client does not give up on the response."""
_PAGE_MESSAGES: Final = 1_000
"""It also ends once it has found this many."""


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

    async def note_deleted(self, key_hash: int, digest: bytes, before: int) -> None:
        """Tell mirrors and log archives that a key is deleted below an offset."""
        if levels.HELD_CHANGES.at(machine_of(self._group).level):
            command = NoteDeletedKey(*self._partition_key, before=before, key_hash=key_hash, key_digest=digest)
            await self._propose([encode_note_deleted_key(command)])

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


@dataclass
class DeleteKeyOperation:
    """Handles `delete_key`.

    Rules:

    1. A call's first request only fixes its bound, and removes nothing. If it did both, a retry after a lost
       response would get a later bound, and remove messages that were sent after the first removal.
    2. The search goes up to that bound, and not to the key's version (its last visible offset). Duplicates, and
       offsets that a standby's promotion left out, can be above the version, and their bodies must go too.
    3. If a message that may have the key cannot be read, the request fails, since success would be a false claim.
    4. The key appears in no command, error or log line. Deleting it would otherwise store it again.
    5. Settled messages are removed too, because readers get those that are stored. The index leaves them out, so
       their batches are scanned. They do not count in the result.
    6. The key's leftovers, the removed messages that a subscription still has, are found from the
       subscriptions. The index has dropped those that expired or were removed earlier.
    7. A leftover that was redriven is cancelled, because a removal ignores what is removed already. It is
       removed first, or it would be delivered again after a nack. So is one in flight, which a rejection would
       otherwise make a dead letter.
    8. A mirror's target or a log archive may have the key even if the partition has nothing left of it. So every call
       has a page, and the last one logs the key's digest. Below feature level 10, only a removal can tell an archive.
       It names the key's last message, even if that has expired or was compacted.
    """

    removals: KeyRemovalFactory
    note_deletion: Callable[[Group, Partition], None]
    """Tells erasure, which takes the deleted messages off the disks."""

    @serves(ops.DELETE_KEY)
    async def _delete_key(self, call: ServerCall, fields: ops.DeleteKey) -> ops.KeyDeleted:
        queue, _ = call.partition
        check_in_service(call.context.metadata, call.group, queue)  # Refuses a standby queue.
        partition = await indexed_partition(call, fields)
        before = min(fields["before"], partition.next_offset)
        start = fields.get("start")
        if start is None:  # Rule 1.
            first = partition.bounds.truncated_end(max(before - 1, 0))  # Rule 8.
            return {"before": before, "removed": 0, "next": first}
        try:
            removal = self.removals.begin(call.group, partition, is_request=True)
            return await self._delete_page(call, removal, fields, range(start, before))
        except (Corrupted, OSError) as problem:
            raise ReplicaDamaged(f"the key cannot be deleted here: {problem}") from problem

    async def _delete_page(
        self, call: ServerCall, removal: KeyRemoval, fields: ops.DeleteKey, searched: range
    ) -> ops.KeyDeleted:
        partition = removal.lookup.partition
        search = _KeySearch(removal.lookup, _digest_in(fields), fields["key_hash"], call.context.now)
        page = await removal.run(search.messages(searched.start, searched.stop))
        retained = removal.lookup.retained_among(page.offsets)
        # This replica has compacted those, so it could not check their keys. Readers no longer get them.
        await removal.withhold_settled(page.compacted_below)
        removed = await removal.delete(page.offsets)
        if page.offsets:
            # The steps below can fail, and a retry would not find these messages again.
            self.note_deletion(call.group, partition)
        leftovers = await removal.run(search.leftovers(searched.start, page.stop))
        if fields.get("dead_letters"):
            await removal.purge_dead(leftovers.offsets)
        unended = [offset for offset in leftovers.offsets if is_spared(partition, offset) or may_die(partition, offset)]
        await removal.delete(unended)  # Rule 7.
        if leftovers.offsets:
            await removal.cancel(leftovers.offsets)
            self.note_deletion(call.group, partition)
        if leftovers.stop >= searched.stop:
            await removal.delete(_dropped_version(partition, fields["key_hash"], searched.stop))  # Rule 8.
            await removal.note_deleted(search.key_hash, search.digest, searched.stop)
        left = [offset for offset in leftovers.offsets if not partition.is_gone(offset, offset + 1)]
        dead = sum(has_dead_letter(partition, offset, offset + 1) for offset in left)
        return {
            "before": searched.stop,
            "removed": min(removed, len(retained)),
            "next": leftovers.stop,
            "dead": dead,
            "unsettled": len(left) - dead,
        }


def _digest_in(fields: ops.DeleteKey) -> bytes:
    if ("key" in fields) == ("key_digest" in fields):
        raise InvalidArgument("delete_key needs either a key or a key_digest")
    return key_digest(fields["key"]) if "key" in fields else fields["key_digest"]


def _dropped_version(partition: Partition, key_hash: int, before: int) -> list[int]:
    """The offset of the key's last message, if nobody needs it and no removal is on record for it."""
    version = partition.versions.get(key_hash) if partition.versions else None
    if version is None or version >= before or partition.bounds.removed.overlaps(version, version + 1):
        return []
    return [version] if partition.is_gone(version, version + 1) else []


@dataclass(frozen=True)
class _KeySearch:
    """The searches for one page of a key. Each begins at `start`, and may end before `stop`."""

    lookup: KeyLookup
    digest: bytes
    key_hash: int
    now: Callable[[], int]

    # A `Search` is a generator that yields wherever other work may run.
    def messages(self, start: int, stop: int) -> Search[KeyScanResult]:
        lookup = self.lookup
        partition = lookup.partition
        deadline = self.now() + _SEARCH_US
        offsets: list[int] = []
        compacted_below = 0
        while start < stop and len(offsets) < _PAGE_MESSAGES:
            # While the index is being built, pages are empty. The client goes on for as long as that takes.
            for _ in lookup.index_up_to(stop):
                if self.now() > deadline:
                    return KeyScanResult(offsets, start, compacted_below)
                yield
            start = partition.bounds.removed.first_missing(max(start, partition.bounds.readable_from))
            settled_from = lookup.first_settled(start, stop)
            if start < settled_from:
                step = yield from self._in_index(start, settled_from, deadline)
            else:
                step = lookup.scan(self.digest, self.key_hash, start, stop)  # Rule 5 of `DeleteKeyOperation`.
            offsets += step.offsets
            start = step.stop
            compacted_below = max(compacted_below, step.compacted_below)
            if self.now() > deadline:
                break
            yield
        return KeyScanResult(offsets, min(start, stop), compacted_below)

    def _in_index(self, start: int, stop: int, deadline: int) -> Search[KeyScanResult]:
        candidates, stop = self.lookup.next_offsets(self.key_hash, start, stop)
        offsets: list[int] = []
        for stored in self.lookup.keys_at(candidates):
            offsets += stored.offsets_of(self.digest, self.key_hash)
            if self.now() > deadline:
                stop = stored.offsets[-1] + 1
                break
            yield
        return KeyScanResult(offsets, stop, compacted_below=0)

    def leftovers(self, start: int, stop: int) -> Search[LeftoverOffsets]:
        deadline = self.now() + _SEARCH_US
        offsets: list[int] = []
        while start < stop and len(offsets) < _PAGE_MESSAGES:
            candidates, start = next_leftovers(self.lookup.partition, start, stop)
            for stored in self.lookup.stored_keys_at(candidates):
                offsets += stored.offsets_of(self.digest, self.key_hash)
                yield
            if self.now() > deadline:
                break
            yield
        return LeftoverOffsets(offsets, min(start, stop))
