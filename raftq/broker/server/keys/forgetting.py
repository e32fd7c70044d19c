"""Finds the keys that `forget_keys` forgets: those that no longer have a retained message. `upkeep.py` runs it.

A partition with `index_keys` has a table of versions, with the offset of the last message of each key hash.
Without forgetting, that table would only grow.

Rules:

1. A hash whose last message is no longer retained may still have an older one: that of a colliding key, or an
   unsettled one in a queue without `retain="log"`. Forgetting the hash would make that message unreadable, so
   the key index is checked. That is needless if the last message has expired, because all older ones have too.
2. Duplicates, and offsets that a standby's promotion left out, keep no hash: `read_key` does not return them.
"""

from typing import Final, NamedTuple

from raftq.broker.server.keys.lookup import KeyLookup
from raftq.broker.server.time_slices import Search
from raftq.log.storage.keys.runs import Rows

_CANDIDATES_MAX: Final = 20_000
"""The table is scanned in parts, each of which ends at about this many hashes to forget."""


class ForgettableKeys(NamedTuple):
    """The result for one part of the table."""

    versions: list[tuple[int, int]]
    """Pairs of a hash and its version."""
    last_hash: int | None
    """The scan continues above this hash. It is None at the table's end."""


def find_forgettable(lookup: KeyLookup, after_hash: int) -> Search[ForgettableKeys]:
    """Examine the next part of the table. A scan begins after hash 0."""
    partition = lookup.partition
    assert partition.versions is not None
    candidates: dict[int, int] = {}
    last_hash: int | None = after_hash
    while last_hash is not None and len(candidates) < _CANDIDATES_MAX:
        page = partition.versions.page_after(last_hash)
        is_retained = lookup.retention_test()
        candidates |= {key_hash: version for key_hash, version in page if not is_retained(version)}
        last_hash = page[-1][0] if page else None
        yield

    def spare(rows: Rows) -> None:
        hidden = lookup.hidden_among(sorted([offset for _, offset in rows]))
        for key_hash, offset in rows:
            if offset not in hidden:
                candidates.pop(key_hash, None)

    earliest = partition.bounds.earliest
    uncertain = {key_hash for key_hash, version in candidates.items() if version >= earliest}
    yield from lookup.visit_rows(uncertain, max(candidates.values(), default=0), spare)
    return ForgettableKeys(versions=list(candidates.items()), last_hash=last_hash)
