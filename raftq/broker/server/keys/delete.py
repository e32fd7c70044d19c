"""Serves `delete_key` on a partition's leader: each request removes one page of a key's messages, oldest first.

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
8. If the key's last message has expired or was compacted, a removal names it all the same. A log archive still has
   the key's messages, and its readers learn of the deletion only from such a command.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.leftovers import (
    LeftoverOffsets,
    has_dead_letter,
    is_spared,
    may_die,
    next_leftovers,
)
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.handlers.standbys import check_in_service
from raftq.broker.server.keys.lookup import KeyLookup, KeyScanResult
from raftq.broker.server.keys.proposing import KeyRemoval, KeyRemovalFactory
from raftq.broker.server.keys.read import indexed_partition
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.time_slices import Search
from raftq.errors import Corrupted, ReplicaDamaged
from raftq.log.host import Group

_SEARCH_US: Final = SECOND
"""Each search for a page ends after this time, so that the client does not give up on the response."""
_PAGE_MESSAGES: Final = 1_000
"""It also ends once it has found this many."""


@dataclass
class DeleteKeyOperation:
    """Handles `delete_key`."""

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
            return {"before": before, "removed": 0, "next": partition.bounds.truncated_end(before)}
        try:
            removal = self.removals.begin(call.group, partition, is_request=True)
            return await self._delete_page(call, removal, fields, range(start, before))
        except (Corrupted, OSError) as problem:
            raise ReplicaDamaged(f"the key cannot be deleted here: {problem}") from problem

    async def _delete_page(
        self, call: ServerCall, removal: KeyRemoval, fields: ops.DeleteKey, searched: range
    ) -> ops.KeyDeleted:
        partition = removal.lookup.partition
        search = _KeySearch(removal.lookup, fields["key"], fields["key_hash"], call.context.now)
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
        left = [offset for offset in leftovers.offsets if not partition.is_gone(offset, offset + 1)]
        dead = sum(has_dead_letter(partition, offset, offset + 1) for offset in left)
        return {
            "before": searched.stop,
            "removed": min(removed, len(retained)),
            "next": leftovers.stop,
            "dead": dead,
            "unsettled": len(left) - dead,
        }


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
    key: bytes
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
                step = lookup.scan(self.key, self.key_hash, start, stop)  # Rule 5.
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
            offsets += stored.offsets_of(self.key, self.key_hash)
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
                offsets += stored.offsets_of(self.key, self.key_hash)
                yield
            if self.now() > deadline:
                break
            yield
        return LeftoverOffsets(offsets, min(start, stop))
