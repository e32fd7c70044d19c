"""Mirrors (`raftq mirror`): continuous copies of a queue on another cluster, made by republishing its messages.

The target assigns its own offsets and delivery state. For a copy that keeps both, see `raftq.broker.partition_copy`.

- `queue_mirror`: runs the copy, and refuses a loop of mirrors. `mirror_metrics` exports its progress.
- `republishing`: copies one partition. `source_records`: what the source knows of its messages beyond their batches.
- `retention_holds`: makes the source keep the messages that are not copied yet.
- `target_config`: copies changes of the queue's options.
- `key_deletions`: repeats `delete_key` on the target.
- `mirror_comparison`: audits a target against its source.
- `legacy`: removes the stored subscriptions that once took the place of a retention hold.
"""
