"""Reassembles batches that the source has split into single messages, before a copy publishes them again.

A source splits a batch to free the space of its finished messages.

Sent one by one, each would have its own header and hardly be compressed. The target would count that growth
against its `retain_bytes`, and expire messages that the source retains.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from raftq.base.batch import DEDUP, HEADERS, KEYS, Batch, EncodedHeaders, encode, encode_headers, read_header
from raftq.base.limits import MIB
from raftq.client.partitions import StoredBatch
from raftq.federation.copying.publish_options import OptionHistory

_JOINED_BYTES_MAX: Final = MIB
"""It keeps a joined batch within the limits of the format, on both bytes and messages."""


def rejoined(batches: Iterable[StoredBatch], history: OptionHistory) -> Iterator[StoredBatch]:
    """Yield the batches, with one in place of each run of adjacent single messages that were sent together."""
    run: list[StoredBatch] = []
    run_origin = None
    run_bytes = 0
    for stored in batches:
        origin = _origin(stored, history)
        run_bytes += len(stored.data)
        is_alike = origin is not None and origin == run_origin
        is_adjacent = is_alike and stored.base_offset == run[-1].base_offset + 1
        if run and (not is_adjacent or run_bytes > _JOINED_BYTES_MAX):
            yield _joined(run)
            run = []
            run_bytes = len(stored.data)
        run.append(stored)
        run_origin = origin
    if run:
        yield _joined(run)


def _origin(stored: StoredBatch, history: OptionHistory) -> tuple[object, ...] | None:
    """Return what the single messages of one split batch have in common; None if no split can have made this one."""
    header = read_header(stored.data)
    if header.count > 1 or header.codec:
        return None
    options = history.at(stored.base_offset)
    return stored.log_time, header.producer, header.flags, header.delay, header.ttl, options


def _joined(run: list[StoredBatch]) -> StoredBatch:
    if len(run) == 1:
        return run[0]
    singles = [Batch(bytes(stored.data)) for stored in run]
    header = singles[0].header
    headers = EncodedHeaders(encode_headers(each.headers()[0]) for each in singles)
    data = encode(
        [each.bodies()[0] for each in singles],
        queue=header.queue,
        partition=header.partition,
        keys=[each.keys()[0] for each in singles] if header.flags & KEYS else None,
        headers=headers if header.flags & HEADERS else None,
        times=[each.times[0] for each in singles],
        delay_us=header.delay,
        ttl_us=header.ttl,
        due=[each.due[0] for each in singles],
        expire=[each.expire[0] for each in singles],
        priorities=[each.priorities[0] for each in singles],
        dedup_hashes=[each.dedup_hashes[0] for each in singles] if header.flags & DEDUP else None,
    )
    return run[0]._replace(data=data)
