"""Copies a partition to another cluster by publishing its messages again, exactly once and in order.

The target assigns its own offsets and delivery state. For a copy that keeps both, see `raftq.broker.partition_copy`.

- `partition`: the copy itself.
- `duplicates`, `cancellations`: the stored messages that the source does not deliver.
- `paging`: reads their offsets from the source, page by page.
- `publish_options`: the queue options under which a message was published.
- `rejoining`: reassembles batches that the source has split into single messages.
- `continuity`: notices a source that has lost messages, and gives their offsets to others.
- `origin`: the identity of a source, which survives its move to another cluster.
"""
