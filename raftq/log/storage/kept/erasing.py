"""Rewrites every kept file that holds a dead message, however little space that frees, for `--erase-within`.

Kept files store old batches whose log entries were deleted. A message is dead once no consumer, reader or
audit may read it. Ordinary merges leave dead messages for as long as they take less than half a file.
Erasure has a deadline, so it splits every partly dead batch into its live messages.

Rules:

1. Success is reported only once the replaced files are deleted, and only if no repair ran meanwhile.
   A peer that has not erased yet can send dead messages back.
2. A file is not rewritten for the sake of batches that its last rewrite could not unpack, unless more
   of its messages have died since. Every attempt would copy the file in vain.
"""

from collections.abc import Generator
from typing import Final

from raftq.log.storage.kept.live import FindLive
from raftq.log.storage.kept.merging import merge
from raftq.log.storage.kept.store import KeptStore
from raftq.log.storage.kept.usage import KeptUsageMeter

_IN_REPAIR: Final = "kept files are being repaired"


def erase(store: KeptStore, find_live: FindLive) -> Generator[int, None, str]:
    """Drop all dead messages from the kept files. Return what has prevented that, or "" if none is left.

    It yields the cost of each step in bytes, or 0 while it waits for the disk. Raises: OSError.
    """
    repairs_before = store.repairs
    if _has_met_repair(store, repairs_before):
        return _IN_REPAIR
    meter = KeptUsageMeter(store, find_live)
    dead: list[int] = []
    partly_dead: list[int] = []
    blocker = ""
    for file in list(store.files.files.values()):
        usage = yield from meter.usage(file)
        if usage.has_unsplittable:
            blocker = "a kept batch cannot be split until its group has erasure"
        has_newly_dead = usage.dead_messages != store.residue(file.number).dead_messages  # Rule 2.
        if not usage.whole_size:
            dead.append(file.number)
        elif has_newly_dead or file.number in store.damaged:
            partly_dead.append(file.number)
    if _has_met_repair(store, repairs_before):
        return _IN_REPAIR  # The measurement takes damaged batches for dead.
    if dead:
        # These go first, because deleting them needs no space and frees some for the rest.
        yield from merge(store, dead, find_live, erases=True)
    for number in partly_dead:
        yield from merge(store, [number], find_live, erases=True)
    if store.is_unsaved:
        yield from store.save()
    if _has_met_repair(store, repairs_before):
        return _IN_REPAIR
    if any(store.residue(number).dead_messages for number in store.files.files):
        return "a kept batch cannot be unpacked: its payload is invalid, or its codec is missing"
    if store.has_unlisted_files():
        return "a replaced kept file has not been deleted"
    return blocker


def _has_met_repair(store: KeptStore, repairs_before: int) -> bool:
    return not store.is_complete or store.repairs != repairs_before
