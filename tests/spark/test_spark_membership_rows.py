"""Membership entries are not batches."""

from types import SimpleNamespace

from raftq.base.batch import PUBLISH, STAMP_BYTES
from raftq.log.raft import membership
from raftq.log.raft.entry import MEMBERSHIP, Command, build
from raftq.spark.logs.log_rows import EntryRow, batch_rows


def test_a_membership_of_three_is_not_taken_for_a_publish():
    header = membership.encode(membership.Membership((1, 2, 3)))
    assert (len(header), header[0]) == (STAMP_BYTES, PUBLISH)
    entry = build(previous_chain=bytes(16), index=1, term=1, kind=MEMBERSHIP, log_time=0, commands=[Command(header)])
    row = EntryRow(None, 1, SimpleNamespace(entry=entry), True, None)
    assert batch_rows(row, check=True) == []
