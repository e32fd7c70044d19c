"""Presents a kept batch as an entry, for the history of a message."""

from raftq.batch import IMPORTED, encode_stamp
from raftq.ids import Term
from raftq.raft.entry import COMMANDS, GENESIS, Command, Entry, build
from raftq.storage.kept.format import Key
from raftq.storage.reading import StoredBatch


def as_entry(key: Key, batch: StoredBatch) -> Entry:
    """It has term 0 and is in no chain. After an arrival the batch may be a copy, so it is stamped as one."""
    queue, partition, arrival = key
    origin = (arrival | IMPORTED, batch.log_time) if arrival else (0, 0)
    stamp = encode_stamp(queue, partition, batch.base_offset, batch.count, *origin)
    return build(
        previous_chain=GENESIS,
        index=batch.index,
        term=Term(0),
        kind=COMMANDS,
        log_time=batch.log_time,
        commands=[Command(stamp, batch.data)],
    )
