"""Presents a kept batch as a log entry, for tools that read a message's history from entries.

A kept batch is one that was copied out of the log before its real entry was deleted. The substitute has that
entry's index, but it has term 0 and belongs to no hash chain, so it must never be appended to a log or
verified against one.
"""

from raftq.base.batch import IMPORTED, encode_stamp
from raftq.base.ids import Term
from raftq.log.raft.entry import COMMANDS, GENESIS, Command, Entry, build
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.reading import StoredBatch


def as_entry(key: PlacementKey, batch: StoredBatch) -> Entry:
    """Build an entry whose only command publishes `batch`. That command's header is the `stamp`."""
    flags = 0
    appended_at = 0
    if key.arrival:
        # The partition has moved into this group. A kept file does not record whether a batch came
        # with the move or was published here later, so every batch is stamped as imported.
        flags = key.arrival | IMPORTED
        appended_at = batch.log_time
    stamp = encode_stamp(key.queue, key.partition, batch.base_offset, batch.count, flags, appended_at)
    return build(
        previous_chain=GENESIS,
        index=batch.index,
        term=Term(0),
        kind=COMMANDS,
        log_time=batch.log_time,
        commands=[Command(stamp, batch.data)],
    )
