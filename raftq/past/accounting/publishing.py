"""Enters a stored batch into the books, and works out which of its messages must end at once.

Deduplication comes first, then filters and markers, then lateness and expiry. A batch's keys and headers are read
only if a rule needs them.
"""

from collections.abc import Iterable, Mapping

from raftq.base import levels
from raftq.base.batch import DEDUP, HEADERS, Batch, column, decode_headers
from raftq.base.endings import FILTERED, FOREIGN, LATE, REPEATED
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import ProtocolError
from raftq.past.accounting.books import EXPIRED_ALREADY, Account, PartitionBooks, uses_keys
from raftq.past.accounting.filters import addressees, wants
from raftq.past.accounting.limits import NO_KEY
from raftq.past.accounting.sizes import sized_runs, sizes_in, uses_sizes
from raftq.past.accounting.step import BALANCE, Duty, Step
from raftq.past.accounting.times import NEVER, StoredBatch

_IF_THEY_WAIT = {
    REPEATED: "are duplicates by their dedup id, but were not discarded",
    FILTERED: "do not match the filter, but were not discarded",
    FOREIGN: "have returned to another subscription, but were not discarded",
    LATE: "missed the reorder window, but did not become dead letters",
}


def publish(step: Step, books: PartitionBooks, batch: StoredBatch, level: int, *, has_markers: bool) -> None:
    config = books.config
    base = books.next_offset
    end = books.next_offset = base + batch.header.count
    _add_facts(books, batch, base, level)
    for account in books.accounts.values():
        books.enqueue(account, base, end)
    late = batch.late(config)
    repeated: Mapping[int, int] = {}
    if batch.header.flags & DEDUP:
        repeated = books.dedup.publish(batch, base, window=config.dedup_window_us, level=level)
    has_filters = any(account.filter for account in books.accounts.values())
    by_headers = _positions_by_headers(batch) if has_filters else {}
    groups = [(_decoded(encoded), positions) for encoded, positions in by_headers.items()]
    returned = addressees(Batch(batch.body, batch.header), books.accounts) if has_markers else {}
    for name, account in books.accounts.items():
        if foreign := [position for position, addressee in returned.items() if addressee != name]:
            _must_end(step, books, account, FOREIGN, _offsets(base, foreign))
        if repeated:
            _must_end(step, books, account, REPEATED, _offsets(base, repeated))
        if late and levels.OVERTAKEN_ONLY.at(level):  # The books do not follow the order of deliveries.
            step.permitted[account, LATE] = _offsets(base, late)
        elif late:
            _must_end(step, books, account, LATE, _offsets(base, late))
        if account.filter:
            unwanted = [
                position
                for headers, positions in groups
                if not wants(account.filter, headers)
                for position in positions
            ]
            if unwanted:
                _must_end(step, books, account, FILTERED, _offsets(base, unwanted))


def _add_facts(books: PartitionBooks, batch: StoredBatch, base: int, level: int) -> None:
    config = books.config
    facts = books.facts
    for start, stop, due in batch.dues(config):
        if due > batch.now:
            facts.dues.put(base + start, base + stop, due)
    for start, stop, expiry in batch.expiries(config):
        if expiry <= batch.now and levels.EXPIRY_ON_ARRIVAL.at(level):
            facts.expiries.put(base + start, base + stop, EXPIRED_ALREADY)
        elif expiry < NEVER:
            facts.expiries.put(base + start, base + stop, expiry)
            if expiry <= batch.now:  # At the old level, a receive may come before the next tick.
                facts.spared.add(base + start, base + stop)
    if uses_sizes(config):
        books.sizes.add(sized_runs(sizes_in(batch), base))
    if uses_keys(config):
        keys = column(batch.body, batch.header, "key_hash") or [NO_KEY] * batch.header.count
        facts.keys.update(enumerate(keys, base))


def _must_end(step: Step, books: PartitionBooks, account: Account, reason: str, offsets: RangeSet) -> None:
    step.permitted[account, reason] = offsets
    step.duties.append(Duty(BALANCE, books, account, offsets, _IF_THEY_WAIT[reason]))


def _offsets(base: int, positions: Iterable[int]) -> RangeSet:
    return union((base + position, base + position + 1) for position in positions)


def _positions_by_headers(batch: StoredBatch) -> dict[bytes, list[int]]:
    """Group the messages by their encoded headers, so that equal ones are matched once."""
    without_headers = {b"": list(range(batch.header.count))}
    if not batch.header.flags & HEADERS:
        return without_headers
    try:
        all_encoded = Batch(batch.body, batch.header).encoded_headers()
    except ProtocolError:
        return without_headers
    positions: dict[bytes, list[int]] = {}
    for position, encoded in enumerate(all_encoded):
        positions.setdefault(encoded, []).append(position)
    return positions


def _decoded(encoded: bytes) -> Mapping[str, object]:
    """Headers that cannot be read count as none, because a stored batch is never refused."""
    try:
        return decode_headers(encoded)
    except ProtocolError:
        return {}
